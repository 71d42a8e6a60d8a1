"""Past states of databases, restored from cold storage: a node's cache for time travel, and test restores."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from contextlib import closing
from hashlib import blake2b
from pathlib import Path
from typing import Final

from raylite.actors.cold.archive import Archive
from raylite.actors.cold.restore import restore
from raylite.actors.platform.machine import token_hex
from raylite.actors.sqlite.connection import heap_limit_bytes
from raylite.actors.sqlite.engine import Engine, EngineExtensionFactories
from raylite.actors.sqlite.snapshot import Snapshot
from raylite.actors.storage.files import FileSystem, RealFileSystem, translate_disk_full
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.policies.bookmark import Bookmark, empty_log_bookmark
from raylite.policies.config import DEFAULT_CONFIG, Config
from raylite.policies.errors import BookmarkError, Corrupt, StorageFull
from raylite.policies.limits import COLD_CACHE_BYTES, COLD_TEMP_FILE_EXPIRY_SECONDS
from raylite.policies.status import Verified

_CACHED_FILE_SUFFIX: Final = ".database"
_PARTIAL_FILE_SUFFIX: Final = ".making"
_MIN_IDLE_SECONDS_BEFORE_EVICTION: Final = 60.0
"""How long after its last request a cached file is kept even if the disk is full, so that the caller can open it."""


class TimeTravelFileCache:
    """A directory of restored database files, which processes can share. `clock` returns seconds since 1970.

    A cached file is a complete database that never changes, so open it read-only and as immutable. Any later
    request can evict it, but a process that has it open can keep reading.
    """

    def __init__(
        self, directory: Path, files: FileSystem, clock: Callable[[], float], limit: int = COLD_CACHE_BYTES
    ) -> None:
        self._directory, self._file_system, self._clock, self._limit_bytes = directory, files, clock, limit
        files.make_directory(directory)

    def get_or_restore_file(self, archive: Archive, goal: Bookmark) -> Path:
        """Return the path of the database's cached file as of the log entry `goal`.

        A missing file is restored from cold storage, and the errors of that restore propagate.
        """
        if goal.history != empty_log_bookmark(archive.database_id).history:
            raise BookmarkError(str(goal), "belongs to another database", "Use a bookmark of this database.")
        path = self._directory / f"{archive.database_id}.{goal}{_CACHED_FILE_SUFFIX}"
        if not self._mark_recently_used(path):
            try:
                self._restore_file(archive, goal, path)
            except StorageFull:
                if not self._evict_files(
                    path, 0, _MIN_IDLE_SECONDS_BEFORE_EVICTION
                ):  # no other file could be evicted to free space
                    raise
                self._restore_file(archive, goal, path)
            self._evict_files(path, self._limit_bytes)
        return path

    def _mark_recently_used(self, path: Path) -> bool:
        try:
            os.utime(path, (self._clock(), self._clock()))
        except FileNotFoundError:
            return False
        return True

    def _restore_file(self, archive: Archive, goal: Bookmark, path: Path) -> None:
        partial_path = path.with_name(f"{path.stem}.{token_hex(4)}{_PARTIAL_FILE_SUFFIX}")
        with contextlib.ExitStack() as undo:
            undo.callback(self._delete_file, partial_path)
            restore(archive, goal, self._file_system, partial_path)
            self._file_system.rename(partial_path, path)
            undo.pop_all()
        self._mark_recently_used(path)

    def _delete_file(self, path: Path) -> None:
        with contextlib.suppress(OSError):
            self._file_system.unlink(path)

    def _evict_files(self, kept: Path, limit: int, idle_seconds: float = 0.0) -> bool:
        """Remove abandoned partial files, and the least recently used files until the cache fits in `limit` bytes.

        `kept` and the files that were requested within `idle_seconds` stay. Returns whether a cached file was
        removed.
        """
        found: list[tuple[float, Path, int]] = []
        for path in self._directory.iterdir():
            with contextlib.suppress(FileNotFoundError):
                status = path.stat()
                if path.suffix == _CACHED_FILE_SUFFIX:
                    found.append((status.st_mtime, path, status.st_size))
                elif (
                    path.suffix == _PARTIAL_FILE_SUFFIX
                    and status.st_mtime < self._clock() - COLD_TEMP_FILE_EXPIRY_SECONDS
                ):
                    path.unlink()
        size, has_evicted = sum(one for _, _, one in found), False
        for used, path, one in sorted(found):
            if size <= limit or used > self._clock() - idle_seconds:
                break
            if path != kept:
                self._delete_file(path)
                size, has_evicted = size - one, True
        return has_evicted


def check_integrity(path: Path, extensions: EngineExtensionFactories) -> list[str]:
    """Run SQLite's integrity check on a database file, and return the problems that it finds.

    The check needs `extensions` for the virtual tables and SQL functions that the schema uses. It does not
    change the SQLite heap limit that is configured for this process.
    """
    config = Config(sqlite_heap_bytes=heap_limit_bytes() or DEFAULT_CONFIG.sqlite_heap_bytes)
    with closing(Engine.open_immutable_reader(path, config, extensions)) as engine:
        return engine.integrity_check()


_COMPARE_BUFFER_BYTES: Final = 256 * PAGE_SIZE
_IGNORED_SQLITE_HEADER_RANGES: Final = ((18, 20), (24, 28), (40, 44), (92, 100))
"""The byte ranges of page 1 that SQLite changes when it copies a database, and that a comparison ignores.

They hold the journal mode, counters, and SQLite's version.
"""


def copy_live_database(snapshot: Snapshot, folder: Path) -> Path:
    """Copy a read snapshot of the live database into `folder`, close the snapshot, and return the path.

    Blocks.
    """
    try:
        with translate_disk_full(folder):
            folder.mkdir(parents=True)
        snapshot.copy_to_file_and_close(folder / "live", lambda _: None)
    finally:
        snapshot.close()
    return folder / "live"


def compare_restore_with_live_file(
    archive: Archive, goal: Bookmark, live: Path, extensions: EngineExtensionFactories
) -> Verified | Corrupt:
    """Restore a database from cold storage as of the log entry `goal`, and compare it with `live`. Blocks.

    `live` is a copy of the primary's file at that entry. Returns the result of the comparison, or a
    `Corrupt` error if SQLite finds `live` itself corrupt. The restore creates a second file of the same
    size beside `live`. Raises `StorageFull` if that does not fit, and the store's errors if a request
    fails.
    """
    restored = live.with_name("restored")
    try:
        restore(archive, goal, RealFileSystem(), restored)
    except Corrupt as error:
        return Verified(str(goal), 0, "", (error.summary,))
    found = _compare_live_and_restored_files(goal, live, restored, extensions)
    if found.problems:
        corruption = check_integrity(live, extensions)
        if corruption:
            return Corrupt(
                "the primary's database file",
                f"at bookmark {goal}",
                f"SQLite's integrity check failed: {corruption[0]}",
            )
    return found


def _compare_live_and_restored_files(
    goal: Bookmark, live: Path, restored: Path, extensions: EngineExtensionFactories
) -> Verified:
    digest = blake2b(digest_size=16)
    different: list[int] = []
    for number, (live_page, restored_page) in enumerate(
        zip(_read_pages_with_masked_header(live), _read_pages_with_masked_header(restored), strict=False), 1
    ):
        digest.update(restored_page)
        if live_page != restored_page:
            different.append(number)
    sizes = live.stat().st_size, restored.stat().st_size
    problems = [f"page {one} differs from the copy restored from cold storage" for one in different[:5]]
    if len(different) > len(problems):
        problems.append(f"{len(different) - len(problems)} more pages differ")
    if sizes[0] != sizes[1]:
        problems.append(f"the database has {sizes[0]} bytes, but the restored copy has {sizes[1]}")
    problems += [
        f"the restored copy fails the integrity check: {one}" for one in check_integrity(restored, extensions)
    ]
    return Verified(str(goal), sizes[1] // PAGE_SIZE, digest.hexdigest(), tuple(problems))


def _read_pages_with_masked_header(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        first = True
        while data := file.read(_COMPARE_BUFFER_BYTES):
            if first:
                data, first = _zero_ignored_header_bytes(data), False
            yield from (data[at : at + PAGE_SIZE] for at in range(0, len(data), PAGE_SIZE))


def _zero_ignored_header_bytes(data: bytes) -> bytes:
    head = bytearray(data)
    for begin, end in _IGNORED_SQLITE_HEADER_RANGES:
        head[begin:end] = bytes(end - begin)
    return bytes(head)
