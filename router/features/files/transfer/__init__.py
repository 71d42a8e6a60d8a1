"""Whole databases into and out of files."""
