"""Statistics of in-process reads, which a client collects and reports to the replica whose file it read."""

from __future__ import annotations

from typing import Final

import msgspec

from raylite.protocol.status import StatementTotals

MIN_REPORT_INTERVAL_SECONDS: Final = 0.25
"""Minimum time between a client's reports to a replica about the reads that it ran directly on the replica's file.

It is short compared with the refresh interval of `raylite top`.
"""
MAX_STATEMENTS_PER_REPORT: Final = 256
"""Maximum number of distinct statements in a client's report of read statistics. Others count only in the totals."""
KEY_FOR_STATEMENTS_OVER_LIMIT: Final = ""
"""The key under which a report counts the statements that exceed `MAX_STATEMENTS_PER_REPORT`."""
FIRST_LATENCY_BUCKET_LOG2_SECONDS: Final = -12
"""The first bucket of the latency histogram ends at 2 to this power, in seconds."""


class InProcessReadCounts(msgspec.Struct):
    """Statistics of the reads that a client has run directly on a replica's file since it last reported them.

    Attributes:
        queries: The number of queries. A batch is one query.
        totals_by_sql: The statistics of each SQL text.
        slow_queries_by_bucket: A latency histogram. The key n counts the queries that took from 2**(n-1)
            to 2**n seconds. Those faster than 2**`FIRST_LATENCY_BUCKET_LOG2_SECONDS` seconds are left out.
        response_bytes: The size of the returned rows in MessagePack.
    """

    queries: int = 0
    totals_by_sql: dict[str, StatementTotals] = {}
    slow_queries_by_bucket: dict[int, int] = {}
    response_bytes: int = 0
