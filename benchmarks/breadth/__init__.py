"""Everyday jobs through each interface, beside PostgreSQL."""
