"""Moves databases off lost nodes and full disks, spreads them again, and keeps the registry's standby running."""
