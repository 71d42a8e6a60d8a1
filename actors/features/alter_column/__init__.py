"""libSQL's `ALTER TABLE ... ALTER COLUMN ... TO ...` (docs/internals/libsql-dialect.md)."""
