"""Finds a marker text wherever raylite may have stored it: in files, and inside the zstd frames of objects.

Keep a marker short and in a small row, so that SQLite does not split it over two pages. Also assert that the search
finds the marker before it is removed.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import zstandard

from raylite.actors.cold.names import DATABASES_FOLDER
from raylite.actors.cold.store import Store


def files_with(marker: str | bytes, *directories: Path) -> list[Path]:
    """Return the files below these directories that hold the marker. Cold storage in a folder is searched too."""
    found = []
    for path in sorted(one for directory in directories for one in _files_below(directory)):
        with suppress(FileNotFoundError):  # a running system has deleted it
            if path.is_file() and holds(path.read_bytes(), marker):
                found.append(path)
    return found


def _files_below(directory: Path) -> list[Path]:
    """List the files. A running system can delete a folder meanwhile, on which Python 3.11's `rglob` fails."""
    return [Path(folder, name) for folder, _, names in os.walk(directory) for name in names]


def objects_with(marker: str | bytes, store: Store) -> list[str]:
    """Return the names of the databases' objects that hold the marker. An encrypted store must be unlocked."""
    return [one.name for one in store.list(DATABASES_FOLDER) if holds(store.read(one.name) or b"", marker)]


def holds(data: bytes, marker: str | bytes) -> bool:
    """Return whether the marker is in `data`, or in any zstd frame inside it."""
    wanted = marker.encode() if isinstance(marker, str) else marker
    return wanted in data or any(wanted in one for one in _decompressed_frames(data))


def _decompressed_frames(data: bytes) -> Iterator[bytes]:
    start = -1
    while (start := data.find(zstandard.FRAME_HEADER, start + 1)) >= 0:
        with suppress(zstandard.ZstdError):  # the magic number occurs by chance
            yield zstandard.ZstdDecompressor().decompressobj().decompress(memoryview(data)[start:])
