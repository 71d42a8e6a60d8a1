"""Moves databases that cannot serve, spreads them again, and keeps the registry and its standby working."""
