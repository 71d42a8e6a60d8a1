"""Reads the change feed's table page by page, checks cursors against it, and decodes the changes."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Final, Literal, NamedTuple, cast

import msgspec

from raylite.client.execution.executors import QueryExecutor
from raylite.client.execution.session_order import SessionExecutor
from raylite.policies.session import FIRST_PRIMARY
from raylite.protocol import limits
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import ChangeCursorError, Corrupt, ParameterError, StatementError
from raylite.protocol.features.feed import (
    ALL_CHANGES_CONSUMED,
    CHANGES_TABLE,
    FEED_TABLE_PREFIX,
    ChangeFeedEntry,
    FeedCursor,
    FeedTable,
    RecordingGapEntry,
    RowChangeEntry,
    SchemaChangeEntry,
    TableHeaderEntry,
)
from raylite.protocol.json_encoding import make_json_encodable
from raylite.protocol.query import Answer, Mode, Statement, Value
from raylite.router.query.watch import wait_for_commit
from raylite.runtime.platform.machine import boottime

ValuesByColumnName = dict[str, Value | list[str]]
ChangeOperation = Literal["insert", "update", "delete", "schema", "gap"]

_FEED_POSITION_RANGE_QUERY: Final = Statement(
    f"SELECT (SELECT min(position) FROM {CHANGES_TABLE}), (SELECT max(position) FROM {CHANGES_TABLE})",
    is_own=True,
)
_SELECT_FEED_PAGE_SQL: Final = f"""
    WITH start(position) AS (SELECT coalesce(?1, (
        SELECT max(position) FROM {CHANGES_TABLE} WHERE position < coalesce((
            SELECT min(position) FROM {CHANGES_TABLE}
            WHERE txn != (SELECT txn FROM {CHANGES_TABLE} ORDER BY position LIMIT 1)
        ), 1e19)
    )))
    SELECT position, txn, time_us, continues, iif(position = (SELECT * FROM start) AND ?2, x'', body), txn IS NOT (
        SELECT txn FROM {CHANGES_TABLE} WHERE position > page.position ORDER BY position LIMIT 1
    )
    FROM {CHANGES_TABLE} AS page
    WHERE position BETWEEN (SELECT * FROM start) AND (SELECT * FROM start) + {limits.CHANGE_FEED_BYTES_PER_READ}
    ORDER BY position LIMIT {limits.CHANGE_FEED_ROWS_PER_READ}
"""
"""Selects one page of the change feed's rows, starting at a given position.

If the second parameter is true, the first row's body is left out.

Without a position, the page starts at the last row of the oldest transaction, because its first rows are trimmed.
"""
_FEED_ENTRIES_DECODER: Final = msgspec.msgpack.Decoder(list[ChangeFeedEntry])
_CURSOR_TOO_OLD_REASON: Final = "is too old: the changes after it were trimmed"
_CURSOR_NOT_IN_HISTORY_REASON: Final = (
    "is not in the database's history, which was replaced by a restore or an import"
)
FEED_PAGE_QUERY_SQL: Final = (_FEED_POSITION_RANGE_QUERY.sql, _SELECT_FEED_PAGE_SQL)
"""The statements that read one page. They limit their own result."""


@make_json_encodable
class Change(msgspec.Struct, frozen=True):
    """One change of a table, from `Database.changes`.

    Attributes:
        table: The table's name. For a rename, it is the new name.
        op: `"insert"`, `"update"` or `"delete"` for a row. `"schema"` if the table was created, dropped or renamed, or
            if its list of columns changed. `"gap"` if the table was disabled and then enabled again, so that changes
            are missing before this point.
        old: The whole row before the change, or None for an insert. For `"schema"`, the table's `name`, `columns`,
            `types`, `primary_key` and `sql` before the change, or None for a new table.
        new: The same after the change, or None for a delete or a dropped table.
        cursor: Pass this text as `after` to continue with the next change.
        ends_transaction: Whether this is the last change of its transaction.
        time_us: When the primary recorded the change, as Unix time in microseconds.
        sql: For `"schema"`, the statement that caused the change. Otherwise `""`.
    """

    table: str
    op: ChangeOperation
    old: ValuesByColumnName | None
    new: ValuesByColumnName | None
    cursor: str
    ends_transaction: bool = False
    time_us: int = 0
    sql: str = ""


class _FeedRow(NamedTuple):
    position: int
    transaction_id: bytes
    time_us: int
    continues_in_next_row: int
    encoded_changes: bytes | None
    ends_transaction: int


class FeedReader:
    """Reads the change feed for one consumer. A failed or cancelled call loses no change, and can be repeated.

    Args:
        executor: Reads at the primary, or in a session.
        after: The cursor to start from, or None for the oldest change.
        follow: Whether to wait for new changes, or to end with the newest change at the time of the first read.
        seconds: The time limit for each read, or None for the default.

    Attributes:
        served_by: The actor that served the last page.
    """

    def __init__(
        self, executor: QueryExecutor, after: str | None, *, follow: bool, seconds: float | None
    ) -> None:
        self._query_executor = executor
        self._follows = follow
        self._timeout_seconds = seconds
        self._history_id = empty_log_bookmark(executor.database_id).history
        self._cursor = None if after is None else FeedCursor.parse(after)
        if self._cursor is not None and self._cursor.database_id_hash != self._history_id:
            raise ChangeCursorError(str(after), f"belongs to another database than {executor.router.name!r}")
        self._partial_changes: list[bytes] = []
        self._end_position = math.inf
        self._is_at_end = False
        self._commit_bookmark = self.served_by = ""

    async def read(self, wait_seconds: float) -> list[Change]:
        """Return the next changes of the feed.

        At the end of the feed, a reader that was created with `follow` waits up to `wait_seconds` for a new
        change. Return an empty list if there is none.
        """
        until = boottime() + wait_seconds
        while not self._is_at_end or (self._follows and await self._wait_for_next_commit(until)):
            if changes := await self.read_page():
                return changes
            if self._is_at_end and self._commit_bookmark and boottime() >= until:
                break
        return []

    async def read_page(self) -> list[Change]:
        """Return the changes in the next page of the feed, without waiting for new commits.

        The list can be empty even if more pages follow.
        """
        cursor = self._cursor
        start = (
            (cursor.position, cursor.changes_consumed_in_record == ALL_CHANGES_CONSUMED)
            if cursor
            else (None, True)
        )
        page = Statement(_SELECT_FEED_PAGE_SQL, start, is_own=True)
        while True:
            answer = await self._query_feed_or_raise(_FEED_POSITION_RANGE_QUERY, page)
            oldest, newest = cast("tuple[int, int]", answer.results[0].rows[0])
            rows = [*map(_FeedRow._make, answer.results[1].rows)]
            if cursor is None or not (reason := _invalid_cursor_reason(cursor, rows, oldest)):
                break
            if answer.primary or not isinstance(self._query_executor, SessionExecutor):
                raise ChangeCursorError(str(cursor), reason)
            # The replica may not have reached the cursor yet.
            self._query_executor.require_bookmark(FIRST_PRIMARY)
        if not self._follows:
            self._end_position = min(self._end_position, newest)
        changes = self._decode_page([row for row in rows if row.position <= self._end_position])
        self._is_at_end = rows[-1].position >= min(newest, self._end_position)
        self.served_by = answer.served_by
        return changes

    async def _query_feed_or_raise(self, *statements: Statement) -> Answer:
        answer = await query_change_feed_tables(self._query_executor, statements, self._timeout_seconds)
        if answer is not None:
            return answer
        if self._cursor is None:
            raise feed_not_enabled_error(self._query_executor)
        advice = "Enable the change feed again, take a new snapshot, and continue from its cursor."
        raise ChangeCursorError(str(self._cursor), _CURSOR_NOT_IN_HISTORY_REASON, advice)

    async def _wait_for_next_commit(self, until: float) -> bool:
        """Wait for a commit that may have added changes to the feed since the last read.

        Return whether there was one before the deadline `until`, which is a `boottime()` value.
        """
        executor = self._query_executor
        session = executor if isinstance(executor, SessionExecutor) else None
        bookmark = await wait_for_commit(
            executor.router, executor.database_id, self._commit_bookmark, max(0.0, until - boottime()),
            primary=session is None or session.state.always_primary, retry_seconds=self._timeout_seconds,
        )  # fmt: skip
        if bookmark <= self._commit_bookmark:
            return False
        if session is not None:
            session.require_bookmark(bookmark)
        self._commit_bookmark = bookmark
        self._is_at_end = False
        return True

    def _decode_page(self, rows: Sequence[_FeedRow]) -> list[Change]:
        """Decode the changes that follow the reader's cursor in one page of rows, and advance the cursor.

        The page starts at the row that the cursor points to.
        """
        changes: list[Change] = []
        parts = [*self._partial_changes]
        for row in rows:
            if row.encoded_changes:
                parts.append(row.encoded_changes)
            if parts and not row.continues_in_next_row:
                skipped = self._cursor.changes_consumed_in_record if self._cursor and row is rows[0] else 0
                changes += self._decode_changes(b"".join(parts), row)[skipped:]
                parts = []
        self._cursor = FeedCursor(
            self._history_id, rows[-1].position, ALL_CHANGES_CONSUMED, rows[-1].transaction_id
        )
        self._partial_changes = parts
        return changes

    def _decode_changes(self, record: bytes, row: _FeedRow) -> list[Change]:
        try:
            found = [*_changes_from_feed_entries(_FEED_ENTRIES_DECODER.decode(record))]
        except ValueError as error:
            where = f"position {row.position} of database {self._query_executor.router.name!r}"
            raise Corrupt("the change feed", where, str(error)) from error
        changes = []
        for count, (table, op, old, new, sql) in enumerate(found, 1):
            is_last = count == len(found)
            cursor = FeedCursor(
                self._history_id, row.position, ALL_CHANGES_CONSUMED if is_last else count, row.transaction_id
            )
            ends = is_last and bool(row.ends_transaction)
            changes.append(Change(table, op, old, new, str(cursor), ends, row.time_us, sql))
        return changes


async def query_change_feed_tables(
    executor: QueryExecutor, statements: Sequence[Statement], seconds: float | None
) -> Answer | None:
    """Run queries on the change feed's tables in one snapshot. Return None if the database has no feed."""
    try:
        return (await executor.run_query(Mode.BATCH, tuple(statements), seconds)).answer
    except StatementError as error:
        if error.message.startswith(f"no such table: {FEED_TABLE_PREFIX}"):
            return None
        raise


def feed_not_enabled_error(executor: QueryExecutor) -> ParameterError:
    """Return the error for a database whose feed was never enabled."""
    return ParameterError(
        f"database {executor.router.name!r} has no change feed",
        f"Call `enable_changes(TABLE)`, or run `raylite tail {executor.router.name} --table TABLE --enable`. "
        "For a remote system, add `--url`.",
    )


def table_definition_as_dict(table: FeedTable | None) -> ValuesByColumnName | None:
    """Convert the definition of a table in the change feed to a dict. Return None if there is no definition."""
    return None if table is None else msgspec.structs.asdict(table)


def _invalid_cursor_reason(cursor: FeedCursor, rows: Sequence[_FeedRow], oldest: int) -> str:
    """Return the reason why a change feed cursor is invalid, or "" if it is valid.

    `rows` are the feed's rows from the cursor's position on, and `oldest` is the oldest position that is kept.
    """
    if cursor.position < oldest:
        return _CURSOR_TOO_OLD_REASON
    if not rows or (rows[0].position, rows[0].transaction_id) != (cursor.position, cursor.transaction_id):
        return _CURSOR_NOT_IN_HISTORY_REASON
    return _CURSOR_TOO_OLD_REASON if rows[0].encoded_changes is None else ""


def _changes_from_feed_entries(
    entries: Sequence[ChangeFeedEntry],
) -> Iterator[tuple[str, ChangeOperation, ValuesByColumnName | None, ValuesByColumnName | None, str]]:
    table = ""
    columns = list[str]()
    for entry in entries:
        match entry:
            case RowChangeEntry(old, new):
                op: ChangeOperation = "insert" if old is None else "delete" if new is None else "update"
                before: ValuesByColumnName | None = (
                    None if old is None else dict(zip(columns, old, strict=True))
                )
                after: ValuesByColumnName | None = (
                    None if new is None else dict(zip(columns, new, strict=True))
                )
                yield table, op, before, after, ""
            case TableHeaderEntry():
                table = entry.table
                columns = entry.columns
            case SchemaChangeEntry():
                current = entry.new or entry.old
                yield (
                    current.name if current else "",
                    "schema",
                    table_definition_as_dict(entry.old),
                    table_definition_as_dict(entry.new),
                    entry.sql,
                )
            case RecordingGapEntry():
                yield entry.table, "gap", None, None, ""
