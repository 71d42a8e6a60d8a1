"""Reads and writes table data as files, data frames and Arrow streams.

Only `options`, `formats` and `row_text` work without the `files` extra.
"""
