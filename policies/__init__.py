"""Shared data types, limits and pure decisions. Nothing here uses Ray, SQLite, asyncio, a clock or randomness."""
