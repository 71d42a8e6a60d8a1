"""Collects, stores and aggregates the usage of all databases (docs/internals/usage.md)."""
