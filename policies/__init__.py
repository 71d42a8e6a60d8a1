"""Pure decisions: routing, placement, retries and shares. Nothing here uses Ray, SQLite, a clock or randomness."""
