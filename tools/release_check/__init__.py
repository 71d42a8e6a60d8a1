"""Runs every test suite: `just release-check`."""
