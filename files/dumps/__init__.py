"""Reads and writes whole databases, as SQL dumps or SQLite files."""
