"""The usage that actors report, and queries of the stored usage (docs/internals/usage.md)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any, Final, Literal, get_args

import msgspec

from raylite.protocol.errors import ParameterError
from raylite.protocol.json_encoding import make_json_encodable
from raylite.protocol.status import StatementTotals

HOUR_SECONDS: Final = 3600
DAY_SECONDS: Final = 86_400
BUCKETS_PER_DOUBLING: Final = 4
"""Histogram bucket n holds the values nearest to 2 ** (n / 4), so a quantile is accurate to about 9 %."""
QUANTILES: Final = {"P25": 0.25, "P50": 0.5, "P75": 0.75, "P90": 0.9, "P95": 0.95, "P99": 0.99, "P999": 0.999}

UsageOrder = Literal[
    "query_seconds",
    "requests",
    "mean_ms",
    "p95_ms",
    "read_queries",
    "write_queries",
    "rows_read",
    "rows_written",
    "response_bytes",
]
"""The fields of `Usage` and `UsageCounts` by which the registry can rank databases."""
USAGE_ORDERS: Final[tuple[str, ...]] = (*get_args(UsageOrder), "size_bytes", "name")
"""The values of `sort_by` in `raylite.usage`."""
COUNT_MEASURES: Final = ("read_queries", "write_queries", "rows_read", "rows_written", "response_bytes", "ms")
"""The stored measures behind the fields of `UsageCounts`."""
LATENCY_MEASURES: Final = ("requests", "ms_per_request", "ms_P95")
"""The stored measures behind the last fields of `Usage`."""

_LABEL_PREFIX: Final = "(statement "


def statement_label(sql: str) -> str:
    """Return what stands for a statement of a database in a jurisdiction, in reports and in the catalogue.

    A label is not valid SQL, so no statement can pass for one.
    """
    return f"{_LABEL_PREFIX}{sha256(sql.encode()).hexdigest()[:16]})"


def is_statement_label(text: str) -> bool:
    """Return whether a stored statement is a `statement_label`."""
    return text.startswith(_LABEL_PREFIX)


class StatementSample(StatementTotals):
    """A statement's totals, and the number of its executions in each bucket of duration."""

    ms_histogram: dict[int, int] = {}  # noqa: RUF012 - msgspec copies the default


class UsageSample(msgspec.Struct):
    """What one primary or replica used within one hour, since its previous sample.

    Attributes:
        hour: The start of the hour, as Unix time.
        requests: The number of responses. One request can have several queries.
        ms: The time from the requests' arrival to their responses.
        ms_histogram, response_bytes_histogram: The number of requests in each bucket.
        first_size, max_size, last_size: A primary's size in bytes, or 0 for a replica.
        resized_us: When the size last changed, as Unix time in microseconds, or 0 if it did not change.
        statements: The costliest statements, by their SQL without literals, or by its `statement_label`.
        error_histogram: The number of requests that ran and failed, by the name of the error's class.
    """

    database_id: str
    hour: int
    region: str
    role: str
    first_size: int = 0
    max_size: int = 0
    last_size: int = 0
    resized_us: int = 0
    requests: int = 0
    read_queries: int = 0
    write_queries: int = 0
    rows_read: int = 0
    rows_written: int = 0
    response_bytes: int = 0
    ms: float = 0.0
    ms_histogram: dict[int, int] = {}
    response_bytes_histogram: dict[int, int] = {}
    statements: dict[str, StatementSample] = {}
    error_histogram: dict[str, int] = {}


class ReportId(msgspec.Struct, frozen=True):
    """The random id of a process, and the number of one of its reports."""

    source: str = ""
    number: int = 0


class UsageReport(msgspec.Struct, frozen=True):
    """Samples that are stored together, exactly once."""

    id: ReportId
    samples: list[UsageSample]


class Comparison(msgspec.Struct, frozen=True):
    """A filter on one dimension. The value of `in` and `notin` is a list."""

    dimension: str
    operator: str
    value: Any


class Junction(msgspec.Struct, frozen=True):
    """A filter that needs all of its parts, or any of them."""

    parts: tuple[Comparison | Junction, ...] = ()
    operator: Literal["AND", "OR"] = "AND"

    def mentions(self, dimension: str) -> bool:
        """Return whether any part of the filter compares a dimension."""
        return any(
            part.mentions(dimension) if isinstance(part, Junction) else part.dimension == dimension
            for part in self.parts
        )

    def required(self, dimension: str) -> list[Comparison]:
        """Return the comparisons of a dimension that every selected row satisfies."""
        found: list[Comparison] = []
        for part in self.parts if self.operator == "AND" else ():
            if isinstance(part, Junction):
                found += part.required(dimension)
            elif part.dimension == dimension:
                found.append(part)
        return found


def hours_overlapping(since: str, until: str) -> Junction:
    """Return the filter for the hours that overlap a period. Each end is in ISO 8601 format, or "" if it is open.

    Raises:
        ParameterError: A time is invalid.
    """
    start = [Comparison("hour", "gt", _unix_time(since) - HOUR_SECONDS)] if since else []
    end = [Comparison("hour", "lt", _unix_time(until))] if until else []
    return Junction((*start, *end))


def _unix_time(text: str) -> float:
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        advice = "Give a time in ISO 8601 format, such as 2026-01-31T12:00:00Z."
        raise ParameterError(f"{text!r:.80} is not a valid time", advice) from None
    return (time if time.tzinfo else time.replace(tzinfo=UTC)).timestamp()


Dataset = Literal["hours", "statements", "statements_and_errors", "storage", "sizes"]


class UsageQuery(msgspec.Struct, frozen=True):
    """An aggregation of stored usage. `registry/usage/queries.py` defines the dimensions and measures.

    Attributes:
        database_ids: The databases to read, or None for all, including deleted ones.
        columns: The result's dimensions, by which it is grouped, and its measures.
        order_by: Some of `columns`, each with whether it descends.
    """

    dataset: Dataset
    database_ids: tuple[str, ...] | None
    where: Junction
    columns: tuple[str, ...]
    order_by: tuple[tuple[str, bool], ...] = ()
    limit: int = -1


UsageRows = Sequence[tuple[Any, ...]]
UsageReader = Callable[[Sequence[UsageQuery]], Awaitable[list[UsageRows]]]
"""Returns the rows of each query."""


@make_json_encodable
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


def counts_from_measures(values: Sequence[Any]) -> UsageCounts:
    """Convert the values of `COUNT_MEASURES`."""
    reads, writes, rows_read, rows_written, response_bytes, ms = values
    return UsageCounts(reads, writes, rows_read, rows_written, response_bytes, ms / 1000)


@make_json_encodable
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


@make_json_encodable
class StatementUsage(msgspec.Struct, frozen=True):
    """What all executions of one statement used.

    Attributes:
        sql: The statement, with `?` for each literal. For a database in a jurisdiction, it can be
            [a label](../guides/usage.md#sql-text-in-a-jurisdiction) instead.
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


@make_json_encodable
class Usage(msgspec.Struct, frozen=True):
    """The usage of one database, returned by `Database.usage`.

    Attributes:
        database: The database's name.
        total: The totals of the period, as a `UsageCounts` object.
        size_bytes: The database's latest size, whatever the period is. It is 0 until the database is first opened.
        hours: A `UsageHour` for each hour, region and role with activity, oldest first.
        statements: The costliest statements as `StatementUsage` objects, by descending total time.
        requests: The number of requests. A batch is one request with several queries.
        mean_ms: The mean time from a request's arrival to its response, or 0 without requests.
        p95_ms: The time within which 95 % of the requests got their response. It is accurate to about 9 %.
    """

    database: str
    total: UsageCounts
    size_bytes: int
    hours: tuple[UsageHour, ...]
    statements: tuple[StatementUsage, ...]
    requests: int = 0
    mean_ms: float = 0.0
    p95_ms: float = 0.0
