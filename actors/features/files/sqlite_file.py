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
from raylite.actors.features.vectors.libsql.files import (
    statements_that_drop_libsql_graphs,
    translate_libsql_indexes,
)
from raylite.actors.sqlite.apsw_types import Connection, cast_to_typed_connection
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.integrity import check_btrees
from raylite.actors.sqlite.schema import read_definitions, virtual_table_module
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.protocol.errors import Error, ParameterError
from raylite.protocol.sql.tokens import quote_identifier
from raylite.protocol.wording import shorten
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

_REQUIRED_PRAGMA_VALUES: Final = (("page_size", PAGE_SIZE), ("encoding", "UTF-8"))
"""The PRAGMA values that an imported file must have.

They cannot change under the open connections of the primary and its replicas.
"""
_IMPORT_AS_DUMP_ADVICE: Final = "Dump the file as SQL with `sqlite3 FILE .dump`, then import the dump."
CORRUPT_FILE_ADVICE: Final = "Import an intact copy, or salvage the data with `sqlite3 FILE .recover`."
_HEADER_RESERVED_BYTES_OFFSET: Final = 20
_VM_STEPS_PER_PROGRESS_CALLBACK: Final = 100_000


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
        connection = cast_to_typed_connection(source)
        _check_format(connection)
        source.drop_modules(None)  # no virtual table's code reads the file before its pages are checked
        translate_libsql_indexes(connection)
        _check_tables_compile(connection)
        _check_integrity(connection)
        for sql in statements_that_drop_libsql_graphs(connection):
            connection.execute(sql)
        # The writer trusts the feed's tables, so a file must not supply them.
        drop_change_feed_tables(connection)
        replace_indexes_with_rebuild_requests(connection)
        check_schema_has_no_vector_index(connection)
    except (apsw.CorruptError, apsw.NotADBError) as error:
        raise ParameterError(f"the SQLite file is corrupt: {error}", CORRUPT_FILE_ADVICE) from error
    except apsw.InterruptError:
        raise stopped[0] from None
    finally:
        source.set_progress_handler(None)


def _check_format(source: Connection) -> None:
    for name, wanted in _REQUIRED_PRAGMA_VALUES:
        [(found,)] = source.execute(f"PRAGMA {name}")
        if found != wanted:
            raise ParameterError(
                f"cannot import the SQLite file: its {name} is {found!r}, but raylite requires {wanted!r}",
                _IMPORT_AS_DUMP_ADVICE,
            )


def _check_tables_compile(source: Connection) -> None:
    """Name the tables whose constraints, indexes or columns need a function or collation that raylite lacks."""
    problems = []
    for name, sql in read_definitions(source, "table").items():
        table = quote_identifier(name)
        try:
            if not virtual_table_module(sql):
                source.execute(f"EXPLAIN PRAGMA integrity_check({table})").close()
                source.execute(f"EXPLAIN SELECT * FROM {table}").close()
        except apsw.SQLError as error:
            problems.append(f"the table {name!r} ({error})")
    if problems:
        raise ParameterError(
            shorten(f"cannot import the SQLite file, because raylite cannot use {', '.join(problems)}"),
            "With the program that wrote the file, drop the indexes, constraints and columns that need its own "
            "functions or collations.",
        )


def _check_integrity(source: Connection) -> None:
    """Refuse a damaged file, and rebuild its stale indexes. A PRAGMA lets any client violate a CHECK constraint."""
    source.execute("PRAGMA ignore_check_constraints=ON")
    found = check_btrees(source)
    rebuilt: set[str] = set()
    while not found.damage and (stale := found.stale_indexes - rebuilt):  # a check reports only so many rows
        for index in stale:
            source.execute(f"REINDEX main.{quote_identifier(index)}")
        rebuilt |= stale
        found = check_btrees(source)
    if found.damage or found.stale_indexes:
        first = (found.damage or found.warnings)[0]
        raise ParameterError(
            f"the SQLite file is corrupt: it fails `PRAGMA integrity_check` (first problem: {first})",
            CORRUPT_FILE_ADVICE,
        )
    if found.violations:
        raise ParameterError(
            f"the SQLite file has a row that violates a constraint of its table ({found.violations[0]})",
            "Correct or delete the row. `sqlite3 FILE 'PRAGMA integrity_check'` lists all such violations.",
        )
