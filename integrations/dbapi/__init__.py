"""The PEP 249 driver, which users import as `raylite.dbapi` (docs/guides/python-tools.md)."""
