"""One SQLite connection: runs SQL within raylite's limits and rules, and knows no feature."""
