"""Moves raylite's actors and data off draining nodes."""
