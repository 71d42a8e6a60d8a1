"""Local files: the directory of a primary or replica, SQLite's WAL format, and interfaces for disk access."""
