"""Enforces the limits of one database on its write connection (docs/internals/usage.md)."""
