"""libSQL's vector SQL, on raylite's vector indexes (docs/internals/libsql-dialect.md)."""
