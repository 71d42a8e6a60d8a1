"""Builds the result of `Database.usage` from the registry's rows."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from datetime import UTC, datetime

from raylite.protocol import limits
from raylite.protocol.features.usage import (
    COUNT_MEASURES,
    HOUR_SECONDS,
    LATENCY_MEASURES,
    Comparison,
    Junction,
    StatementUsage,
    Usage,
    UsageCounts,
    UsageHour,
    UsageQuery,
    UsageReader,
    counts_from_measures,
)


async def fetch_usage(
    read: UsageReader, names_by_id: Mapping[str, str], since_us: int | None, until_us: int | None
) -> list[Usage]:
    """Return the usage of databases in each hour that overlaps a period. The period excludes `until_us`."""
    start = [] if since_us is None else [Comparison("hour", "gt", since_us / 1e6 - HOUR_SECONDS)]
    end = [] if until_us is None else [Comparison("hour", "lt", until_us / 1e6)]
    ids = tuple(names_by_id)
    period = Junction((*start, *end))
    by_time = (("ms", True),)
    most = limits.MAX_STATEMENTS_IN_STATS
    hour_rows, latency_rows, size_rows, *statement_rows = await read(
        [
            UsageQuery(
                "hours", ids, period, ("database_id", "hour", "region", "role", "max_size", *COUNT_MEASURES)
            ),
            UsageQuery("hours", ids, period, ("database_id", *LATENCY_MEASURES)),
            UsageQuery("sizes", ids, Junction(), ("database_id", "latest_size")),
            *(
                UsageQuery("statements", (one,), period, StatementUsage.__struct_fields__, by_time, most)
                for one in ids
            ),
        ]
    )
    hours = defaultdict[str, list[UsageHour]](list)
    sizes = {row[0]: row[1] for row in size_rows}
    latencies = {row[0]: row[1:] for row in latency_rows}
    for database_id, hour, region, role, size, *counts in hour_rows:
        hours[database_id].append(
            UsageHour(datetime.fromtimestamp(hour, UTC), region, role, counts_from_measures(counts), size)
        )
    return [
        Usage(
            name,
            _total(hours[one]),
            sizes.get(one, 0),
            tuple(hours[one]),
            tuple(StatementUsage(*row) for row in rows),
            *latencies.get(one, ()),
        )
        for (one, name), rows in zip(names_by_id.items(), statement_rows, strict=True)
    ]


def _total(hours: list[UsageHour]) -> UsageCounts:
    return UsageCounts(
        *(sum(getattr(one.counts, name) for one in hours) for name in UsageCounts.__struct_fields__)
    )
