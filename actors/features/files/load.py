"""Apply an uploaded file to a database in one transaction and in bounded memory."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from typing import Final

import apsw

from raylite.actors.features.files.load_state import FileLoadState
from raylite.actors.features.files.sqlite_file import import_sqlite_file
from raylite.actors.features.files.table_load import TableLoader
from raylite.actors.features.files.transaction import SqlFileTransaction
from raylite.actors.features.limits.size_limit import migration_headroom
from raylite.actors.sqlite.engine import Engine, WriteTransactionBody
from raylite.actors.sqlite.errors import QUERY_ERRORS, translate_error
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.protocol import limits
from raylite.protocol.errors import Error, NotAllowed, ParameterError, StatementError
from raylite.protocol.features.transfer import TransferFormat
from raylite.protocol.features.vectors import EXCLUDE_VECTOR_OBJECTS_SQL
from raylite.protocol.sql.splitting import SqlFileStatement, read_sql_file_statements
from raylite.protocol.wording import shorten
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

_MAX_ERROR_MESSAGE_CHARACTERS: Final = 400
_COUNT_USER_OBJECTS_SQL: Final = (
    f"SELECT count(*) FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*' AND {EXCLUDE_VECTOR_OBJECTS_SQL}"
)


def apply_uploaded_file(
    engine: Engine, load: FileLoadState, seconds: float, refusal: Error | None = None
) -> ExecutionResult:
    """Apply an uploaded file to the database within `seconds`. After an error, the database is unchanged.

    A SQLite file replaces an empty database page by page. A SQL file or a file of table rows is applied in one write
    transaction.
    """
    if engine.has_undelivered_commit:
        return ExecutionResult([], False, engine.undelivered_commit_error())
    with migration_headroom(engine, load.file_bytes) if load.ignores_size_limit else nullcontext():
        if refusal is not None:
            error: Error | None = refusal
        elif load.file_format is TransferFormat.SQLITE:
            error = _load_sqlite_file(engine, load)
        elif load.file_format is TransferFormat.ROWS:
            error = _run_load_job(
                engine, load, partial(TableLoader(engine).insert_rows_from_file, load), seconds
            )
        else:
            error = _load_sql_file(engine, load, seconds)
    if error is None:
        load.final_database_bytes = size = engine.last_known_database_bytes
        load.is_over_size_limit = size > (engine.limits.max_bytes or size)
    return ExecutionResult([], True, error)


def _run_load_job(
    engine: Engine, load: FileLoadState, job: WriteTransactionBody, seconds: float
) -> Error | None:
    execution = engine.call_in_write_transaction(
        job, seconds, poll=load.raise_if_aborted, keeps_results=load.collects_statement_results
    )
    if execution.error is None:
        load.results = execution.results
        load.last_row_id = engine.connection.last_insert_rowid()
        engine.query_tracer.last_row_id = load.last_row_id or engine.query_tracer.last_row_id
        engine.save_change_counters_for_readers()
    return execution.error


def _load_sql_file(engine: Engine, load: FileLoadState, seconds: float) -> Error | None:
    counter = engine.query_tracer.change_counter
    location = ""
    changes_before = counter.total_changes()

    def run_file() -> None:
        nonlocal location
        transaction = SqlFileTransaction(engine)
        with engine.observe_statement_compilation(transaction.authorize, transaction.on_statement_compiled):
            for statement in _read_statements(load):
                location = f"line {statement.line} of"
                _run_statement(engine, transaction, statement)
                location = ""
                load.applied_bytes = statement.end_byte_offset_in_file
                load.statement_count = engine.query_tracer.bulk_job_statement_count
                load.raise_if_aborted()
            location = "at the end of"
            transaction.prepare_commit()

    if (error := _run_load_job(engine, load, run_file, seconds)) is not None:
        return _add_error_location(error, f"{location} {load.file_name_in_errors}") if location else error
    load.changed_row_count = counter.total_changes() - changes_before
    load.rows_read = engine.query_tracer.bulk_job_rows_scanned
    return None


def _run_statement(engine: Engine, transaction: SqlFileTransaction, statement: SqlFileStatement) -> None:
    connection = engine.connection
    if statement.exceeds_sql_size_limit:
        connection.limit(apsw.SQLITE_LIMIT_SQL_LENGTH, limits.FILE_INSERT_BYTES)
    try:
        if sql := statement.sql[statement.first_keyword_offset :]:
            transaction.execute(sql)
    finally:
        if statement.exceeds_sql_size_limit:
            connection.limit(apsw.SQLITE_LIMIT_SQL_LENGTH, limits.SQL_BYTES)
    if not connection.in_transaction:
        raise StatementError("the statement ended the transaction that the file runs in")


def _load_sqlite_file(engine: Engine, load: FileLoadState) -> Error | None:
    try:
        if engine.internal_sql_runner.select_integer(_COUNT_USER_OBJECTS_SQL):
            return NotAllowed(
                "importing a SQLite file into a database that is not empty",
                "Import the file into a new database.",
            )
        import_sqlite_file(load, engine)
    except QUERY_ERRORS as caught:
        if engine.has_undelivered_commit:
            raise
        return translate_error(caught, engine.path)
    return None


def _read_statements(load: FileLoadState) -> Iterator[SqlFileStatement]:
    with translate_temp_file_os_errors(load.uploaded_file_path), load.uploaded_file_path.open("rb") as file:
        yield from read_sql_file_statements(file, load.file_name_in_errors)


def _add_error_location(error: Error, where: str) -> Error:
    """Prefix a statement's error with its line in the file."""
    if isinstance(error, StatementError):
        message = shorten(error.message, _MAX_ERROR_MESSAGE_CHARACTERS)
        if "\N{NO-BREAK SPACE}" in message:
            message += ". The text has a no-break space (U+00A0), which SQLite reads as part of a name"
        return type(error)(f"{where}: {message}", error.code, error.offset)
    if isinstance(error, ParameterError):
        return ParameterError(f"{where}: {error.message}", error.advice)
    if isinstance(error, NotAllowed):
        return NotAllowed(f"{where}: {error.what}", error.instead)
    return error
