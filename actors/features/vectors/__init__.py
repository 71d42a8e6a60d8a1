"""Vector indexes: their SQL functions, and the jobs that keep them up to date."""
