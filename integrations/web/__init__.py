"""Middleware for a web application that runs in several regions (docs/guides/read-replication.md)."""
