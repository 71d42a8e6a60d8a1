"""Databases as they once were: files in a node's cache, built from cold storage to be read, or to be compared."""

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
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.snapshot import Snapshot
from raylite.actors.storage.files import Files, RealFiles, full_as_error
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.policies.bookmark import Bookmark, origin
from raylite.policies.config import DEFAULT_CONFIG, Config
from raylite.policies.errors import BookmarkError, Corrupt, StorageFull
from raylite.policies.limits import COLD_CACHE_BYTES, COLD_LEFTOVER_SECONDS
from raylite.policies.status import Verified

_SUFFIX: Final = ".database"
_MAKING: Final = ".making"
_IN_USE_SECONDS: Final = 60.0
"""Who was given a file has opened it by then."""


class Past:
    """One directory of such files. Any number of processes may share it. clock: seconds since 1970, of this machine.

    A file is a whole database that never changes: open it read-only and as immutable. It may be removed at any time
    once another one is asked for; who has it open can go on.
    """

    def __init__(
        self, directory: Path, files: Files, clock: Callable[[], float], limit: int = COLD_CACHE_BYTES
    ) -> None:
        self._directory, self._files, self._clock, self._limit = directory, files, clock, limit
        files.make_directory(directory)

    def file(self, archive: Archive, goal: Bookmark) -> Path:
        """The file of the archive's database at `goal`, built if need be; raises what `restore` raises."""
        if goal.history != origin(archive.database_id).history:
            raise BookmarkError(str(goal), "belongs to another database", "Use a bookmark of this database.")
        path = self._directory / f"{archive.database_id}.{goal}{_SUFFIX}"
        if not self._use(path):
            try:
                self._build(archive, goal, path)
            except StorageFull:
                if not self._evict(path, 0, _IN_USE_SECONDS):  # the others took no room
                    raise
                self._build(archive, goal, path)
            self._evict(path, self._limit)
        return path

    def _use(self, path: Path) -> bool:
        try:
            os.utime(path, (self._clock(), self._clock()))
        except FileNotFoundError:
            return False
        return True

    def _build(self, archive: Archive, goal: Bookmark, path: Path) -> None:
        making = path.with_name(f"{path.stem}.{token_hex(4)}{_MAKING}")
        with contextlib.ExitStack() as undo:
            undo.callback(self._discard, making)
            restore(archive, goal, self._files, making)
            self._files.rename(making, path)
            undo.pop_all()
        self._use(path)

    def _discard(self, path: Path) -> None:
        with contextlib.suppress(OSError):
            self._files.unlink(path)

    def _evict(self, kept: Path, limit: int, idle_seconds: float = 0.0) -> bool:
        """Removes files that were not used for longest until the rest is no larger, and what was left half made.

        idle_seconds: those that were asked for since stay. Returns whether it removed such a file.
        """
        found: list[tuple[float, Path, int]] = []
        for path in self._directory.iterdir():
            with contextlib.suppress(FileNotFoundError):
                status = path.stat()
                if path.suffix == _SUFFIX:
                    found.append((status.st_mtime, path, status.st_size))
                elif path.suffix == _MAKING and status.st_mtime < self._clock() - COLD_LEFTOVER_SECONDS:
                    path.unlink()
        size, is_less = sum(one for _, _, one in found), False
        for used, path, one in sorted(found):
            if size <= limit or used > self._clock() - idle_seconds:
                break
            if path != kept:
                self._discard(path)
                size, is_less = size - one, True
        return is_less


def forget(directory: Path, database_id: str) -> None:
    """Removes what such a directory has of a database that is deleted. Blocks."""
    for path in directory.glob(f"{database_id}.*"):
        path.unlink(missing_ok=True)


def check_integrity(path: Path) -> list[str]:
    """Return the problems that SQLite finds in a database file. The process keeps its configured heap limit."""
    config = Config(sqlite_heap_bytes=heap_limit_bytes() or DEFAULT_CONFIG.sqlite_heap_bytes)
    with closing(Engine.past(path, config)) as engine:
        return engine.integrity_check()


_CHUNK_BYTES: Final = 256 * PAGE_SIZE
_COPYING_CHANGES: Final = ((18, 20), (24, 28), (40, 44), (92, 100))
"""Bytes of page 1 that SQLite changes when it copies a database: journal mode, counters, its own version."""


def copied(snapshot: Snapshot, folder: Path) -> Path:
    """The file, in `folder`, that is this state of the live database from here on; the snapshot is closed. Blocks."""
    try:
        with full_as_error(folder):
            folder.mkdir(parents=True)
        snapshot.copy(folder / "live", lambda _: None)
    finally:
        snapshot.close()
    return folder / "live"


def verify(archive: Archive, goal: Bookmark, live: Path) -> Verified | Corrupt:
    """What `live`, the database as it was at `goal`, is against a restore; or that SQLite finds `live` damaged. Blocks.

    A second file as large is made beside it. Raises `StorageFull`, and what the store raises if it is away.
    """
    restored = live.with_name("restored")
    try:
        restore(archive, goal, RealFiles(), restored)
    except Corrupt as error:
        return Verified(str(goal), 0, "", (error.summary,))
    found = _compared(goal, live, restored)
    if found.problems:
        damage = check_integrity(live)
        if damage:
            return Corrupt(
                "the primary's database file",
                f"at bookmark {goal}",
                f"SQLite's integrity check failed: {damage[0]}",
            )
    return found


def _compared(goal: Bookmark, live: Path, restored: Path) -> Verified:
    digest = blake2b(digest_size=16)
    different: list[int] = []
    for number, (mine, other) in enumerate(zip(_pages(live), _pages(restored), strict=False), 1):
        digest.update(other)
        if mine != other:
            different.append(number)
    sizes = live.stat().st_size, restored.stat().st_size
    problems = [f"page {one} differs from the copy restored from cold storage" for one in different[:5]]
    if len(different) > len(problems):
        problems.append(f"{len(different) - len(problems)} more pages differ")
    if sizes[0] != sizes[1]:
        problems.append(f"the database has {sizes[0]} bytes, but the restored copy has {sizes[1]}")
    problems += [f"the restored copy fails the integrity check: {one}" for one in check_integrity(restored)]
    return Verified(str(goal), sizes[1] // PAGE_SIZE, digest.hexdigest(), tuple(problems))


def _pages(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        first = True
        while chunk := file.read(_CHUNK_BYTES):
            if first:
                chunk, first = _masked(chunk), False
            yield from (chunk[at : at + PAGE_SIZE] for at in range(0, len(chunk), PAGE_SIZE))


def _masked(chunk: bytes) -> bytes:
    head = bytearray(chunk)
    for begin, end in _COPYING_CHANGES:
        head[begin:end] = bytes(end - begin)
    return bytes(head)
