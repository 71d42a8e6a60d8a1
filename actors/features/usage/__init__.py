"""Counts what each database uses, until the registry collects it (docs/internals/usage.md)."""
