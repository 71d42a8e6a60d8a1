"""Cloudflare's names for the dimensions and measures of usage, and the meaning of its filters."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from raylite.client.moments import parse_period_us
from raylite.gateway.http.reading import normalize_database_name_or_id
from raylite.protocol.features.usage import (
    DAY_SECONDS,
    HOUR_SECONDS,
    QUANTILES,
    Comparison,
    Dataset,
    Junction,
)
from raylite.protocol.names import format_database_uuid

_SECONDS_BY_TIME_COLUMN: Final = {"hour": HOUR_SECONDS, "six_hours": 6 * HOUR_SECONDS, "day": DAY_SECONDS}
_FINER_THAN_STORED: Final = ("datetime", "datetimeMinute", "datetimeFiveMinutes", "datetimeFifteenMinutes")
_TIME_AND_DATABASE: Final = {
    "databaseId": "database_id",
    "date": "day",
    "datetimeSixHours": "six_hours",
    **dict.fromkeys(("datetimeHour", *_FINER_THAN_STORED), "hour"),
}
_SERVED: Final = {**_TIME_AND_DATABASE, "databaseRole": "role", "servedByRegion": "upper_region"}
_SAMPLING: Final = {"sampleInterval": "sample_interval"}
_ROWS: Final = {"rowsRead": "rows_read", "rowsWritten": "rows_written"}
_BATCH: Final = {"queryBatchResponseBytes": "response_bytes", "queryBatchTimeMs": "ms"}
_OF_REQUESTS: Final = {"readQueries": "read_queries", "writeQueries": "write_queries", **_ROWS, **_BATCH}
_OF_STATEMENTS: Final = {"queryDurationMs": "ms", "rowsReturned": "returned", **_ROWS}


@dataclass(frozen=True)
class AnalyticsDataset:
    """One of Cloudflare's datasets.

    Attributes:
        source: The stored dataset.
        count: The measure behind the field `count`.
        groups: The column of `UsageQuery` for each field of `dimensions`, `sum` and the other groups.
    """

    source: Dataset
    count: str
    groups: Mapping[str, Mapping[str, str]]

    @property
    def sort_columns(self) -> dict[str, str]:
        """The column for each name that `orderBy` accepts, without its direction."""
        return {"count": self.count} | {
            name if group == "dimensions" else f"{group}_{name}": column
            for group, fields in self.groups.items()
            for name, column in fields.items()
        }

    def parse_filter(self, given: Mapping[str, Any]) -> Junction:
        """Convert a validated `filter` argument. A null value filters nothing."""
        parts: list[Comparison | Junction] = []
        for key, value in given.items():
            name, _, operator = key.partition("_")
            if value is None:
                continue
            if key in ("AND", "OR"):
                parts.append(Junction(tuple(map(self.parse_filter, value)), "OR" if key == "OR" else "AND"))
                continue
            column = self.groups["dimensions"][name]
            operator = "geq" if operator == "gt" and name in _FINER_THAN_STORED else operator or "eq"
            values = [
                _parse_value(column, operator, one) for one in (value if isinstance(value, list) else [value])
            ]
            parts.append(Comparison(column, operator, values if isinstance(value, list) else values[0]))
        return Junction(tuple(parts))


DATASETS: Final = {
    "d1AnalyticsAdaptiveGroups": AnalyticsDataset(
        "hours",
        "requests",
        {
            "dimensions": _SERVED,
            "sum": _OF_REQUESTS,
            "avg": {name: f"{column}_per_request" for name, column in _OF_REQUESTS.items()} | _SAMPLING,
            "quantiles": {
                name + label: f"{column}_{label}" for name, column in _BATCH.items() for label in QUANTILES
            },
        },
    ),
    "d1QueriesAdaptiveGroups": AnalyticsDataset(
        "statements",
        "runs",
        {
            "dimensions": {**_SERVED, "query": "sql", "error": "error"},
            "sum": _OF_STATEMENTS,
            "avg": {name: f"{column}_per_run" for name, column in _OF_STATEMENTS.items()} | _SAMPLING,
            "quantiles": {f"queryDurationMs{label}": f"ms_{label}" for label in QUANTILES},
            "max": {"queryDurationMs": "slowest_ms"},
        },
    ),
    "d1StorageAdaptiveGroups": AnalyticsDataset(
        "storage", "count", {"dimensions": _TIME_AND_DATABASE, "max": {"databaseSizeBytes": "max_size"}}
    ),
}


def _parse_value(column: str, operator: str, text: str) -> str | float:
    """Convert a filter's value. A time stands for the hour or day that contains it."""
    if unit := _SECONDS_BY_TIME_COLUMN.get(column):
        seconds = (parse_period_us(text, None)[0] or 0) / 1e6
        return seconds if operator == "lt" else int(seconds // unit * unit)
    if column == "database_id":
        return normalize_database_name_or_id(text)
    return text.upper() if column == "upper_region" else text


def format_value(column: str, value: Any) -> Any:
    """Return a column's value as Cloudflare shows it."""
    if column in _SECONDS_BY_TIME_COLUMN:
        return datetime.fromtimestamp(value, UTC).strftime(
            "%Y-%m-%d" if column == "day" else "%Y-%m-%dT%H:%M:%SZ"
        )
    return format_database_uuid(value) if column == "database_id" else value
