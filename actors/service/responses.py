"""Turns the result of a query into its response, and records query statistics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from heapq import nlargest
from itertools import chain, cycle
from math import frexp, inf
from typing import Final

from raylite.actors.platform import tracing
from raylite.actors.platform.machine import boottime
from raylite.actors.ports.client import QueryOutcome
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Error, Invalid, PartlyApplied
from raylite.policies.lru import SqlCache
from raylite.policies.query import Answer, Failure, Query, to_failure
from raylite.policies.read_counts import FASTEST_EXPONENT, OTHER_STATEMENTS, ReadCounts
from raylite.policies.sql.fingerprints import without_literals
from raylite.policies.status import StatementTotals, Work

_EXPONENTS: Final = range(FASTEST_EXPONENT, 7)
"""The histogram's bucket bounds in seconds are 2 to these powers, from 0.24 ms to 64 s."""
GUEST_TALLIED_TEXTS: Final = 64
"""The number of SQL statements whose statistics a hosted database keeps. It is small, as a host has up to 2,000."""


class Responder:
    """Builds the responses of a primary or replica, and keeps statistics of them.

    Attributes:
        work: The totals of all queries.
        tallies: Statistics of the most time-consuming statements, keyed by their SQL without literals.
    """

    def __init__(self, actor: str, region: str, *, primary: bool) -> None:
        self._actor, self._region, self._primary = actor, region, primary
        self.work = Work()
        self._durations: Counter[int] = Counter()
        self.tallies: dict[str, StatementTotals] = {}
        self._tally_by_sql: SqlCache[StatementTotals] = SqlCache(limits.SQL_CACHE_ENTRIES)
        self._tallied_texts = limits.STATS_STATEMENTS
        self._host: Responder | None = None

    def join_host(self, host: Responder) -> None:
        """Count all further queries in the host's totals too, and keep statistics of fewer statements."""
        self._host, self._tallied_texts = host, GUEST_TALLIED_TEXTS
        self._tally_by_sql = SqlCache(GUEST_TALLIED_TEXTS)

    def answer(
        self, query: Query, execution: QueryOutcome, mark: Bookmark, began: float, ran: float | None = None
    ) -> Answer | Failure:
        """Record an executed query and return its response.

        `began` is the `boottime` at which the query arrived. `ran` is that at which it finished, by default now.
        """
        if query.trace:
            sql_ms = sum(one.meta.duration_ms for one in execution.results)
            tracing.record_server_spans(query, self._actor, began, boottime() if ran is None else ran, sql_ms)
        work, host = self.work, self._host
        texts = chain(query.statements, cycle(query.statements[-1:]))  # A script has many results.
        for statement, result in zip(texts, execution.results, strict=False):
            meta, tally = result.meta, self._tally_by_sql.get(statement.sql) or self._tally(statement.sql)
            read, written = meta.rows_read or 0, meta.rows_written or 0
            work.rows_read += read
            work.rows_written += written
            if host is not None:
                host.work.rows_read += read
                host.work.rows_written += written
            tally.runs += 1
            tally.ms += meta.duration_ms
            tally.slowest_ms = max(tally.slowest_ms, meta.duration_ms)
            tally.rows_read += read
            tally.rows_written += written
            tally.returned += len(result.rows)
        if execution.error is not None:
            return self.fail(execution.error, str(mark))
        now = boottime()
        seconds = max(now - began, 1e-6)
        quorum_seconds = now - ran if execution.wrote and ran is not None else None
        self._count_success(seconds, quorum_seconds)
        if host is not None:
            host._count_success(seconds, quorum_seconds)
        return Answer(
            execution.results,
            str(mark),
            self._actor,
            self._region,
            self._primary,
            execution.wrote,
            execution.cursor,
        )

    def count_reads(self, counts: ReadCounts) -> None:
        """Record reads that a client ran in its own process. Their latency is the time that SQLite took."""
        self.work.queries += counts.queries
        self._durations.update(counts.slow)
        self._durations[FASTEST_EXPONENT] += counts.queries - sum(counts.slow.values())
        for sql, reads in counts.statements.items():
            self.work.rows_read += reads.rows_read
            self.work.seconds += reads.ms / 1000
            if sql != OTHER_STATEMENTS:
                tally = self._tally_by_sql.get(sql) or self._tally(sql)
                tally.runs += reads.runs
                tally.ms += reads.ms
                tally.slowest_ms = max(tally.slowest_ms, reads.slowest_ms)
                tally.rows_read += reads.rows_read
                tally.returned += reads.returned

    def count_later_batches(self, sql: str, returned: int, rows_read: int, duration_ms: float) -> None:
        """Add the work that a cursor's statement did beyond its first response."""
        tally = self._tally_by_sql.get(sql) or self._tally(sql)
        tally.ms += duration_ms
        tally.slowest_ms = max(tally.slowest_ms, duration_ms)
        tally.returned += returned
        tally.rows_read += rows_read
        self.work.rows_read += rows_read
        if self._host is not None:
            self._host.work.rows_read += rows_read

    def _count_success(self, seconds: float, quorum_seconds: float | None) -> None:
        work = self.work
        if quorum_seconds is not None:
            work.writes += 1
            work.quorum_seconds += quorum_seconds
        self._durations[frexp(seconds)[1]] += 1
        work.queries += 1
        work.seconds += seconds

    def _tally(self, sql: str) -> StatementTotals:
        """Find or create the statistics of a SQL statement that is not cached."""
        text = without_literals(sql.strip()[: limits.STATS_SQL_CHARACTERS])
        if text not in self.tallies and len(self.tallies) >= self._tallied_texts:
            longest = nlargest(self._tallied_texts // 2, self.tallies.items(), lambda one: one[1].ms)
            self.tallies = dict(longest)
            self._tally_by_sql.clear()
        tally = self.tallies.setdefault(text, StatementTotals())
        if self._host is None or len(sql) <= limits.STATS_SQL_CHARACTERS:
            self._tally_by_sql.put(sql, tally)
        return tally

    def fail(self, error: Error, mark: str = "") -> Failure:
        """Record a failed or rejected query and return its response."""
        self._count_failure(error)
        if self._host is not None:
            self._host._count_failure(error)
        return to_failure(error, mark)

    def _count_failure(self, error: Error) -> None:
        if isinstance(error, Invalid | PartlyApplied):
            self.work.queries += 1
            self.work.errors += 1
        else:
            self.work.refused += 1

    def metrics(self) -> Iterator[tuple[str, float, str]]:
        """Yield each metric's name, value and histogram bucket bound, which is empty for other metrics."""
        for name in ("queries", "errors", "refused", "rows_read", "rows_written", "writes", "quorum_seconds"):
            yield f"raylite_{name}_total", getattr(self.work, name), ""
        yield "raylite_query_seconds_sum", self.work.seconds, ""
        yield "raylite_query_seconds_count", self._durations.total(), ""
        for bound in _EXPONENTS:
            shorter = sum(count for exponent, count in self._durations.items() if exponent <= bound)
            yield "raylite_query_seconds_bucket", shorter, f"{2.0**bound:g}"
        yield "raylite_query_seconds_bucket", self._durations.total(), f"{inf:+}".replace("inf", "Inf")
