"""The SQLite engine: runs SQL on one connection within raylite's limits and rules. It imports no feature."""
