"""Past states of databases, restored from cold storage: a node's cache for time travel, and test restores."""

from __future__ import annotations

import contextlib
import os
from array import array
from collections.abc import Callable, Iterator
from contextlib import closing
from hashlib import blake2b
from pathlib import Path
from typing import Final

import apsw

from raylite.actors.cold.archive import Archive
from raylite.actors.cold.restore import restore
from raylite.actors.sqlite.connection import heap_limit_bytes
from raylite.actors.sqlite.engine import Engine, EngineExtensionFactories
from raylite.actors.sqlite.errors import translate_error
from raylite.actors.sqlite.integrity import check_btrees, check_virtual_tables
from raylite.actors.sqlite.snapshot import Snapshot
from raylite.actors.storage.files import FileSystem, RealFileSystem, translate_disk_full
from raylite.actors.storage.node_files import PAST_FILE_PERIOD_SECONDS
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.config import DEFAULT_CONFIG, Config
from raylite.protocol.errors import BookmarkError, Corrupt, StorageFull
from raylite.protocol.limits import COLD_CACHE_BYTES, COLD_TEMP_FILE_EXPIRY_SECONDS
from raylite.protocol.status import Verified
from raylite.runtime.platform import operations
from raylite.runtime.platform.machine import token_hex

_CACHED_FILE_SUFFIX: Final = ".database"
_PARTIAL_FILE_SUFFIX: Final = ".making"
_MIN_IDLE_SECONDS_BEFORE_EVICTION: Final = 60.0
"""How long after its last request a cached file is kept even if the disk is full, so that the caller can open it."""


class TimeTravelFileCache:
    """A directory of restored database files, which processes can share. `clock` returns seconds since 1970.

    A cached file is a complete database that never changes, so open it read-only and as immutable. Any later
    request can evict it, but a process that has it open can keep reading. A file is served only on the day on which it
    was made, because its state may have expired since.
    """

    def __init__(
        self, directory: Path, files: FileSystem, clock: Callable[[], float], limit: int = COLD_CACHE_BYTES
    ) -> None:
        self._directory = directory
        self._file_system = files
        self._clock = clock
        self._limit_bytes = limit
        files.make_directory(directory)

    def get_or_restore_file(self, archive: Archive, goal: Bookmark) -> Path:
        """Return the path of the database's cached file as of the log entry `goal`.

        A missing file is restored from cold storage, and the errors of that restore propagate.
        """
        if goal.history != empty_log_bookmark(archive.database_id).history:
            raise BookmarkError(str(goal), "belongs to another database", "Use a bookmark of this database.")
        path = self._path(archive.database_id, goal)
        if not self._use_if_current(path):
            try:
                self._restore_file(archive, goal, path)
            except StorageFull:
                # Give up if no other file can be evicted to free space.
                if not self._evict_files(path, 0, _MIN_IDLE_SECONDS_BEFORE_EVICTION):
                    raise
                self._restore_file(archive, goal, path)
            self._evict_files(path, self._limit_bytes)
        return path

    def find(self, database_id: str, goal: Bookmark) -> Path | None:
        """Return the cached file of a state, or None."""
        path = self._path(database_id, goal)
        return path if self._use_if_current(path) else None

    def make_room(self, size_bytes: int) -> None:
        """Evict idle files, so that another of this size does not take the cache far over its limit."""
        self._evict_files(self._directory, self._limit_bytes - size_bytes, _MIN_IDLE_SECONDS_BEFORE_EVICTION)

    def add(self, database_id: str, goal: Bookmark, file: Path) -> Path:
        """Move a complete database file into the cache, and return its new path."""
        path = self._path(database_id, goal)
        descriptor = self._file_system.open(file)
        try:
            self._file_system.fdatasync(descriptor)  # the cache outlives a reboot
        finally:
            self._file_system.close(descriptor)
        self._file_system.rename(file, path)
        self._mark_recently_used(path)
        self._evict_files(path, self._limit_bytes)
        return path

    def _path(self, database_id: str, goal: Bookmark) -> Path:
        return self._directory / f"{database_id}.{goal}{_CACHED_FILE_SUFFIX}"

    def _use_if_current(self, path: Path) -> bool:
        """Return whether the file was last used today, and so also made today. If so, record this use."""
        now = self._clock()
        try:
            if path.stat().st_mtime // PAST_FILE_PERIOD_SECONDS != now // PAST_FILE_PERIOD_SECONDS:
                return False
            os.utime(path, (now, now))
        except FileNotFoundError:
            return False
        return True

    def _mark_recently_used(self, path: Path) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.utime(path, (self._clock(), self._clock()))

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
        size = sum(one for _, _, one in found)
        has_evicted = False
        for used, path, one in sorted(found):
            if size <= limit or used > self._clock() - idle_seconds:
                break
            if path != kept:
                self._delete_file(path)
                size = size - one
                has_evicted = True
        return has_evicted


def check_integrity(path: Path, extensions: EngineExtensionFactories) -> tuple[list[str], tuple[str, ...]]:
    """Return the damage to a database file, and warnings about its content.

    The check needs `extensions` for the virtual tables and SQL functions that the schema uses. It does not
    change the SQLite heap limit that is configured for this process.
    """
    config = Config(sqlite_heap_bytes=heap_limit_bytes() or DEFAULT_CONFIG.sqlite_heap_bytes)
    with closing(Engine.open_immutable_reader(path, config, extensions)) as engine:
        seconds = limits.VIRTUAL_TABLE_CHECK_SECONDS * max(1.0, path.stat().st_size / 10e6)
        try:
            warnings = [*check_virtual_tables(engine.connection, seconds)]
            found = check_btrees(engine.connection)
        except (apsw.CorruptError, apsw.NotADBError) as error:
            return [str(error)], ()
        except apsw.Error as error:
            raise translate_error(error, str(path)) from error
    return found.damage, (*warnings, *found.warnings)[:_MAX_WARNINGS]


_MAX_WARNINGS: Final = 10
_COMPARE_BUFFER_BYTES: Final = 256 * PAGE_SIZE
_IGNORED_SQLITE_HEADER_RANGES: Final = ((18, 20), (24, 28), (40, 44), (92, 100))
"""The byte ranges of page 1 that SQLite changes when it copies a database, and that a comparison ignores.

They hold the journal mode, counters, and SQLite's version.
"""


def copy_live_database(snapshot: Snapshot, folder: Path, database_id: str) -> Path:
    """Copy a read snapshot of the live database into `folder`, close the snapshot, and return the path.

    Blocks.
    """
    copied = 0

    def report(size_bytes: int) -> None:
        nonlocal copied
        advance((size_bytes - copied) // PAGE_SIZE)
        copied = size_bytes

    try:
        with translate_disk_full(folder):
            folder.mkdir(parents=True)
        with operations.track(database_id, "copying", snapshot.size_bytes // PAGE_SIZE) as advance:
            snapshot.copy_byte_for_byte(folder / "live", report)
    finally:
        snapshot.close()
    return folder / "live"


def compare_restore_with_live_file(
    archive: Archive, goal: Bookmark, live: Path, extensions: EngineExtensionFactories
) -> Verified | Corrupt:
    """Restore a database from cold storage as of the log entry `goal`, and compare it with `live`. Blocks.

    `live` is a copy of the primary's file at that entry. Returns the result of the comparison, or a
    `Corrupt` error if SQLite finds `live` itself corrupt. The restore overwrites `live`, so that the disk
    needs room for only one copy. Raises the store's errors if a request fails.
    """
    live_pages = live.stat().st_size // PAGE_SIZE
    with operations.track(archive.database_id, "verifying", 3, "steps") as advance:
        damage, warnings = check_integrity(live, extensions)
        if damage:
            return _corrupt_live_file(goal, damage[0])
        advance(1)
        live_hashes = array("q", map(hash, _read_pages_with_masked_header(live)))  # 64 bits of SipHash
        try:
            restored_pages = restore(archive, goal, RealFileSystem(), live).page_count
        except Corrupt as error:
            return Verified(str(goal), 0, "", (error.summary,))
        advance(1)
        digest = blake2b(digest_size=16)
        different = array("I")
        for number, page in enumerate(_read_pages_with_masked_header(live), 1):
            digest.update(page)
            if number <= live_pages and hash(page) != live_hashes[number - 1]:
                different.append(number)
    problems = [f"page {one} differs from the copy restored from cold storage" for one in different[:5]]
    if len(different) > len(problems):
        problems.append(f"{len(different) - len(problems)} more pages differ")
    if live_pages != restored_pages:
        problems.append(
            f"the database has {live_pages * PAGE_SIZE} bytes, but the restored copy has {restored_pages * PAGE_SIZE}"
        )
    if problems:
        damage, restored_warnings = check_integrity(live, extensions)
        if not damage and (own := set(warnings) - set(restored_warnings)):  # so SQL did not cause it
            return _corrupt_live_file(goal, min(own))
        problems += [f"the restored copy fails the integrity check: {one}" for one in damage]
    return Verified(str(goal), restored_pages, digest.hexdigest(), tuple(problems), warnings)


def digest_pages(path: Path) -> str:
    """Return a digest of a database file that leaves out the header fields in which equal copies can differ."""
    digest = blake2b(digest_size=16)
    for page in _read_pages_with_masked_header(path):
        digest.update(page)
    return digest.hexdigest()


def _corrupt_live_file(goal: Bookmark, finding: str) -> Corrupt:
    reason = f"SQLite's integrity check failed: {finding}"
    return Corrupt("the primary's database file", f"at bookmark {goal}", reason)


def _read_pages_with_masked_header(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        first = True
        while data := file.read(_COMPARE_BUFFER_BYTES):
            if first:
                data = _zero_ignored_header_bytes(data)
                first = False
            yield from (data[at : at + PAGE_SIZE] for at in range(0, len(data), PAGE_SIZE))


def _zero_ignored_header_bytes(data: bytes) -> bytes:
    head = bytearray(data)
    for begin, end in _IGNORED_SQLITE_HEADER_RANGES:
        head[begin:end] = bytes(end - begin)
    return bytes(head)
