"""Brings the stored data of earlier releases to the current format (docs/internals/formats.md)."""
