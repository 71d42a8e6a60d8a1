"""The catalogue of databases and tokens, which is itself a replicated database."""
