"""Takes a snapshot of the change feed's tables, with the feed cursor of the same database state."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple, cast

import msgspec

from raylite.client.execution.cursors import AsyncRowStream, RowBatch, open_row_stream
from raylite.client.execution.executors import QueryExecutor
from raylite.client.execution.iterators import AsyncioIterator, BlockingIterator
from raylite.client.execution.results import Row
from raylite.client.features.feed.reader import (
    ValuesByColumnName,
    feed_not_enabled_error,
    query_change_feed_tables,
)
from raylite.protocol import limits
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import ParameterError, StatementError, Unreachable
from raylite.protocol.features.feed import (
    ALL_CHANGES_CONSUMED,
    CHANGES_TABLE,
    SETTINGS_TABLE,
    FeedCursor,
    FeedSettings,
    FeedTable,
    casefold_table_name,
)
from raylite.protocol.query import Statement, Value
from raylite.router.background import run_read_only_coroutine

_FEED_STATE_SQL: Final = f"""
    SELECT position, txn, (SELECT settings FROM {SETTINGS_TABLE}),
        position - (SELECT min(position) FROM {CHANGES_TABLE})
    FROM {CHANGES_TABLE} WHERE position = (SELECT max(position) FROM {CHANGES_TABLE})
"""
_START_FEED_SNAPSHOT_SQL: Final = f"{_FEED_STATE_SQL} -- and the rows of a snapshot"
"""The query that starts a snapshot of the change feed's tables.

Its SQL differs from `_FEED_STATE_SQL`, because query statistics and the choice of connection depend on the SQL text.
"""
_MAX_SNAPSHOT_ATTEMPTS: Final = 5


class FeedState(NamedTuple):
    """The change feed's settings, the cursor that points to its end, and its size in bytes."""

    settings: FeedSettings
    end_of_feed_cursor: str
    size_bytes: int


async def read_feed_state(executor: QueryExecutor, seconds: float | None) -> FeedState | None:
    """Return the state of the feed, or None if it was never enabled."""
    answer = await query_change_feed_tables(executor, [Statement(_FEED_STATE_SQL, is_own=True)], seconds)
    return None if answer is None else _parse_feed_state_row(executor, answer.results[0].rows[0])


def _parse_feed_state_row(executor: QueryExecutor, row: Sequence[Value]) -> FeedState:
    position, transaction, settings, size = cast("tuple[int, bytes, str, int]", row)
    cursor = FeedCursor(
        empty_log_bookmark(executor.database_id).history, position, ALL_CHANGES_CONSUMED, transaction
    )
    return FeedState(msgspec.json.decode(settings, type=FeedSettings), str(cursor), size)


class AsyncSnapshot(AsyncioIterator):
    """The asyncio version of `Snapshot`, for use with `async for` and `async with`.

    Attributes:
        cursor: Pass this text to `changes` to get exactly the changes that the snapshot does not contain.
        tables: The definition of each table by name. See `Snapshot`.
    """

    def __init__(
        self, stream: AsyncRowStream, tables: Sequence[FeedTable], cursor: str, first: RowBatch
    ) -> None:
        self._row_stream = stream
        self._buffered_rows = deque(first)
        self._table_definitions = tables
        self._table_index = -1
        self.cursor = cursor
        self.tables: dict[str, ValuesByColumnName] = {one.name: msgspec.structs.asdict(one) for one in tables}

    def __repr__(self) -> str:
        return f"<snapshot of {', '.join(self.tables) or 'no tables'} at {self.cursor}>"

    async def __anext__(self) -> tuple[str, Row]:
        await self._fill()
        if (row := self._take()) is None:
            raise StopAsyncIteration
        return row

    async def _fill(self) -> None:
        """Fetch batches until a row is ready or the snapshot has ended."""
        while not self._has_buffered_row() and (batch := await anext(self._row_stream, None)):
            self._buffered_rows += batch

    def _take(self) -> tuple[str, Row] | None:
        """Return the next row that was fetched, or None."""
        if not self._has_buffered_row():
            return None
        self._row_stream._note_use()
        table = self._table_definitions[self._table_index]
        return table.name, dict(zip(table.columns, self._buffered_rows.popleft(), strict=True))

    def _has_buffered_row(self) -> bool:
        """Return whether a data row is buffered. First consume the empty rows that mark the start of each table."""
        while self._buffered_rows and not self._buffered_rows[0]:
            self._buffered_rows.popleft()
            self._table_index += 1
        return bool(self._buffered_rows)

    async def close(self) -> None:
        """Discard the unread rows. See `Snapshot.close`."""
        self._buffered_rows.clear()
        await self._row_stream.close()


class Snapshot(BlockingIterator):
    """The rows of some tables at one point of the change feed, created by `Database.snapshot`.

    Iteration yields pairs of a table's name and a row as a dict, one table after the other. The rows arrive in
    batches, so the tables can be of any size. As a context manager, the snapshot is closed at the end of the block.

    Attributes:
        cursor: Pass this text to `changes` to get exactly the changes that the snapshot does not contain.
        tables: The definition of each table by name, as a dict with `name`, `columns`, `types`, `primary_key` and
            `sql`, which is the CREATE TABLE statement.
    """

    def __init__(self, inner: AsyncSnapshot, seconds: float) -> None:
        self._inner = inner
        self._timeout_seconds = seconds + limits.SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS
        self.cursor: str = inner.cursor
        self.tables: dict[str, ValuesByColumnName] = inner.tables

    def __repr__(self) -> str:
        return repr(self._inner)

    def __next__(self) -> tuple[str, Row]:
        if (row := self._inner._take()) is None:
            run_read_only_coroutine(self._inner._fill(), self._timeout_seconds)
            if (row := self._inner._take()) is None:
                raise StopIteration
        return row

    def close(self) -> None:
        """Discard the unread rows, and free them on the server."""
        run_read_only_coroutine(self._inner.close(), self._timeout_seconds)


async def take_snapshot(
    executor: QueryExecutor, names: Sequence[str], seconds: float | None
) -> AsyncSnapshot:
    """Open a snapshot of the named tables, or of all tables of the feed. Retry if their schema changes meanwhile."""
    state = await read_feed_state(executor, seconds)
    for _ in range(_MAX_SNAPSHOT_ATTEMPTS):
        if state is None:
            raise feed_not_enabled_error(executor)
        tables = _find_feed_tables_by_name(state.settings, names)
        select = Statement(_START_FEED_SNAPSHOT_SQL, is_own=True, tables=tuple(one.name for one in tables))
        try:
            stream = await open_row_stream(executor, select, seconds)
        except StatementError:
            state = await read_feed_state(executor, seconds)
            if state is not None and _find_feed_tables_by_name(state.settings, names) == tables:
                raise
            continue
        first = await anext(stream)
        state = _parse_feed_state_row(executor, first[0])
        if _find_feed_tables_by_name(state.settings, names) == tables:
            return AsyncSnapshot(stream, tables, state.end_of_feed_cursor, first[1:])
        await stream.close()
    raise Unreachable(
        f"database {executor.router.name!r}",
        "the schema of the tables kept changing while the snapshot started",
        "Try again when the migration has finished.",
    )


def _find_feed_tables_by_name(settings: FeedSettings, names: Sequence[str]) -> list[FeedTable]:
    tables = {casefold_table_name(one.name): one for one in settings.tables}
    for name in names:
        if casefold_table_name(name) not in tables:
            raise ParameterError(
                f"the table {name!r} is not in the change feed", "Call `enable_changes()` for it first."
            )
    return [tables[key] for key in dict.fromkeys(map(casefold_table_name, names)) or tables]
