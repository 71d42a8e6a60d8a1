"""Adapters for other software: the DB-API, SQLAlchemy, Django, Ray Data, Ray Serve, MCP and migrations."""
