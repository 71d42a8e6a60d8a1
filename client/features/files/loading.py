"""Load rows into a table, and export a table. `Database.load` and `Database.export` call these functions."""

# ruff: noqa: ASYNC109 - the name that users know; `asyncio.timeout` outside would cancel, and so lose the outcome

from __future__ import annotations

import os
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from raylite.client.execution.cursors import open_row_stream
from raylite.client.execution.executors import PrimaryExecutor, run_internal_select
from raylite.client.execution.parameters import build_validated_statement, resolve_timeout_seconds
from raylite.client.execution.session_order import new_session_on_same_database
from raylite.client.features.files.importing import Importer
from raylite.client.features.files.requests import run_transfer_with_restarts
from raylite.files.local_files import copy_to_file_if_stream, temporary_folder
from raylite.files.tables.batches import RowEncoder
from raylite.files.tables.formats import Format
from raylite.files.tables.options import Loaded, TableLoadOptions
from raylite.files.tables.output import TableExportFile
from raylite.files.tables.target import DESCRIBE_COLUMNS_SQL, TargetTable, check_table_name
from raylite.files.tables.upload import append_row_chunks, append_table_metadata_trailer
from raylite.files.transfers import Exported, ProgressCallback, Step, run_on_thread
from raylite.policies.session import FIRST_PRIMARY, initial_session_state
from raylite.protocol.errors import ParameterError
from raylite.protocol.errors.extras import require_extra
from raylite.protocol.features.table_load import BulkLoadTarget, ColumnType
from raylite.protocol.features.transfer import ImportCommittedReply, TransferFormat
from raylite.protocol.query import Mode, RayliteGeneratedSql, Statement
from raylite.protocol.sql.tokens import quote_identifier
from raylite.runtime.platform.stop import CancellationToken


async def load_table(
    executor: PrimaryExecutor,
    table: str,
    source: object,
    options: TableLoadOptions,
    progress: ProgressCallback | None,
    timeout: float | None,
) -> Loaded:
    """Load a file, data frame or Arrow data into a table: convert it locally, then have the primary insert it.

    See `Database.load`.
    """
    require_extra("loading a table", "files", "pyarrow", "numpy")
    stop = _cancellation_token_for_timeout(executor, timeout)
    target = await describe_table(executor, table, stop.seconds_left)
    encoder = RowEncoder(target, options)
    report = partial(_report_progress, stop, progress)
    with temporary_folder() as folder:
        upload = folder / "rows"
        notes = await run_on_thread(
            partial(_encode_source_to_upload_file, source, options, encoder, upload, stop, report), stop
        )
        columns = encoder.column_types()
        imported = await _upload_rows_to_primary(
            executor, upload, BulkLoadTarget(table, columns), stop, progress
        )
    return build_load_result(target, columns, encoder.encoded_row_count, notes, imported)


async def load_from_staging_table(
    executor: PrimaryExecutor, staged: BulkLoadTarget, timeout: float | None
) -> ImportCommittedReply:
    """Have the primary move the rows of a staging table into the target table. Repeating the call changes nothing."""
    with temporary_folder() as folder:
        return await _upload_rows_to_primary(
            executor, folder / "rows", staged, _cancellation_token_for_timeout(executor, timeout), None
        )


async def describe_table(executor: PrimaryExecutor, table: str, seconds: float) -> TargetTable:
    """Query a table's columns, and return them as a `TargetTable`. A table that does not exist has none."""
    check_table_name(table)
    timeout = min(max(seconds, 0.001), executor.seconds)
    return TargetTable(table, await run_internal_select(executor, DESCRIBE_COLUMNS_SQL, (table,), timeout))


def build_load_result(
    target: TargetTable,
    columns: dict[str, ColumnType],
    rows: int,
    notes: Sequence[str],
    imported: ImportCommittedReply,
) -> Loaded:
    """Build the `Loaded` summary that `Database.load` returns.

    A column that already existed is reported with the table's spelling and type, not the source's.
    """
    declared = {}
    for name, kind in columns.items():
        existing = target.column(name)
        declared[existing.name if existing else name] = existing.declared_type if existing else kind.value
    return Loaded(target.table_name, rows, declared, tuple(notes), imported.bookmark, imported.served_by)


async def export_table(
    executor: PrimaryExecutor,
    path: Path,
    tables: Sequence[str],
    table_format: Format,
    escape_formulas: bool,
    progress: ProgressCallback | None,
    timeout: float | None,
) -> Exported:
    """Stream one snapshot of a table into a file. See `Database.export`."""
    if len(tables) != 1:
        raise ParameterError(
            f"an export as {table_format} needs the name of exactly one table",
            "Name one table with `table=` or `--table`, or export the database to a .sql or .db file.",
        )
    if table_format is Format.PARQUET:
        require_extra("writing Parquet", "files", "pyarrow", "numpy")
    stop = _cancellation_token_for_timeout(executor, timeout)
    if executor.at:
        await reach_exported_state(executor, stop)
    target = await describe_table(executor, tables[0], stop.seconds_left)
    if not target.columns:
        raise ParameterError(f"there is no table {target.table_name!r} to export")
    session = new_session_on_same_database(executor, initial_session_state(FIRST_PRIMARY))
    statement = build_validated_statement(
        Mode.RUN, RayliteGeneratedSql(f"SELECT * FROM {quote_identifier(target.table_name)}")
    )

    async def write_rows() -> tuple[TableExportFile, str]:
        files.close()  # discards an earlier attempt
        output = files.enter_context(TableExportFile(path, table_format, stop))
        async with await open_row_stream(
            executor if executor.at else session, statement, max(stop.seconds_left, 0.001)
        ) as rows:
            await run_on_thread(partial(output.start, target, rows.columns, escape_formulas), stop)
            async for batch in rows:
                size = await run_on_thread(partial(output.write, batch), stop)
                _report_progress(stop, progress, Step("writing rows", size, 0))
        return output, rows.meta.served_by

    with ExitStack() as files:
        output, served_by = await run_transfer_with_restarts(
            executor.router, executor.database_id, stop, write_rows
        )
        size = await run_on_thread(output.finish, stop)
    return Exported(str(path), size, executor.at or session.bookmark, served_by)


async def reach_exported_state(executor: PrimaryExecutor, stop: CancellationToken) -> str:
    """Return the bookmark that an export must include.

    For a past state, this query also makes the primary build that state's file, which can take as long as the export.
    """
    seconds = max(stop.seconds_left, 0.001)
    asked = await executor.run_query(
        Mode.RUN, (Statement("SELECT 1"),), seconds if executor.at else min(seconds, executor.seconds)
    )
    return executor.at or asked.answer.bookmark


def _encode_source_to_upload_file(
    source: object,
    options: TableLoadOptions,
    encoder: RowEncoder,
    upload: Path,
    stop: CancellationToken,
    report: Callable[[Step], None],
) -> list[str]:
    """Encode the source's rows into the file `upload`, and return the warnings to show to the user. Blocks.

    Temporary files go into the same folder.
    """
    from raylite.files.tables.sources import TableSourceReader  # noqa: PLC0415 - it needs the extra

    reading = TableSourceReader(encoder.target_table, options, report)
    if isinstance(source, str | os.PathLike):
        name = os.fsdecode(source)
        path = copy_to_file_if_stream(Path(name), upload.parent, stop, report)
        batches = reading.read_file(path, name, upload.with_name("cells"))
    else:
        batches = reading.read_in_memory_data(source)
    try:
        append_row_chunks(
            upload,
            (chunk for batch in batches for chunk in encoder.encode(batch)),
            stop.raise_if_cancelled_or_expired,
        )
    finally:
        if isinstance(batches, Generator):  # an error's traceback would keep its file open
            batches.close()
    return [*reading.user_notes, *encoder.user_notes.values()]


async def _upload_rows_to_primary(
    executor: PrimaryExecutor,
    upload: Path,
    trailer: BulkLoadTarget,
    stop: CancellationToken,
    progress: ProgressCallback | None,
) -> ImportCommittedReply:
    await run_on_thread(partial(append_table_metadata_trailer, upload, trailer), stop)
    importer = Importer(executor.router, executor.database_id, stop, progress or (lambda step: None))
    return await importer.upload_and_apply(upload, TransferFormat.ROWS)


def _cancellation_token_for_timeout(executor: PrimaryExecutor, timeout: float | None) -> CancellationToken:
    config = executor.config
    return CancellationToken(resolve_timeout_seconds(timeout, config.max_query_seconds, config))


def _report_progress(stop: CancellationToken, progress: ProgressCallback | None, step: Step) -> None:
    stop.raise_if_cancelled_or_expired()
    if progress is not None:
        progress(step)
