"""Hold one state of a database while it is copied to a file, and digest a database to compare it with its replicas."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Connection, cast_to_typed_connection
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.errors import translate_error
from raylite.actors.storage.files import require_free_space
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Overloaded, Unreachable
from raylite.protocol.status import DatabaseFileCheck
from raylite.runtime.platform import machine
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

_PAGES_PER_BACKUP_STEP: Final = 256
_CLOSE_RETRY_INTERVAL_SECONDS: Final = 0.01
_HEADER_READ_WRITE_VERSIONS_OFFSET: Final = 18
_ROLLBACK_JOURNAL_FORMAT_VERSIONS: Final = bytes((1, 1))
"""The header's write and read versions in a database that is not in WAL mode (https://sqlite.org/fileformat2.html)."""


class Snapshot:
    """A read transaction on a connection of its own. While it is open, the database's WAL cannot restart.

    One thread at a time may use it.

    Attributes:
        size_bytes: The size of the database in bytes.
        is_open: Whether the snapshot still holds its state.
        wal_position: On a primary, the WAL's salts and frame count in that state.
    """

    def __init__(
        self,
        database: Path,
        first_page: bytes | None = None,
        wal_bytes: Callable[[], int] = lambda: 0,
        most_wal_bytes: int = limits.WAL_SNAPSHOT_BYTES,
    ) -> None:
        """Begin a read transaction on a new connection. A SQLite error is raised as a raylite error.

        Args:
            database: The database file.
            first_page: The file's page 1. SQLite's backup alters it, so `copy_byte_for_byte` restores it.
            wal_bytes: Returns the current size of the WAL.
            most_wal_bytes: The size of the WAL at which a copy is aborted.
        """
        self.is_open = False
        self.wal_position = (b"", 0)
        self._path = database
        self._first_page_content = first_page
        self._get_wal_bytes = wal_bytes
        self._max_wal_bytes = most_wal_bytes
        self._connection_lock = threading.Lock()  # never waited for
        self._is_connection_closed = False
        try:
            self._connection = apsw.Connection(str(database), flags=apsw.SQLITE_OPEN_READONLY)
        except apsw.Error as error:
            raise translate_error(error, str(database)) from error
        try:
            self._connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
            self._connection.set_busy_timeout(1000)
            view = cast_to_typed_connection(self._connection)
            view.execute("BEGIN")
            self.size_bytes = PAGE_SIZE * _select_integer(view, "PRAGMA page_count")
        except apsw.Error as error:
            self.close()
            raise translate_error(error, str(database)) from error
        self.is_open = True

    def copy_to_file_and_close(self, target: Path, on_progress: Callable[[int], None]) -> None:
        """Copy the database to the file `target`, in rollback journal mode, and close the snapshot.

        This blocks, and uses bounded memory. `on_progress` receives the number of bytes copied so far, and
        may raise to abort.

        Raises `Overloaded` if concurrent writes grow the WAL to its limit, and `Unreachable` if the snapshot
        is closed. A SQLite error is raised as a raylite error. After any error, `target` is unusable.
        """
        self._copy_pages_and_close(target, on_progress)
        _write_at_offset(target, _HEADER_READ_WRITE_VERSIONS_OFFSET, _ROLLBACK_JOURNAL_FORMAT_VERSIONS)

    def copy_byte_for_byte(self, target: Path, on_progress: Callable[[int], None] = lambda _: None) -> None:
        """Copy the database to `target` byte for byte, and close the snapshot. This blocks.

        It raises the same errors as `copy_to_file_and_close`.
        """
        assert self._first_page_content is not None, "a snapshot to be cloned is taken with page 1"
        self._copy_pages_and_close(target, on_progress)
        _write_at_offset(target, 0, self._first_page_content)

    def _copy_pages_and_close(self, target: Path, on_progress: Callable[[int], None]) -> None:
        closed = Unreachable(f"cannot copy the database file {self._path}", "the file is being closed")

        def check_progress(size: int) -> None:
            if not self.is_open:
                raise closed
            if self._get_wal_bytes() >= self._max_wal_bytes:
                limit = self._max_wal_bytes
                what = (
                    f"copying the database file {self._path} was aborted, "
                    f"because concurrent writes grew its WAL to {limit:,} bytes"
                )
                raise Overloaded(what, limit, "Try again when the database receives fewer writes.")
            on_progress(size)

        if not self._connection_lock.acquire(blocking=False):
            raise closed
        try:
            if not self.is_open:
                raise closed
            with translate_temp_file_os_errors(target):
                require_free_space(target.parent, self.size_bytes)
            _back_up_to_file(self._connection, target, check_progress)
        except apsw.Error as error:
            raise translate_error(error, str(target)) from error
        finally:
            self._connection_lock.release()
            self.close()

    def close(self) -> None:
        """End the read transaction.

        Safe to repeat. If another thread is copying the snapshot, its copy fails, and that thread ends the transaction.
        """
        self.is_open = False
        if self._connection_lock.acquire(blocking=False):
            try:
                self._connection.close(True)
                self._is_connection_closed = True
            finally:
                self._connection_lock.release()

    @property
    def is_connection_closed(self) -> bool:
        """Whether the SQLite connection is closed. If a copy was running, this becomes True some time after `close`."""
        return self._is_connection_closed


class OpenSnapshots:
    """The snapshots of one database file. One thread at a time may call `add` or `close`."""

    def __init__(self) -> None:
        self._snapshots: list[Snapshot] = []

    @property
    def has_open_snapshot(self) -> bool:
        """Whether any snapshot is still open, which keeps the WAL from restarting."""
        return any(one.is_open for one in self._snapshots)

    @property
    def has_connections(self) -> bool:
        """Whether any snapshot has its connection, so that `close` could block."""
        return not all(one.is_connection_closed for one in self._snapshots)

    def add(self, snapshot: Snapshot) -> Snapshot:
        """Track a snapshot so that `close` closes it, and return the same snapshot."""
        self._snapshots = [*(one for one in self._snapshots if not one.is_connection_closed), snapshot]
        return snapshot

    def close(self) -> None:
        """Close every snapshot, and block until running copies have stopped, which takes one SQLite backup step.

        SQLite shares a file's locks and WAL index within a process. A snapshot that stayed open would break the
        database when this process opens it again.
        """
        for snapshot in self._snapshots:
            snapshot.close()
            while not snapshot.is_connection_closed:
                machine.current_machine.sleep(_CLOSE_RETRY_INTERVAL_SECONDS)
                snapshot.close()


def _back_up_to_file(source: apsw.Connection, target: Path, on_progress: Callable[[int], None]) -> None:
    connection = apsw.Connection(str(target))
    view = cast_to_typed_connection(connection)
    try:
        view.execute("PRAGMA journal_mode=OFF; PRAGMA synchronous=OFF; PRAGMA locking_mode=EXCLUSIVE")
        with connection.backup("main", source, "main") as backup:
            while not backup.done:
                backup.step(_PAGES_PER_BACKUP_STEP)
                on_progress(PAGE_SIZE * (backup.page_count - backup.remaining))
    finally:
        connection.close(True)


def _write_at_offset(target: Path, offset: int, data: bytes) -> None:
    with translate_temp_file_os_errors(target), target.open("r+b", buffering=0) as file:
        file.seek(offset)
        file.write(data)


def _select_integer(connection: Connection, sql: str) -> int:
    for row in connection.execute(sql):
        assert isinstance(row[0], int)
        return row[0]
    raise AssertionError(f"{sql} returns a number")


def check_file_integrity_and_digest(
    engine: Engine, actor: str, region: str, position: Bookmark
) -> DatabaseFileCheck:
    """Hash a database file and run SQLite's integrity check on it. Return both results in one report.

    The report names the primary or replica (`actor`, `region`) and the log `position`, at which the file
    must be.
    """
    pages, digest = engine.compute_database_digest()
    return DatabaseFileCheck(actor, region, str(position), pages, digest, tuple(engine.integrity_check()))
