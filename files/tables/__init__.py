"""Reads and writes table data as files, data frames and Arrow streams.

Only `options` and `formats` work without the `files` extra.
"""
