"""Serves Hrana, libSQL's protocol, at `/db/NAME` (docs/internals/hrana.md)."""
