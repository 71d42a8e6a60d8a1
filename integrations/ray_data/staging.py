"""Write each row of a dataset exactly once, even if Ray retries tasks. This module does not need Ray.

Every attempt of a task stores its rows in a staging table under a new id, and returns that id in a receipt. Ray keeps
one result for each task. The driver then has the primary load the attempts of those receipts in one transaction, which
discards all other attempts. Comparing the attempts would not work, because a retry can produce its rows in any order.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable
from functools import partial
from itertools import count
from typing import Final, TypeVar

import msgspec

from raylite.client.features.files import loading
from raylite.client.sync import Database
from raylite.files.tables.batches import ColumnBatch, RowEncoder, ValueKinds
from raylite.files.tables.options import Loaded, TableLoadOptions
from raylite.files.tables.target import DESCRIBE_COLUMNS_SQL, TargetTable, check_table_name
from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.protocol.errors import Error, Interrupted, OutcomeUnknown, StatementError, Unavailable
from raylite.protocol.features.table_load import (
    STAGING_TABLE_COLUMNS_SQL,
    STAGING_TABLE_PREFIX,
    BulkLoadTarget,
    StagingTableRowChunks,
)
from raylite.protocol.query import RayliteGeneratedSql
from raylite.router.background import background
from raylite.runtime.platform import machine

ResultT = TypeVar("ResultT")

_RETRY_BACKOFF: Final = Backoff(0.1, 2.0)
_TABLE_AND_ATTEMPT_ID_BYTES: Final = 12
_STAGING_TABLE_GLOB: Final = STAGING_TABLE_PREFIX + "[0-9a-f]" * (2 * _TABLE_AND_ATTEMPT_ID_BYTES)
_LIST_STAGING_TABLES_SQL: Final = (
    f"SELECT name FROM sqlite_schema WHERE type = 'table' AND name GLOB '{_STAGING_TABLE_GLOB}'"
)


class StagedRowsReceipt(msgspec.Struct, frozen=True):
    """The id, size and column types of the rows that one attempt of a write task stored in the staging table."""

    attempt_id: str
    chunk_count: int
    row_count: int
    value_kinds_by_column: dict[str, ValueKinds]
    user_notes: dict[str, str]


class StagingTable:
    """The staging table through which one Ray Dataset is written to its target table.

    It holds no connection, so it can be pickled for tasks.
    """

    def __init__(self, database: Database, table: str, load_options: TableLoadOptions | None = None) -> None:
        """Create the staging table, and drop those that other drivers have abandoned."""
        check_table_name(table)
        self.name = STAGING_TABLE_PREFIX + machine.token_hex(_TABLE_AND_ATTEMPT_ID_BYTES)
        self.target_table = TargetTable(
            table,
            _call_with_retries(database.prepare(RayliteGeneratedSql(DESCRIBE_COLUMNS_SQL)).bind(table).raw),
        )
        self.load_options = load_options or TableLoadOptions()
        _drop_abandoned_staging_tables(database)
        create = database.prepare(f"CREATE TABLE IF NOT EXISTS {self.name} {STAGING_TABLE_COLUMNS_SQL}")
        date = database.prepare(f"INSERT OR IGNORE INTO {self.name} (attempt, number) VALUES ('started', 0)")
        _call_with_retries(partial(database.batch, [create, date]))

    def stage_batches(self, database: Database, batches: Iterable[ColumnBatch]) -> StagedRowsReceipt:
        """Store the rows of one task attempt in the staging table, and return its receipt.

        After `drop`, this fails and stores nothing.
        """
        attempt = machine.token_hex(_TABLE_AND_ATTEMPT_ID_BYTES)
        encoder = RowEncoder(self.target_table, self.load_options)
        chunks = 0
        insert = database.prepare(
            f"INSERT OR IGNORE INTO {self.name} (attempt, number, chunk) VALUES (?, ?, ?)"
        )
        for batch in batches:
            for chunk in encoder.encode(batch):
                _call_with_retries(insert.bind(attempt, chunks, chunk).run)
                chunks += 1
        return StagedRowsReceipt(
            attempt, chunks, encoder.encoded_row_count, encoder.value_kinds_by_column, encoder.user_notes
        )

    def commit_to_target_table(
        self, database: Database, receipts: Iterable[StagedRowsReceipt], seconds: float
    ) -> Loaded:
        """Move staged rows into the target table in one transaction, with a timeout of `seconds`.

        Only the rows of the write task attempts in `receipts` are moved. Return a summary of the load.
        """
        chosen = {one.attempt_id: one for one in receipts}.values()
        encoder = RowEncoder(self.target_table, self.load_options)
        # The types of an empty block are arbitrary.
        for receipt in [one for one in chosen if one.row_count] or chosen:
            encoder.register_source_columns(receipt.value_kinds_by_column)
        columns = encoder.column_types()
        staged = StagingTableRowChunks(self.name, {one.attempt_id: one.chunk_count for one in chosen})
        load = BulkLoadTarget(self.target_table.table_name, columns, staged)
        imported = _call_with_retries(
            lambda: background.run(
                loading.load_from_staging_table(database._inner._executor, load, seconds),
                seconds + limits.SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS,
            ),
            seconds,
        )
        notes = {kind: note for one in chosen for kind, note in one.user_notes.items()}
        row_count = sum(one.row_count for one in chosen)
        return loading.build_load_result(
            self.target_table, columns, row_count, list(notes.values()), imported
        )

    def drop(self, database: Database) -> None:
        """Drop the staging table. If that fails, a later `write_dataset` drops it."""
        with contextlib.suppress(Error):
            _call_with_retries(partial(_drop_table, database, self.name))


def _drop_abandoned_staging_tables(database: Database) -> None:
    for (name,) in _call_with_retries(database.prepare(RayliteGeneratedSql(_LIST_STAGING_TABLES_SQL)).raw):
        is_idle = database.prepare(f"SELECT max(written_at) < unixepoch() - ? FROM {name!s}")
        with contextlib.suppress(Error):  # its own driver, or another driver, may have dropped it just now
            if is_idle.bind(limits.STAGED_ROWS_EXPIRY_SECONDS).raw() == [[1]]:
                _drop_table(database, str(name))


def _drop_table(database: Database, name: str) -> None:
    database.prepare(f"DROP TABLE IF EXISTS {name}").run(
        timeout=database._inner._executor.config.max_query_seconds
    )


def _call_with_retries(call: Callable[[], ResultT], timeout_seconds: float = math.inf) -> ResultT:
    """Repeat an idempotent call while the database fails over or is overloaded, and return its result.

    A call that was interrupted after its full `timeout_seconds` is not repeated, because each repeat
    would block other writes for that long.
    """
    unknown: OutcomeUnknown | None = None
    first_failure = 0.0
    for failures in count():
        began = machine.boottime()
        try:
            return call()
        except Error as error:
            first_failure = first_failure if failures else machine.boottime()
            unknown = error if isinstance(error, OutcomeUnknown) else unknown
            has_time = machine.boottime() - first_failure < limits.RAY_DATA_WRITE_RETRY_SECONDS
            timed_out = isinstance(error, Interrupted) and machine.boottime() - began >= timeout_seconds
            if timed_out or not (has_time and isinstance(error, Unavailable | OutcomeUnknown)):
                # A statement fails only if it ran, and so only if no earlier call was applied.
                if unknown is None or unknown is error or isinstance(error, StatementError):
                    raise
                raise unknown from error
        machine.current_machine.sleep(
            _RETRY_BACKOFF.delay_seconds(failures, machine.current_machine.random())
        )
    raise AssertionError("unreachable: the time ends the loop")
