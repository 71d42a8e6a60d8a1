"""Runs the statements of a handle: binds values, orders a session's queries and builds results."""
