"""Authenticated connections between raylite's processes, which carry queries and log entries."""
