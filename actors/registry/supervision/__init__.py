"""Starts actors, detects those that have failed, and replaces them."""
