"""Keeps the files of a corrupt journal, so that an operator can still salvage them.

A follower that discards a corrupt log soon deletes the segments that held it. The quarantine keeps a hard link to each
file. Links take no space when they are made, and leave the journal usable for the logs that are intact.
"""

from __future__ import annotations

import re
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Final

from raylite.actors.follower import checkpoint, segment
from raylite.actors.follower.ownership import QUARANTINE_FOLDER_NAME
from raylite.actors.storage.files import FileSystem, translate_disk_full
from raylite.protocol import limits
from raylite.runtime.platform import log

_QUARANTINED_FILE_NAME_PATTERN: Final = re.compile(r"[0-9a-f]{16}-[0-9a-f]{8}\.(segment|checkpoint)")


def quarantine_journal_files(files: FileSystem, directory: Path) -> None:
    """Preserve a corrupt journal's segments and checkpoint by hard-linking them into its quarantine folder.

    The links are durable. Repeating this after a crash is safe.

    Raises:
        StorageFull: The disk has no space for the links.
    """
    folder = directory / QUARANTINE_FOLDER_NAME
    numbers = segment.list_segment_numbers(files, directory)
    sources = [(number, "segment", segment.segment_path(directory, number)) for number in numbers]
    if checkpoint.CHECKPOINT_FILE_NAME in files.list_directory(directory):
        sources.append(
            (
                max(numbers, default=0),
                checkpoint.CHECKPOINT_FILE_NAME,
                directory / checkpoint.CHECKPOINT_FILE_NAME,
            )
        )
    with translate_disk_full(directory):
        files.make_directory(folder)
        present = set(files.list_directory(folder))
        for number, kind, path in sources:
            name = f"{number:016x}-{_file_fingerprint(files, path):08x}.{kind}"
            if name not in present:
                files.link(path, folder / name)
        evicted = _evict_oldest_files(files, folder)
    files.sync_directory(folder)
    omitted = f" The oldest {evicted} were not kept, because the quarantine is full." if evicted else ""
    log.write_log_event(
        log.LogEvent("problem", f"The journal is corrupt. Its files are kept in {folder}.{omitted}")
    )


def list_quarantined_segments(files: FileSystem, directory: Path) -> list[Path]:
    """Return the segment files in the quarantine of the journal in `directory`."""
    folder = directory / QUARANTINE_FOLDER_NAME
    try:
        return [folder / name for name in files.list_directory(folder) if name.endswith(".segment")]
    except FileNotFoundError:
        return []


def _evict_oldest_files(files: FileSystem, folder: Path) -> int:
    """Delete the oldest files above the quarantine's limits, and return their number.

    The newest files are kept, because cold storage may lack their entries.
    """
    total_bytes = evicted = 0
    ours = [name for name in files.list_directory(folder) if _QUARANTINED_FILE_NAME_PATTERN.fullmatch(name)]
    for count, name in enumerate(reversed(ours), 1):
        descriptor = files.open(folder / name)
        try:
            total_bytes += files.size(descriptor)
        finally:
            files.close(descriptor)
        if total_bytes > limits.QUARANTINE_BYTES or count > limits.QUARANTINE_FILES:
            files.unlink(folder / name)
            evicted += 1
    return evicted


def _file_fingerprint(files: FileSystem, path: Path) -> int:
    """Return a checksum of the file's start, or 0 if it is unreadable. It distinguishes files that reuse a name."""
    descriptor = files.open(path)
    try:
        with suppress(OSError):
            return zlib.adler32(files.pread(descriptor, segment.FIRST_RECORD_OFFSET, 0))
        return 0
    finally:
        files.close(descriptor)
