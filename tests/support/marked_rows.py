"""Rows with a marker, and the files in which the marker is readable."""

from tests.support.marker_search import files_with

import raylite

MARKER = "a-marker-that-must-not-leak"


def files_with_marker(folder):
    """Return the files that hold the marker, plainly or in any zstd frame."""
    return files_with(MARKER, folder)


def filled(name, **options):
    db = raylite.connect(name, create=True, **options)
    db.exec(f"CREATE TABLE t (v); INSERT INTO t VALUES ('{MARKER}')")
    assert not db.verify().problems
    return db
