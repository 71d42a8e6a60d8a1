"""Statistics of the queries that this process has served, for Cloudflare's `wrangler d1 info` and `insights`.

They are kept by database, hour and SQL in a table of limited size, which drops the least recently run
statement.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec

from raylite.policies import limits
from raylite.policies.query import Rows, Statement

SECONDS_PER_HOUR: Final = 3600


class QueryTotals(msgspec.Struct, frozen=True):
    """Statistics summed over the executions of a statement.

    `writing_execution_count` counts those that changed the database.
    """

    execution_count: int = 0
    writing_execution_count: int = 0
    duration_ms: float = 0.0
    rows_read: int = 0
    rows_written: int = 0
    rows_returned: int = 0

    def __add__(self, other: QueryTotals) -> QueryTotals:
        pairs = zip(msgspec.structs.astuple(self), msgspec.structs.astuple(other), strict=True)
        return QueryTotals(*[mine + theirs for mine, theirs in pairs])


QueryStatsKey = tuple[str, int, str]
"""The key of the query statistics: a database id, the start of an hour as Unix time, and the SQL."""


class QueryStats:
    """A gateway's query statistics, summed by database, hour and SQL text.

    When it is full, the least recently updated entry is dropped. `now` returns the Unix time in seconds.
    """

    def __init__(self, now: Callable[[], float] = time.time) -> None:
        self._get_unix_time_seconds = now
        self._totals_by_database_hour_sql: OrderedDict[QueryStatsKey, QueryTotals] = OrderedDict()

    def record_executed_statements(
        self, database_id: str, statements: Iterable[Statement], results: Sequence[Rows]
    ) -> None:
        """Add the durations and row counts of statements that have just run to the current hour's totals."""
        hour = int(self._get_unix_time_seconds()) // SECONDS_PER_HOUR * SECONDS_PER_HOUR
        for statement, rows in zip(statements, results, strict=True):
            key = (database_id, hour, statement.sql[: limits.MAX_CACHED_SQL_CHARACTERS])
            self._totals_by_database_hour_sql[key] = self._totals_by_database_hour_sql.pop(
                key, QueryTotals()
            ) + _totals_of_one_execution(rows)
            if len(self._totals_by_database_hour_sql) > limits.MAX_GATEWAY_STATS_ENTRIES:
                self._totals_by_database_hour_sql.popitem(last=False)

    def totals_by_sql(
        self, database_id: str, start_time: float, end_time: float
    ) -> dict[tuple[str, str], QueryTotals]:
        """Return the totals by database id and SQL, over every hour that overlaps the time range.

        An empty `database_id` selects all databases.
        """
        totals: dict[tuple[str, str], QueryTotals] = {}
        for (database, _, sql), one in self._totals_in_time_range(database_id, start_time, end_time):
            totals[database, sql] = totals.get((database, sql), QueryTotals()) + one
        return totals

    def totals_by_hour(self, database_id: str, start_time: float, end_time: float) -> dict[int, QueryTotals]:
        """Return the totals of each hour that overlaps the time range.

        An empty `database_id` selects all databases.
        """
        totals: dict[int, QueryTotals] = {}
        for (_, hour, _), one in self._totals_in_time_range(database_id, start_time, end_time):
            totals[hour] = totals.get(hour, QueryTotals()) + one
        return totals

    def _totals_in_time_range(
        self, database_id: str, start_time: float, end_time: float
    ) -> Iterable[tuple[QueryStatsKey, QueryTotals]]:
        for key, one in self._totals_by_database_hour_sql.items():
            if database_id in ("", key[0]) and start_time - SECONDS_PER_HOUR < key[1] <= end_time:
                yield key, one


def _totals_of_one_execution(rows: Rows) -> QueryTotals:
    meta = rows.meta
    wrote = meta.changed_db or bool(meta.rows_written)
    return QueryTotals(
        1, int(wrote), meta.duration_ms, meta.rows_read or 0, meta.rows_written or 0, len(rows.rows)
    )
