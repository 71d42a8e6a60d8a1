"""Generates docs/reference and the measured tables of the docs."""
