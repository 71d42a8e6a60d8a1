"""Completes the schema changes that SQLite alone cannot carry out, or leaves inconsistent."""
