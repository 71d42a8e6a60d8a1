"""Read replicas: apply the primary's log to a local SQLite file, and serve reads from it."""
