"""Turns the result of a query into its response, and records query statistics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from math import frexp, inf
from typing import Final, Protocol

import msgspec

from raylite.actors.service.activity import ActivityLog
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Cancelled, Error, Invalid, LimitExceeded, PartlyApplied
from raylite.protocol.query import Answer, Failure, Query, Rows, Statement, error_to_failure
from raylite.protocol.read_counts import FIRST_LATENCY_BUCKET_LOG2_SECONDS, InProcessReadCounts
from raylite.protocol.status import ActorStatus, StatementTotals, Work
from raylite.runtime.platform import tracing
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.client import QueryOutcome

_LATENCY_BUCKETS_LOG2_SECONDS: Final = range(FIRST_LATENCY_BUCKET_LOG2_SECONDS, 7)
"""The histogram's bucket bounds in seconds are 2 to these powers, from 0.24 ms to 64 s."""


class UsageRecorder(Protocol):
    """Counts what one database uses. See `UsageMeter`."""

    def record_request(self, statements: Sequence[Statement], results: Sequence[Rows], ms: float) -> None:
        """Count a request that has run."""

    def record_error(self, name: str) -> None:
        """Count a request that has run and failed, by the name of its error's class."""

    def record_client_side_reads(self, counts: InProcessReadCounts) -> None:
        """Count reads that a client ran in its own process."""

    def record_later_batches(self, sql: str, reads: StatementTotals, size_bytes: int) -> None:
        """Count what a cursor's statement used after its first batch of rows."""


class QueryResponder:
    """Builds the responses of a primary or replica, and keeps statistics of them.

    Attributes:
        overall_query_statistics: The totals of all queries.
        usage_recorder: Also receives every query, if it is set.
        may_log_sql: Whether a slow query's log line may have its SQL. Ray copies the lines to its head node, which can
            be outside a database's jurisdiction.
    """

    def __init__(self, actor: str, region: str, *, primary: bool) -> None:
        self._actor_name = actor
        self._region = region
        self._is_primary = primary
        self.overall_query_statistics = Work()
        self._latency_histogram: Counter[int] = Counter()
        self.usage_recorder: UsageRecorder | None = None
        self._host_responder: QueryResponder | None = None
        self.may_log_sql = False
        self._activity_log = ActivityLog()

    def share_statistics_with_host_actor(self, host: QueryResponder) -> None:
        """Also count all further queries in the statistics of the host actor that runs this primary or replica."""
        self._host_responder = host
        self._activity_log = host._activity_log

    def summarize_recent_work(self, status: ActorStatus) -> str:
        """Describe the actor's work since the previous call, or return "" if there was none."""
        return self._activity_log.summarize(status, self._latency_histogram)

    def build_response(
        self, query: Query, execution: QueryOutcome, mark: Bookmark, began: float, ran: float | None = None
    ) -> Answer | Failure:
        """Add an executed query to the statistics, and return its response.

        `mark` is the log position to report to the client. `began` is the `boottime` at which the query
        arrived. `ran` is when its SQL finished, by default now.
        """
        if query.trace:
            sql_ms = sum(one.meta.duration_ms for one in execution.results)
            tracing.record_server_spans(
                query, self._actor_name, began, boottime() if ran is None else ran, sql_ms
            )
        work = self.overall_query_statistics
        host = self._host_responder
        for result in execution.results:
            read = result.meta.rows_read or 0
            written = result.meta.rows_written or 0
            work.rows_read += read
            work.rows_written += written
            if host is not None:
                host.overall_query_statistics.rows_read += read
                host.overall_query_statistics.rows_written += written
        now = boottime()
        seconds = max(now - began, 1e-6)
        if seconds >= limits.SLOW_QUERY_SECONDS:
            self._log_slow_query(query, execution, seconds)
        if self.usage_recorder is not None:
            self.usage_recorder.record_request(query.statements, execution.results, 1000 * seconds)
        if execution.error is not None:
            if self.usage_recorder is not None:
                self.usage_recorder.record_error(type(execution.error).__name__)
            failure = self.build_failure_response(execution.error, str(mark))
            return msgspec.structs.replace(failure, rolled_back_on_conflict=execution.rolled_back_on_conflict)
        quorum_seconds = now - ran if execution.wrote and ran is not None else None
        self._record_successful_query(seconds, quorum_seconds)
        if host is not None:
            host._record_successful_query(seconds, quorum_seconds)
        return Answer(
            execution.results,
            str(mark),
            self._actor_name,
            self._region,
            self._is_primary,
            execution.wrote,
            execution.cursor_id,
            has_deferred_violation=execution.has_deferred_violation,
        )

    def _log_slow_query(self, query: Query, execution: QueryOutcome, seconds: float) -> None:
        durations = [one.meta.duration_ms for one in execution.results]
        if execution.error is None:
            timing = f"{seconds:.1f} s, of which {sum(durations) / 1000:.1f} s in SQLite"
            index = max(range(len(durations)), key=durations.__getitem__, default=0)
        else:
            timing = f"{type(execution.error).__name__} after {seconds:.1f} s"
            index = len(durations)
        # In SQL that does not parse, any word could be a value.
        is_valid = execution.error is None or isinstance(execution.error, LimitExceeded | Cancelled)
        has_sql = self.may_log_sql and is_valid and index < len(query.statements)
        self._activity_log.record_slow_query(
            self._actor_name, timing, query.statements[index].sql if has_sql else ""
        )

    def record_client_side_reads(self, counts: InProcessReadCounts) -> None:
        """Record reads that a client ran in its own process. Their latency is the time that SQLite took."""
        self._count_client_side_reads(counts)
        if self._host_responder is not None:
            self._host_responder._count_client_side_reads(counts)
        if self.usage_recorder is not None:
            self.usage_recorder.record_client_side_reads(counts)
        for sql, reads in counts.totals_by_sql.items():
            if reads.slowest_ms >= 1000 * limits.SLOW_QUERY_SECONDS:
                timing = f"{reads.slowest_ms / 1000:.1f} s in a client's process"
                self._activity_log.record_slow_query(
                    self._actor_name, timing, sql if self.may_log_sql else ""
                )

    def _count_client_side_reads(self, counts: InProcessReadCounts) -> None:
        self.overall_query_statistics.queries += counts.queries
        self._latency_histogram.update(counts.slow_queries_by_bucket)
        self._latency_histogram[FIRST_LATENCY_BUCKET_LOG2_SECONDS] += counts.queries - sum(
            counts.slow_queries_by_bucket.values()
        )
        for reads in counts.totals_by_sql.values():
            self.overall_query_statistics.rows_read += reads.rows_read
            self.overall_query_statistics.seconds += reads.ms / 1000

    def record_rows_after_first_batch(
        self, sql: str, returned: int, rows_read: int, duration_ms: float, size_bytes: int
    ) -> None:
        """Add to a statement's statistics the rows and the time that its cursor used after the first batch of rows."""
        if self.usage_recorder is not None:
            reads = StatementTotals(0, duration_ms, duration_ms, rows_read, 0, returned)
            self.usage_recorder.record_later_batches(sql, reads, size_bytes)
        self.overall_query_statistics.rows_read += rows_read
        if self._host_responder is not None:
            self._host_responder.overall_query_statistics.rows_read += rows_read

    def _record_successful_query(self, seconds: float, quorum_seconds: float | None) -> None:
        work = self.overall_query_statistics
        if quorum_seconds is not None:
            work.writes += 1
            work.quorum_seconds += quorum_seconds
        self._latency_histogram[frexp(seconds)[1]] += 1
        work.queries += 1
        work.seconds += seconds

    def build_failure_response(self, error: Error, mark: str = "") -> Failure:
        """Add a failed or rejected query to the statistics, and return its error response."""
        self._record_failed_query(error)
        if self._host_responder is not None:
            self._host_responder._record_failed_query(error)
        return error_to_failure(error, mark)

    def _record_failed_query(self, error: Error) -> None:
        if isinstance(error, Invalid | PartlyApplied):
            self.overall_query_statistics.queries += 1
            self.overall_query_statistics.errors += 1
        else:
            self.overall_query_statistics.refused += 1

    def metrics(self) -> Iterator[tuple[str, float, str]]:
        """Yield each query metric as (name, value, upper bound). The bound is "" except for histogram buckets."""
        for name in ("queries", "errors", "refused", "rows_read", "rows_written", "writes", "quorum_seconds"):
            yield f"raylite_{name}_total", getattr(self.overall_query_statistics, name), ""
        yield "raylite_query_seconds_sum", self.overall_query_statistics.seconds, ""
        yield "raylite_query_seconds_count", self._latency_histogram.total(), ""
        for bound in _LATENCY_BUCKETS_LOG2_SECONDS:
            shorter = sum(count for exponent, count in self._latency_histogram.items() if exponent <= bound)
            yield "raylite_query_seconds_bucket", shorter, f"{2.0**bound:g}"
        yield (
            "raylite_query_seconds_bucket",
            self._latency_histogram.total(),
            f"{inf:+}".replace("inf", "Inf"),
        )
