"""Analysis of SQL text without SQLite: tokens, fingerprints, hints and validation."""
