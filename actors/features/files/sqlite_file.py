"""Check an imported SQLite file, and copy its pages over an empty database."""

from __future__ import annotations

from typing import Final

import apsw

from raylite.actors.features.feed.store import drop_change_feed_tables
from raylite.actors.features.files.functions import register_functions_used_in_schemas
from raylite.actors.features.files.load_state import FileLoadState
from raylite.actors.features.vectors.files import (
    check_schema_has_no_vector_index,
    replace_indexes_with_rebuild_requests,
)
from raylite.actors.sqlite.apsw_types import Connection, cast_to_typed_connection
from raylite.actors.sqlite.engine import Engine
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.protocol.errors import Error, ParameterError
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

_REQUIRED_PRAGMA_VALUES: Final = (("page_size", PAGE_SIZE), ("encoding", "UTF-8"))
"""The PRAGMA values that an imported file must have.

They cannot change under the open connections of the primary and its replicas.
"""
_IMPORT_AS_DUMP_ADVICE: Final = "Dump the file as SQL with `sqlite3 FILE .dump`, then import the dump."
CORRUPT_FILE_ADVICE: Final = "Import an intact copy, or salvage the data with `sqlite3 FILE .recover`."
_HEADER_RESERVED_BYTES_OFFSET: Final = 20
_VM_STEPS_PER_PROGRESS_CALLBACK: Final = 100_000
_CONSTRAINT_VIOLATION_PREFIXES: Final = ("CHECK constraint failed", "NULL value in")


def import_sqlite_file(load: FileLoadState, engine: Engine) -> None:
    """Replace the database with the file in one commit, in bounded memory. An error leaves the database unchanged.

    Raises:
        ParameterError: The file is corrupt, or has the wrong page format or encoding.
    """

    def watch(pages: int) -> None:
        load.applied_bytes = PAGE_SIZE * pages
        load.raise_if_aborted()

    # The file is our own copy. On a read-only connection, SQLite would overlook an unparsable schema.
    source = apsw.Connection(str(load.uploaded_file_path), flags=apsw.SQLITE_OPEN_READWRITE)
    try:
        _check_and_sanitize_file(load, source)
        size = load.uploaded_file_path.stat().st_size
        engine.replace_database(source, watch)
        load.applied_bytes = size
    finally:
        source.close(True)


def _check_and_sanitize_file(load: FileLoadState, source: apsw.Connection) -> None:
    """Check the untrusted file, remove its change feed, and replace its vector indexes with requests to build them."""
    stopped: list[Error] = []

    def check() -> bool:
        try:
            load.raise_if_aborted()
        except Error as error:  # a progress handler cannot raise, so the error is raised below
            stopped.append(error)
        return bool(stopped)

    with translate_temp_file_os_errors(load.uploaded_file_path), load.uploaded_file_path.open("rb") as file:
        if file.read(_HEADER_RESERVED_BYTES_OFFSET + 1)[_HEADER_RESERVED_BYTES_OFFSET:] != b"\0":
            raise ParameterError(
                "cannot import the SQLite file, because it reserves bytes in each page for an extension, "
                "such as encryption or checksums",
                _IMPORT_AS_DUMP_ADVICE,
            )
    source.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)
    source.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, 0)
    source.set_progress_handler(check, _VM_STEPS_PER_PROGRESS_CALLBACK)
    register_functions_used_in_schemas(source)
    try:
        _check_format_and_integrity(cast_to_typed_connection(source))
        # The writer trusts the feed's tables, so a file must not supply them.
        drop_change_feed_tables(cast_to_typed_connection(source))
        replace_indexes_with_rebuild_requests(cast_to_typed_connection(source))
        check_schema_has_no_vector_index(cast_to_typed_connection(source))
    except (apsw.CorruptError, apsw.NotADBError) as error:
        raise ParameterError(f"the SQLite file is corrupt: {error}", CORRUPT_FILE_ADVICE) from error
    except apsw.InterruptError:
        raise stopped[0] from None
    finally:
        source.set_progress_handler(None)


def _check_format_and_integrity(source: Connection) -> None:
    for name, wanted in _REQUIRED_PRAGMA_VALUES:
        [(found,)] = source.execute(f"PRAGMA {name}")
        if found != wanted:
            raise ParameterError(
                f"cannot import the SQLite file: its {name} is {found!r}, but raylite requires {wanted!r}",
                _IMPORT_AS_DUMP_ADVICE,
            )
    problems = [str(row[0]) for row in source.execute("PRAGMA integrity_check(3)")]
    if problems != ["ok"]:
        # SQLite puts several problems into one row, after a heading such as "*** in database main ***".
        lines = [line for row in problems for line in row.splitlines() if not line.startswith("***")]
        if all(line.startswith(_CONSTRAINT_VIOLATION_PREFIXES) for line in lines):
            raise ParameterError(
                f"the SQLite file has a row that violates a constraint of its table ({lines[0]})",
                "Correct or delete the row. `sqlite3 FILE 'PRAGMA integrity_check'` lists all such violations.",
            )
        raise ParameterError(
            f"the SQLite file is corrupt: it fails `PRAGMA integrity_check` (first problem: {lines[0]})",
            CORRUPT_FILE_ADVICE,
        )
