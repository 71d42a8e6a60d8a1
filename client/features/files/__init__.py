"""Imports, exports and table loads."""
