"""Runs the test suites that CI leaves out: `just release-check`."""
