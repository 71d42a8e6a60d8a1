"""The usage of a database as `Database.usage` returns it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final

import msgspec

from raylite.protocol import limits
from raylite.protocol.features.usage import HOUR_SECONDS, Comparison, Junction, UsageQuery, UsageReader

_COUNTS: Final = ("read_queries", "write_queries", "rows_read", "rows_written", "response_bytes", "ms")


class UsageCounts(msgspec.Struct, frozen=True):
    """What a database used in some period.

    Attributes:
        read_queries: The number of successful statements that changed nothing.
        write_queries: The number of successful statements that changed the database.
        rows_read: The sum of the statements' `Meta.rows_read`.
        rows_written: The sum of the statements' `Meta.rows_written`.
        response_bytes: The size of the returned rows in MessagePack, whatever protocol the client used.
        query_seconds: The time from the requests' arrival to their responses.
    """

    read_queries: int = 0
    write_queries: int = 0
    rows_read: int = 0
    rows_written: int = 0
    response_bytes: int = 0
    query_seconds: float = 0.0


class UsageHour(msgspec.Struct, frozen=True):
    """What a database's primary or replica in one region used in one hour.

    Attributes:
        hour: The start of the hour, in UTC.
        region: The region that served the queries.
        role: `primary` or `replica`.
        counts: The totals, as a `UsageCounts` object.
        size_bytes: The database's largest size in the hour. It is 0 for a replica.
    """

    hour: datetime
    region: str
    role: str
    counts: UsageCounts
    size_bytes: int


class StatementUsage(msgspec.Struct, frozen=True):
    """What all executions of one statement used.

    Attributes:
        sql: The statement, with `?` for each literal. For a database in a jurisdiction, it can be
            [a label](../reference/usage.md#sql-text-in-a-jurisdiction) instead.
        runs: The number of executions.
        ms: Their total time in SQLite.
        slowest_ms: The time of the slowest execution.
        rows_read: The number of rows read.
        rows_written: The number of rows written.
        returned: The number of rows returned.
    """

    sql: str
    runs: int
    ms: float
    slowest_ms: float
    rows_read: int
    rows_written: int
    returned: int


class Usage(msgspec.Struct, frozen=True):
    """The usage of one database, returned by `Database.usage`.

    Attributes:
        database: The database's name.
        total: The totals of the period, as a `UsageCounts` object.
        size_bytes: The database's latest size, whatever the period is. It is 0 until the database is first opened.
        hours: A `UsageHour` for each hour, region and role with activity, oldest first.
        statements: The costliest statements as `StatementUsage` objects, by descending total time.
    """

    database: str
    total: UsageCounts
    size_bytes: int
    hours: tuple[UsageHour, ...]
    statements: tuple[StatementUsage, ...]


async def fetch_usage(
    read: UsageReader, names_by_id: Mapping[str, str], since_us: int | None, until_us: int | None
) -> list[Usage]:
    """Return the usage of databases in each hour that overlaps a period. The period excludes `until_us`."""
    start = [] if since_us is None else [Comparison("hour", "gt", since_us / 1e6 - HOUR_SECONDS)]
    end = [] if until_us is None else [Comparison("hour", "lt", until_us / 1e6)]
    ids, period = tuple(names_by_id), Junction((*start, *end))
    by_time, most = (("ms", True),), limits.MAX_STATEMENTS_IN_STATS
    hour_rows, size_rows, *statement_rows = await read(
        [
            UsageQuery("hours", ids, period, ("database_id", "hour", "region", "role", "max_size", *_COUNTS)),
            UsageQuery("sizes", ids, Junction(), ("database_id", "latest_size")),
            *(
                UsageQuery("statements", (one,), period, StatementUsage.__struct_fields__, by_time, most)
                for one in ids
            ),
        ]
    )
    hours, sizes = defaultdict[str, list[UsageHour]](list), {row[0]: row[1] for row in size_rows}
    for database_id, hour, region, role, size, *counts in hour_rows:
        counts[-1] /= 1000
        hours[database_id].append(
            UsageHour(datetime.fromtimestamp(hour, UTC), region, role, UsageCounts(*counts), size)
        )
    return [
        Usage(
            name,
            _total(hours[one]),
            sizes.get(one, 0),
            tuple(hours[one]),
            tuple(StatementUsage(*row) for row in rows),
        )
        for (one, name), rows in zip(names_by_id.items(), statement_rows, strict=True)
    ]


def _total(hours: list[UsageHour]) -> UsageCounts:
    return UsageCounts(
        *(sum(getattr(one.counts, name) for one in hours) for name in UsageCounts.__struct_fields__)
    )
