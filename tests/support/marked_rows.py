"""Rows with a marker, and the files in which the marker is readable."""

import contextlib
import re

import zstandard

import raylite

MARKER = "a-marker-that-must-not-leak"


def files_with_marker(folder):
    """Return the files that hold the marker, plainly or in any zstd frame."""
    found = []
    for path in folder.rglob("*"):
        with contextlib.suppress(OSError):
            parts = [data := path.read_bytes()]
            for start in re.finditer(re.escape(zstandard.FRAME_HEADER), data):
                with contextlib.suppress(zstandard.ZstdError):
                    parts.append(
                        zstandard.ZstdDecompressor().decompressobj().decompress(data[start.start() :])
                    )
            found += [path] * any(MARKER.encode() in one for one in parts)
    return found


def filled(name, **options):
    db = raylite.connect(name, create=True, **options)
    db.exec(f"CREATE TABLE t (v); INSERT INTO t VALUES ('{MARKER}')")
    assert not db.verify().problems
    return db
