"""Hands a running system over to a new release or to new settings (docs/internals/upgrades.md)."""
