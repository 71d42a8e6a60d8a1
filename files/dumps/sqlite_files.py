"""Prepares SQLite files for import and export.

An import copies the user's database into a file whose pages the primary can use unchanged. An export rewrites its copy
of the database without deleted data.
"""

from __future__ import annotations

import contextlib
import re
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

import apsw

from raylite.actors.features.feed.store import drop_change_feed_tables
from raylite.actors.features.files.functions import register_functions_used_in_schemas
from raylite.actors.features.files.purge import purge_deleted_rows
from raylite.actors.features.files.sqlite_file import CORRUPT_FILE_ADVICE
from raylite.actors.features.vectors.files import replace_indexes_with_rebuild_requests
from raylite.actors.sqlite.apsw_types import cast_to_typed_connection
from raylite.actors.sqlite.errors import translate_error
from raylite.actors.sqlite.snapshot import Snapshot
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.files.local_files import temporary_path_beside
from raylite.protocol.errors import Corrupt, Interrupted, ParameterError, StatementError
from raylite.runtime.platform.stop import CancellationToken
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

_VM_STEPS_PER_PROGRESS_CALLBACK: Final = 100_000
_READ_WRITE_WITH_URIS: Final = apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_URI
_PAGE_SIZE_HEADER_SLICE: Final = slice(16, 18)
_RESERVED_BYTES_HEADER_SLICE: Final = slice(20, 21)
_MISSING_FUNCTION_PATTERN: Final = re.compile(r"no such function: (.+)")


def copy_database_for_import(path: Path, name: str, target: Path, stop: CancellationToken) -> None:
    """Copy a consistent snapshot of a SQLite file, including the commits in its WAL. Blocks.

    Other programs may use the database meanwhile.

    Raises:
        ParameterError: The database is corrupt, or has an unfinished transaction.
    """
    with translate_temp_file_os_errors(path), path.open("rb") as file:
        header = file.read(_RESERVED_BYTES_HEADER_SLICE.stop)
    try:
        if (
            int.from_bytes(header[_PAGE_SIZE_HEADER_SLICE]) == PAGE_SIZE
            and header[_RESERVED_BYTES_HEADER_SLICE] == b"\0"
        ):
            Snapshot(path).copy_to_file_and_close(target, lambda _: stop.raise_if_cancelled_or_expired())
        else:
            _vacuum_into_raylite_page_format(path, target, stop)
    except Corrupt as error:
        raise ParameterError(
            f"the SQLite file {name} is corrupt: {error.reason}", CORRUPT_FILE_ADVICE
        ) from error
    except StatementError as error:
        if error.code != apsw.SQLITE_READONLY_ROLLBACK:
            raise
        raise ParameterError(
            f"the SQLite file {name} has an unfinished transaction in {path.name}-journal",
            "Let SQLite roll it back with `sqlite3 FILE 'PRAGMA quick_check'`, then import the file again. "
            "Do not delete the journal.",
        ) from error


def prepare_exported_file(path: Path, stop: CancellationToken) -> None:
    """Rewrite a private copy of a database, so that it has no deleted data and any SQLite can use it. Blocks.

    The change feed goes, because it has deleted rows. Vector indexes become their definitions.
    """
    try:
        with temporary_path_beside(path) as compact:
            with contextlib.closing(
                apsw.Connection(str(path.absolute()), flags=_READ_WRITE_WITH_URIS)
            ) as opened:
                connection = cast_to_typed_connection(opened)
                opened.set_progress_handler(
                    lambda: stop.is_cancelled_or_expired, _VM_STEPS_PER_PROGRESS_CALLBACK
                )
                opened.pragma("journal_mode", "OFF")
                register_functions_used_in_schemas(opened)
                drop_change_feed_tables(connection)
                replace_indexes_with_rebuild_requests(connection)
                purge_deleted_rows(connection)
                _vacuum_with_placeholders(opened, compact)  # unlike VACUUM, VACUUM INTO keeps all rowids
            with translate_temp_file_os_errors(path):
                compact.replace(path)
    except apsw.InterruptError as error:
        raise Interrupted("the export") from error
    except apsw.Error as error:
        raise translate_error(error, str(path)) from error


def _vacuum_into_raylite_page_format(path: Path, target: Path, stop: CancellationToken) -> None:
    """Copy a database to `target` with VACUUM INTO, using raylite's page size and no reserved page bytes."""
    try:
        source = apsw.Connection(str(path.absolute()), flags=_READ_WRITE_WITH_URIS)
    except apsw.Error as error:
        raise translate_error(error, str(path)) from error
    try:
        source.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        source.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, 0)
        source.set_progress_handler(lambda: stop.is_cancelled_or_expired, _VM_STEPS_PER_PROGRESS_CALLBACK)
        view = cast_to_typed_connection(source)
        register_functions_used_in_schemas(source)
        view.execute(f"PRAGMA page_size={PAGE_SIZE}")
        _vacuum_with_placeholders(source, target)
    except apsw.InterruptError as error:
        raise Interrupted("the import") from error
    except apsw.Error as error:
        raise translate_error(error, str(path)) from error
    finally:
        source.close(True)


def _vacuum_with_placeholders(source: apsw.Connection, target: Path) -> None:
    """Run VACUUM INTO, although the schema names functions or collations of another program, such as libSQL.

    VACUUM needs them only to repeat each CREATE statement, because it copies rows and index entries as they are.
    The primary then translates or refuses the copy, as it would a file with raylite's page size.
    """
    source.collation_needed(lambda _, name: source.create_collation(name, _compare_text))
    registered = set[str]()
    while True:
        try:
            source.execute("VACUUM INTO ?", (f"{target.absolute().as_uri()}?reserve=0",))
            return
        except UnicodeDecodeError as error:  # Python cannot compare invalid text
            raise ParameterError(
                "cannot import the SQLite file, because an index needs a collation that raylite lacks",
                "With the program that wrote the file, drop the indexes that need its own collations.",
            ) from error
        except apsw.SQLError as error:
            missing = _MISSING_FUNCTION_PATTERN.search(str(error))
            if not missing or (name := missing[1]) in registered:
                raise
        registered.add(name)
        flags = apsw.SQLITE_DETERMINISTIC | apsw.SQLITE_INNOCUOUS
        source.create_scalar_function(name, partial(_refuse_call, name), flags=flags)
        with translate_temp_file_os_errors(target):
            target.unlink(missing_ok=True)


def _compare_text(first: str, second: str) -> int:
    return (first > second) - (first < second)


def _refuse_call(name: str, *_arguments: object) -> NoReturn:
    raise StatementError(f"no such function: {name}")
