"""Imports, exports and table loads: receives and applies files, and serves copies of a database."""
