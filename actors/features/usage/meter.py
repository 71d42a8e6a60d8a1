"""Counts the usage of one primary or replica in memory."""

from __future__ import annotations

from collections.abc import Sequence
from heapq import nlargest
from math import inf, log2

import msgspec

from raylite.actors.features.usage.outbox import UsageOutbox
from raylite.protocol import limits
from raylite.protocol.features.usage import BUCKETS_PER_DOUBLING, HOUR_SECONDS, StatementSample, UsageSample
from raylite.protocol.query import Rows, Statement
from raylite.protocol.read_counts import KEY_FOR_STATEMENTS_OVER_LIMIT, InProcessReadCounts
from raylite.protocol.sql.abbreviation import text_for_statistics
from raylite.protocol.status import StatementTotals
from raylite.runtime.platform.machine import boottime, wall_seconds, wall_us

_encode = msgspec.msgpack.Encoder().encode


class UsageMeter:
    """Implements `UsageRecorder`. An idle meter has no sample and no timer. Call it on the event loop."""

    __slots__ = (
        "_database_id",
        "_outbox",
        "_region",
        "_role",
        "_sample",
        "_sample_ends_at",
        "_size",
        "_totals_by_sql",
    )

    def __init__(self, outbox: UsageOutbox, database_id: str, region: str, role: str) -> None:
        self._outbox = outbox
        self._database_id = database_id
        self._region = region
        self._role = role
        self._size = 0
        self._sample_ends_at = -inf
        self._sample: UsageSample | None = None
        self._totals_by_sql: dict[str | int, StatementSample] = {}

    def record_request(self, statements: Sequence[Statement], results: Sequence[Rows], ms: float) -> None:
        """Count a request that has run, and each of its statements that succeeded."""
        sample = self._current_sample()
        size = 0
        index = 0
        for result in results:
            sql = statements[index].sql
            meta = result.meta
            index += index + 1 < len(statements)  # a script is one statement with many results
            totals = self._totals_by_sql.get(sql) or self._find_totals(sample, sql)
            read = meta.rows_read or 0
            written = meta.rows_written or 0
            if written or meta.changed_db:
                sample.write_queries += 1
                sample.rows_written += written
                totals.rows_written += written
            else:
                sample.read_queries += 1
            sample.rows_read += read
            totals.rows_read += read
            totals.runs += 1
            duration_ms = meta.duration_ms
            totals.ms += duration_ms
            if duration_ms > totals.slowest_ms:  # noqa: PLR1730 - saves a call
                totals.slowest_ms = duration_ms
            bucket = round(BUCKETS_PER_DOUBLING * log2(duration_ms or 0.001))
            totals.ms_histogram[bucket] = totals.ms_histogram.get(bucket, 0) + 1
            totals.returned += len(result.rows)
            size += len(_encode(result.rows))
        _add_requests(sample, 1, ms, size)

    def record_error(self, name: str) -> None:
        """Count a failed request by its error's class. The message could contain the database's data."""
        counts = self._current_sample().error_histogram
        counts[name] = counts.get(name, 0) + 1

    def record_client_side_reads(self, counts: InProcessReadCounts) -> None:
        """Count reads that a client ran in its own process. Each enters the histograms with the report's averages."""
        sample = self._current_sample()
        ms = 0.0
        for sql, reads in counts.totals_by_sql.items():
            sample.read_queries += reads.runs
            sample.rows_read += reads.rows_read
            ms += reads.ms
            if sql != KEY_FOR_STATEMENTS_OVER_LIMIT:
                self._add_reads(sample, sql, reads)
        if counts.queries:
            _add_requests(sample, counts.queries, ms, counts.response_bytes)

    def record_later_batches(self, sql: str, reads: StatementTotals, size_bytes: int) -> None:
        """Count what a cursor's statement used after its first batch of rows."""
        sample = self._current_sample()
        sample.rows_read += reads.rows_read
        sample.ms += reads.ms
        sample.response_bytes += size_bytes
        self._add_reads(sample, sql, reads)

    def record_import(self, statements: int, rows_read: int, rows_written: int, ms: float) -> None:
        """Count an imported file as one request, and its statements as write queries."""
        sample = self._current_sample()
        sample.write_queries += max(1, statements)
        sample.rows_read += rows_read
        sample.rows_written += rows_written
        _add_requests(sample, 1, ms, 0)

    def record_size(self, size_bytes: int) -> None:
        """Record a primary's size, if it is known and has changed."""
        if size_bytes not in (0, self._size):
            sample = self._current_sample()
            sample.first_size = sample.first_size or size_bytes
            sample.max_size = max(sample.max_size, size_bytes)
            self._size = sample.last_size = size_bytes
            sample.resized_us = wall_us()

    def _current_sample(self) -> UsageSample:
        if self._sample is None or boottime() >= self._sample_ends_at:
            hours, seconds = divmod(wall_seconds(), HOUR_SECONDS)
            self._sample_ends_at = boottime() + HOUR_SECONDS - seconds
            self._totals_by_sql = {}
            self._sample = UsageSample(
                self._database_id, int(hours) * HOUR_SECONDS, self._region, self._role, self._size, self._size
            )
            self._outbox.add(self._sample, self._end_sample)
        return self._sample

    def _end_sample(self) -> None:
        self._sample = None
        self._totals_by_sql = {}

    def _add_reads(self, sample: UsageSample, sql: str, reads: StatementTotals) -> None:
        totals = self._totals_by_sql.get(sql) or self._find_totals(sample, sql)
        totals.runs += reads.runs
        totals.ms += reads.ms
        totals.slowest_ms = max(totals.slowest_ms, reads.slowest_ms)
        totals.rows_read += reads.rows_read
        totals.returned += reads.returned
        if reads.runs:
            bucket = round(BUCKETS_PER_DOUBLING * log2(reads.ms / reads.runs or 0.001))
            totals.ms_histogram[bucket] = totals.ms_histogram.get(bucket, 0) + reads.runs

    def _find_totals(self, sample: UsageSample, sql: str) -> StatementSample:
        """Return a statement's totals after a cache miss. Forget the cheaper half of too many statements."""
        key = sql if len(sql) <= limits.MAX_SQL_CHARACTERS_IN_STATS else hash(sql)
        most = limits.USAGE_STATEMENTS_PER_HOUR
        if (totals := self._totals_by_sql.get(key)) is not None:
            return totals
        text = text_for_statistics(sql)
        if text not in sample.statements and len(sample.statements) >= 2 * most:
            sample.statements = dict(nlargest(most, sample.statements.items(), lambda one: one[1].ms))
            self._totals_by_sql.clear()
        elif len(self._totals_by_sql) >= 4 * most:
            self._totals_by_sql.clear()
        totals = self._totals_by_sql[key] = sample.statements.setdefault(text, StatementSample())
        return totals


def _add_requests(sample: UsageSample, count: int, ms: float, size_bytes: int) -> None:
    sample.requests += count
    sample.ms += ms
    sample.response_bytes += size_bytes
    bucket = round(BUCKETS_PER_DOUBLING * log2(ms / count or 0.001))
    sample.ms_histogram[bucket] = sample.ms_histogram.get(bucket, 0) + count
    bucket = round(BUCKETS_PER_DOUBLING * log2(size_bytes / count or 1))
    sample.response_bytes_histogram[bucket] = sample.response_bytes_histogram.get(bucket, 0) + count
