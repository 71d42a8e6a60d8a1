"""The server side of raylite: its Ray actors, and the replication, storage and SQLite code that they run."""
