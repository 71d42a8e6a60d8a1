"""Counts the reads that a client runs on a replica's file."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from math import frexp
from typing import Final

from msgspec.msgpack import encode

from raylite.protocol.query import Rows, Statement
from raylite.protocol.read_counts import (
    FIRST_LATENCY_BUCKET_LOG2_SECONDS,
    KEY_FOR_STATEMENTS_OVER_LIMIT,
    MAX_STATEMENTS_PER_REPORT,
    InProcessReadCounts,
)
from raylite.protocol.status import StatementTotals

_FIRST_LATENCY_BUCKET_BOUND_MS: Final = 1000 * 2.0**FIRST_LATENCY_BUCKET_LOG2_SECONDS


class ReadQueryCounter:
    """Accumulates statistics of read queries in bounded memory until `take_unreported_read_counts` collects them.

    It is thread-safe.
    """

    def __init__(self) -> None:
        self._statistics = InProcessReadCounts()
        self._lock = threading.RLock()  # a signal handler may read too

    def count_query(self, statements: Sequence[Statement], results: Sequence[Rows]) -> None:
        """Add one successful query to the statistics. This runs for every in-process read, so it avoids clock calls."""
        with self._lock:
            counts = self._statistics
            query_ms = 0.0
            index = 0
            for result in results:
                sql = statements[index].sql
                index += index + 1 < len(statements)  # a script is one statement with many results
                meta = result.meta
                tally = counts.totals_by_sql.get(sql) or _add_statement_statistics_entry(counts, sql)
                ms = meta.duration_ms
                query_ms += ms
                tally.runs += 1
                tally.ms += ms
                tally.rows_read += meta.rows_read or 0
                tally.returned += len(result.rows)
                counts.response_bytes += len(encode(result.rows))
                if ms > tally.slowest_ms:  # noqa: PLR1730 - faster than a call of `max`
                    tally.slowest_ms = ms
            counts.queries += 1
            if query_ms >= _FIRST_LATENCY_BUCKET_BOUND_MS:
                exponent = frexp(query_ms / 1000)[1]
                counts.slow_queries_by_bucket[exponent] = counts.slow_queries_by_bucket.get(exponent, 0) + 1

    def take_unreported_read_counts(self) -> InProcessReadCounts:
        """Return the accumulated statistics of read queries, and reset them to zero."""
        with self._lock:
            counts = self._statistics
            self._statistics = InProcessReadCounts()
        return counts


def _add_statement_statistics_entry(counts: InProcessReadCounts, sql: str) -> StatementTotals:
    key = sql if len(counts.totals_by_sql) < MAX_STATEMENTS_PER_REPORT else KEY_FOR_STATEMENTS_OVER_LIMIT
    return counts.totals_by_sql.setdefault(key, StatementTotals())
