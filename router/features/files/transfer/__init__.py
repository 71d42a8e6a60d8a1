"""Exports and imports whole databases, as SQL dumps or SQLite files."""
