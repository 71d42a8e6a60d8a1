"""Erases deleted databases from the nodes, cold storage and the query statistics."""
