"""One state of a database, held while it is copied into a file of its own; and a copy read whole, to compare copies."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Connection, viewed
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.errors import translate
from raylite.actors.storage.spool import translated
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Overloaded
from raylite.policies.status import CopyCheck

_STEP_PAGES: Final = 256
_VERSIONS_AT: Final = 18
_ROLLBACK_JOURNAL: Final = bytes((1, 1))
"""Write and read version of a database that is not in WAL mode (https://sqlite.org/fileformat2.html)."""


class Snapshot:
    """A read transaction of its own connection on a database in WAL mode; that WAL cannot be restarted meanwhile.

    size: bytes of the database; is_open: it still holds that state. One thread uses it at a time.
    """

    def __init__(
        self,
        database: Path,
        first_page: bytes | None = None,
        wal_bytes: Callable[[], int] = lambda: 0,
        most_wal_bytes: int = limits.WAL_SNAPSHOT_BYTES,
    ) -> None:
        """What the database is now. Raises the errors of `engine_errors.translate`.

        first_page: its page 1, which SQLite changes when it copies a database; needed for `clone` alone; wal_bytes: how
        large the WAL is by now; most_wal_bytes: where copying is given up.
        """
        self.is_open = False
        self._database, self._first_page, self._wal_bytes = database, first_page, wal_bytes
        self._most_wal_bytes = most_wal_bytes
        try:
            self._connection = apsw.Connection(str(database), flags=apsw.SQLITE_OPEN_READONLY)
            self._connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
            self._connection.set_busy_timeout(1000)
            view = viewed(self._connection)
            view.execute("BEGIN")
            self.size = PAGE_SIZE * _number(view, "PRAGMA page_count")
        except apsw.Error as error:
            raise translate(error, str(database)) from error
        self.is_open = True

    def copy(self, target: Path, copied: Callable[[int], None]) -> None:
        """Makes `target` this database, not in WAL mode, then closes; memory is bounded. Blocks.

        copied: called with the bytes so far, and may raise to end it. Raises also as the constructor, and `Overloaded`
        if so much is written meanwhile that the WAL reaches its bound; then the target is of no use.
        """
        self._copy(target, copied)
        _overwrite(target, _VERSIONS_AT, _ROLLBACK_JOURNAL)

    def clone(self, target: Path) -> None:
        """Makes `target` the same bytes as this database, then closes. Blocks, and raises as `copy`."""
        assert self._first_page is not None, "a snapshot to be cloned is taken with page 1"
        self._copy(target, lambda _: None)
        _overwrite(target, 0, self._first_page)

    def _copy(self, target: Path, copied: Callable[[int], None]) -> None:
        def advanced(size: int) -> None:
            if self._wal_bytes() >= self._most_wal_bytes:
                most = self._most_wal_bytes
                what = (
                    f"copying the database file {self._database} was aborted, "
                    f"because concurrent writes grew its WAL to {most:,} bytes"
                )
                raise Overloaded(what, most, "Try again when the database receives fewer writes.")
            copied(size)

        try:
            _copy(self._connection, target, advanced)
        except apsw.Error as error:
            raise translate(error, str(target)) from error
        finally:
            self.close()

    def close(self) -> None:
        """Lets go of the state; again does nothing. A copy that is under way on another thread does so at its end."""
        self.is_open = False
        with contextlib.suppress(apsw.ThreadingViolationError):
            self._connection.close(True)


def _copy(source: apsw.Connection, target: Path, copied: Callable[[int], None]) -> None:
    connection = apsw.Connection(str(target))
    view = viewed(connection)
    try:
        view.execute("PRAGMA journal_mode=OFF; PRAGMA synchronous=OFF; PRAGMA locking_mode=EXCLUSIVE")
        with connection.backup("main", source, "main") as backup:
            while not backup.done:
                backup.step(_STEP_PAGES)
                copied(PAGE_SIZE * (backup.page_count - backup.remaining))
    finally:
        connection.close(True)


def _overwrite(target: Path, offset: int, data: bytes) -> None:
    with translated(target), target.open("r+b", buffering=0) as file:
        os.pwrite(file.fileno(), data, offset)


def _number(connection: Connection, sql: str) -> int:
    for row in connection.execute(sql):
        assert isinstance(row[0], int)
        return row[0]
    raise AssertionError(f"{sql} gives a number")


def checked(engine: Engine, actor: str, region: str, place: Bookmark) -> CopyCheck:
    """What this copy is at `place`, which the caller knows to be its end. Reads every page."""
    pages, digest = engine.digest()
    return CopyCheck(actor, region, str(place), pages, digest, tuple(engine.integrity_check()))
