"""Detects actors that hang or are cut off, replaces them, and reports their restarts."""
