"""Insert uploaded rows into one table in one transaction. `protocol.features.table_load` has the file format."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO, Final, TypeVar

import apsw
import msgspec

from raylite.actors.features.files.load_state import FileLoadState
from raylite.actors.sqlite.connection import enforces_foreign_keys, set_foreign_key_enforcement
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.errors import sqlite_extended_result_code
from raylite.protocol import limits
from raylite.protocol.errors import ConstraintError, ParameterError, StatementError
from raylite.protocol.features.table_load import (
    CHUNK_LENGTH_FIELD_BYTES,
    STAGED_ROWS_LOADED_MARKER,
    BulkLoadTarget,
    RowChunk,
    StagingTableRowChunks,
)
from raylite.protocol.features.vector_guard import check_not_vector_table
from raylite.protocol.query import Value
from raylite.protocol.sql.tokens import quote_identifier
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

DecodedMessageT = TypeVar("DecodedMessageT")

_MAX_ROWS_PER_INSERT: Final = 100
_MAX_VALUES_PER_INSERT: Final = 2000
"""The maximum number of values in one multi-row INSERT.

Longer statements are no faster, and do not fit in APSW's statement cache.
"""
_TABLE_DEFINITION_SQL: Final = (
    "SELECT sql FROM sqlite_schema WHERE type IN ('table', 'view') AND name = ? COLLATE NOCASE"
)
_HAS_TRIGGERS_SQL: Final = (
    "SELECT 1 FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = ? COLLATE NOCASE"
)
_HAS_FOREIGN_KEY_TO_ITSELF_SQL: Final = (
    'SELECT 1 FROM temp.pragma_foreign_key_list(?1) WHERE "table" = ?1 COLLATE NOCASE'
)
_FIRST_FOREIGN_KEY_VIOLATION_SQL: Final = "SELECT rowid, parent FROM temp.pragma_foreign_key_check(?) LIMIT 1"
_REPLACE_KEYWORD_PATTERN: Final = re.compile(r"\bREPLACE\b", re.IGNORECASE)


class TableLoader:
    """Inserts a file of uploaded rows into one table. Its SQL passes the same authorizer as any client's."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._connection = engine.connection
        self._cursor = engine.cursor_without_exec_trace

    def insert_rows_from_file(self, load: FileLoadState) -> None:
        """Insert the file's rows, and create the table if it is missing. A write transaction must be open.

        Call this from a function that `Engine.call_in_write_transaction` runs.
        """
        target, chunks_end = _read_file_trailer(load.uploaded_file_path)
        check_not_vector_table(target.table)
        chunks = _read_encoded_row_chunks(load.uploaded_file_path, chunks_end)
        if target.chunks_in_staging_table is not None:
            if self._is_staged_load_committed(target.chunks_in_staging_table):
                return
            chunks = self._take_chunks_from_staging_table(target.chunks_in_staging_table)
        if not self._execute_sql(_TABLE_DEFINITION_SQL, target.table):
            columns = ", ".join(
                f"{quote_identifier(name)} {kind}".rstrip() for name, kind in target.columns.items()
            )
            create = f"CREATE TABLE {quote_identifier(target.table)} ({columns})"
            with self._engine.extension_hooks_for_statement(create):
                self._execute_sql(create)
        self._postpone_foreign_key_checks(target.table)
        for encoded in chunks:
            load.raise_if_aborted()
            self._engine.deadline.raise_if_expired_or_interrupted(boottime())
            load.changed_row_count += self._insert_row_chunk(
                target.table, _decode_uploaded_msgpack(encoded, RowChunk), load.changed_row_count
            )
            load.applied_bytes += CHUNK_LENGTH_FIELD_BYTES + len(encoded)
        if not enforces_foreign_keys(self._connection):
            self._check_foreign_keys(target.table)

    def _insert_row_chunk(self, table: str, chunk: RowChunk, rows_before: int) -> int:
        """Insert one chunk of uploaded rows, and return the number of rows."""
        width = len(chunk.columns)
        values = chunk.values
        if not width or len(values) % width:
            raise ParameterError("the uploaded rows are malformed: a row is incomplete")
        if chunk.indexes_using_column_default:
            return self._insert_rows_using_defaults(table, chunk, rows_before)
        step = width * max(1, min(_MAX_ROWS_PER_INSERT, _MAX_VALUES_PER_INSERT // width))
        start = f"INSERT INTO {quote_identifier(table)} ({', '.join(map(quote_identifier, chunk.columns))}) VALUES "
        row = f"({','.join('?' * width)})"
        full = start + ",".join([row] * (step // width))
        for offset in range(0, len(values), step):
            group = values[offset : offset + step]
            changes = self._connection.total_changes()
            is_full = len(group) == step
            sql = full if is_full else start + ",".join([row] * (len(group) // width))
            try:
                # The last statement is not cached, so that the cache does not retain the values of a large row.
                self._cursor.execute(sql, tuple(group), can_cache=is_full and offset + step < len(values))
            except (apsw.ConstraintError, apsw.MismatchError, apsw.TooBigError) as error:
                first = rows_before + offset // width + 1
                # After a ROLLBACK conflict clause a retry would commit, and after FAIL it would meet its own rows.
                if self._connection.in_transaction and changes == self._connection.total_changes():
                    self._raise_for_first_bad_row(start + row, group, width, first)
                last = first + len(group) // width - 1
                raise _build_row_insert_error(f"one of rows {first} to {last}", error) from error
        return len(values) // width

    def _insert_rows_using_defaults(self, table: str, chunk: RowChunk, rows_before: int) -> int:
        """Insert one row at a time, because SQLite applies a default only to a column that the statement omits."""
        width = len(chunk.columns)
        absent = set(chunk.indexes_using_column_default)
        rows = len(chunk.values) // width
        statements: dict[tuple[int, ...], str] = {}
        for row in range(rows):
            present = tuple([at for at in range(width) if row * width + at not in absent])
            if present not in statements:
                names = ", ".join(quote_identifier(chunk.columns[at]) for at in present)
                given = f"({names}) VALUES ({','.join('?' * len(present))})" if present else "DEFAULT VALUES"
                statements[present] = f"INSERT INTO {quote_identifier(table)} {given}"
            values = tuple([chunk.values[row * width + at] for at in present])
            try:
                # A large row has a chunk of its own, and the cache must not retain its values.
                self._cursor.execute(statements[present], values, can_cache=rows > 1)
            except (apsw.ConstraintError, apsw.MismatchError, apsw.TooBigError) as error:
                raise _build_row_insert_error(f"row {rows_before + row + 1}", error) from error
        return rows

    def _raise_for_first_bad_row(self, sql: str, values: Sequence[Value], width: int, first: int) -> None:
        for number, offset in enumerate(range(0, len(values), width), first):
            try:
                self._execute_sql(sql, *values[offset : offset + width])
            except (apsw.ConstraintError, apsw.MismatchError, apsw.TooBigError) as error:
                raise _build_row_insert_error(f"row {number}", error) from error

    def _postpone_foreign_key_checks(self, table: str) -> None:
        """Let the rows of a table with a foreign key to itself arrive in any order.

        Normally this switches foreign keys off, and the table is checked after the load. Deferring them is
        slower: while a violation is open, SQLite scans the table for the children of each new row. They are
        deferred instead if an insert can start a cascade, or if old violations would fail the check.
        """
        if not self._execute_sql(_HAS_FOREIGN_KEY_TO_ITSELF_SQL, table):
            return
        [(definition,)] = self._execute_sql(_TABLE_DEFINITION_SQL, table)
        if (
            self._execute_sql(_HAS_TRIGGERS_SQL, table)
            or _REPLACE_KEYWORD_PATTERN.search(str(definition))
            or self._execute_sql(_FIRST_FOREIGN_KEY_VIOLATION_SQL, table)
        ):
            self._engine.internal_sql_runner.execute("PRAGMA defer_foreign_keys=ON")
        else:
            set_foreign_key_enforcement(self._connection, False)

    def _check_foreign_keys(self, table: str) -> None:
        for rowid, parent in self._execute_sql(_FIRST_FOREIGN_KEY_VIOLATION_SQL, table):
            row = "a row" if rowid is None else f"rowid {rowid!r}"
            message = f"FOREIGN KEY constraint failed: {row} of {table!r} has no parent in {parent!r}"
            raise ConstraintError(message, apsw.SQLITE_CONSTRAINT_FOREIGNKEY, -1)

    def _is_staged_load_committed(self, staged: StagingTableRowChunks) -> bool:
        if not self._execute_sql(_TABLE_DEFINITION_SQL, staged.table):
            raise _staged_rows_lost_error(staged)
        return bool(
            self._execute_sql(
                f"SELECT 1 FROM {quote_identifier(staged.table)} WHERE attempt = ?", STAGED_ROWS_LOADED_MARKER
            )
        )

    def _take_chunks_from_staging_table(self, staged: StagingTableRowChunks) -> Iterator[bytes]:
        """Yield and delete the encoded batches of rows that earlier writes stored in a staging table.

        `staged` names the table and the batches. At the end, the table holds only a marker row, which tells a
        retry that the load was committed.
        """
        table = quote_identifier(staged.table)
        # Each chunk is deleted as it is read, so that the target table reuses its pages.
        take = f"DELETE FROM {table} WHERE attempt = ? AND number = ? RETURNING chunk"
        for attempt, chunks in staged.chunk_counts_by_attempt.items():
            for number in range(chunks):
                match self._execute_sql(take, attempt, number):
                    case [(bytes() as encoded,)]:
                        yield encoded
                    case _:
                        raise _staged_rows_lost_error(staged)
        self._execute_sql(f"DELETE FROM {table}")
        self._execute_sql(f"INSERT INTO {table} (attempt, number) VALUES (?, 0)", STAGED_ROWS_LOADED_MARKER)

    def _execute_sql(self, sql: str, *params: Value) -> list[tuple[Value, ...]]:
        return list(self._cursor.execute(sql, params, can_cache=False))


def _read_file_trailer(path: Path) -> tuple[BulkLoadTarget, int]:
    """Return the file's trailer, which describes the target table, and the trailer's offset."""
    with translate_temp_file_os_errors(path), path.open("rb") as file:
        end = file.seek(max(0, path.stat().st_size - CHUNK_LENGTH_FIELD_BYTES))
        start = file.seek(max(0, end - _read_length_prefix(file)))
        return _decode_uploaded_msgpack(file.read(end - start), BulkLoadTarget), start


def _read_encoded_row_chunks(path: Path, end: int) -> Iterator[bytes]:
    with translate_temp_file_os_errors(path), path.open("rb") as file:
        while file.tell() < end:
            yield file.read(_read_length_prefix(file))


def _read_length_prefix(file: BinaryIO) -> int:
    length = int.from_bytes(file.read(CHUNK_LENGTH_FIELD_BYTES))
    if length > limits.MAX_FRAME_BYTES:
        raise ParameterError(f"the uploaded rows are malformed: a message has {length:,} bytes")
    return length


def _decode_uploaded_msgpack(encoded: bytes, kind: type[DecodedMessageT]) -> DecodedMessageT:
    try:
        return msgspec.msgpack.decode(encoded, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ParameterError(f"the uploaded rows are malformed: {error}") from error


def _build_row_insert_error(rows: str, error: apsw.Error) -> StatementError:
    kind = ConstraintError if isinstance(error, apsw.ConstraintError) else StatementError
    return kind(f"{rows}: {error}", sqlite_extended_result_code(error), -1)


def _staged_rows_lost_error(staged: StagingTableRowChunks) -> ParameterError:
    return ParameterError(
        f"rows are missing from the staging table {staged.table}, which was changed or dropped during the write",
        "Write the dataset again.",
    )
