"""Runs the statements of a database handle: binds values, orders a session's queries and builds results."""
