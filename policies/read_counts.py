"""Statistics of in-process reads, which a client collects and reports to the replica whose file it read."""

from __future__ import annotations

from typing import Final

import msgspec

from raylite.policies.status import StatementTotals

REPORT_SECONDS: Final = 0.25
"""Minimum time between two reports of one client. It is short compared with the interval of `raylite top`."""
MAX_STATEMENTS_PER_REPORT: Final = 256
"""Maximum number of distinct statements in one report. Further statements count only in the totals."""
OVERFLOW_STATEMENTS_KEY: Final = ""
"""The key under which a report counts the statements that exceed `MAX_STATEMENTS_PER_REPORT`."""
FIRST_BUCKET_EXPONENT: Final = -12
"""The first bucket of the latency histogram ends at 2 to this power, in seconds."""


class ReadCounts(msgspec.Struct):
    """The in-process reads since the last report.

    Attributes:
        queries: The number of queries. A batch is one query.
        statements: The statistics of each SQL text.
        slow: The number of queries beyond the histogram's first bucket, by the binary exponent of their duration.
    """

    queries: int = 0
    statements: dict[str, StatementTotals] = {}
    slow: dict[int, int] = {}
