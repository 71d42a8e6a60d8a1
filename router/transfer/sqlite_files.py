"""Copy a user's SQLite database into a file whose pages the primary can adopt."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import viewed
from raylite.actors.sqlite.errors import translate
from raylite.actors.sqlite.functions import add_functions
from raylite.actors.sqlite.snapshot import Snapshot
from raylite.actors.sqlite.sqlite_file import IMPORT_INTACT
from raylite.actors.storage.spool import translated
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.actors.transfers import Stop
from raylite.policies.errors import Corrupt, Interrupted, ParameterError, StatementError

_PROGRESS_STEPS: Final = 100_000
_PAGE_SIZE: Final = slice(16, 18)
_RESERVED_BYTES: Final = slice(20, 21)


def copy_database(path: Path, name: str, target: Path, stop: Stop) -> None:
    """Copy one state of a database, including its WAL. Other programs may use the database meanwhile. Blocks.

    Raises:
        ParameterError: The database is corrupt, or has an unfinished transaction.
    """
    with translated(path), path.open("rb") as file:
        header = file.read(_RESERVED_BYTES.stop)
    try:
        if int.from_bytes(header[_PAGE_SIZE]) == PAGE_SIZE and header[_RESERVED_BYTES] == b"\0":
            Snapshot(path).copy(target, lambda _: stop.check())
        else:
            _rebuild(path, target, stop)
    except Corrupt as error:
        raise ParameterError(f"the SQLite file {name} is corrupt: {error.reason}", IMPORT_INTACT) from error
    except StatementError as error:
        if error.code != apsw.SQLITE_READONLY_ROLLBACK:
            raise
        raise ParameterError(
            f"the SQLite file {name} has an unfinished transaction in {path.name}-journal",
            "Let SQLite roll it back with `sqlite3 FILE 'PRAGMA quick_check'`, then import the file again. "
            "Do not delete the journal.",
        ) from error


def _rebuild(path: Path, target: Path, stop: Stop) -> None:
    """Rewrite the database with raylite's page size and no reserved bytes."""
    try:
        source = apsw.Connection(
            str(path.absolute()), flags=apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_URI
        )
    except apsw.Error as error:
        raise translate(error, str(path)) from error
    try:
        source.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        source.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, 0)
        source.set_progress_handler(lambda: stop.due, _PROGRESS_STEPS)
        view = viewed(source)
        add_functions(view)
        view.execute(f"PRAGMA page_size={PAGE_SIZE}")
        view.execute("VACUUM INTO ?", (f"{target.absolute().as_uri()}?reserve=0",))
    except apsw.InterruptError as error:
        raise Interrupted("the import") from error
    except apsw.Error as error:
        raise translate(error, str(path)) from error
    finally:
        source.close(True)
