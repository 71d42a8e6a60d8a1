"""Lists and ranks databases by their sizes and usage, from the catalogue alone."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.actors.registry.usage.queries import build_statement
from raylite.protocol.catalogue import DatabaseState
from raylite.protocol.features.usage import (
    COUNT_MEASURES,
    LATENCY_MEASURES,
    Usage,
    UsageQuery,
    UsageRows,
    counts_from_measures,
    hours_overlapping,
)
from raylite.protocol.operations import DatabaseSize, ListSizes, SizePage
from raylite.protocol.patterns import glob_sql_condition
from raylite.protocol.query import Statement, Value

_ORDER_EXPRESSIONS: Final = {
    "name": "name",
    "size_bytes": "size",
    "max_bytes": "max_bytes",
    "used": "1.0 * size / max_bytes",
}
_RENAMED_MEASURES: Final = {"query_seconds": "ms", "mean_ms": "ms_per_request", "p95_ms": "ms_P95"}
_MEASURES: Final = (*COUNT_MEASURES, *LATENCY_MEASURES)
_MAX_IDS_TO_SEEK: Final = 1000
"""For more databases, a scan of the period is faster than a seek for each database and hour."""


async def list_sizes(catalogue: Catalogue, listing: ListSizes, current_hour: int) -> SizePage:
    """Return one page. Any order but by name reads all matching entries.

    Only the measure of the order is computed for all matches, because a percentile costs much more than a sum.
    """
    period = hours_overlapping(listing.since, listing.until)
    condition, globs = glob_sql_condition(listing.pattern)
    total = await catalogue.count_databases(listing.pattern)

    def select_usage(ids: Sequence[str], count: int, *measures: str) -> Statement:
        selected = tuple(ids) if count <= _MAX_IDS_TO_SEEK else None
        return build_statement(
            UsageQuery("hours", selected, period, ("database_id", *measures)), current_hour
        )

    async def read(sql: str, params: tuple[Value, ...]) -> UsageRows:
        return await catalogue.run_statements(Statement(sql, params), expect_read=True)

    ranked = _RENAMED_MEASURES.get(listing.order, listing.order)
    ranking = Statement("SELECT id, NULL AS value FROM databases")
    if ranked in _MEASURES:
        matches = await read(f"SELECT id FROM databases WHERE {condition} LIMIT {_MAX_IDS_TO_SEEK}", globs)
        used = select_usage([row[0] for row in matches], total, ranked)
        # SQLite cannot estimate the result's size, and would scan it for each database in a LEFT JOIN.
        ranking = Statement(
            f"SELECT id, max(value) FROM ({ranking.sql} UNION ALL SELECT * FROM ({used.sql})) GROUP BY id",
            used.params,
        )
    order = f"{_ORDER_EXPRESSIONS.get(listing.order, 'value')} {'DESC' if listing.descending else 'ASC'} NULLS LAST"
    rows = await read(
        f"WITH ranking (id, value) AS ({ranking.sql})"
        " SELECT id, value, name, region, state, size, limits ->> '$.values.max_bytes' AS max_bytes"
        " FROM ranking JOIN databases USING (id) LEFT JOIN usage_sizes USING (id)"
        f" WHERE {condition} ORDER BY {order}, name LIMIT ? OFFSET ?",
        (*ranking.params, *globs, listing.limit, listing.offset),
    )

    others = [one for one in _MEASURES if one != ranked]
    measured: dict[str, dict[str, Any]] = {}
    if listing.with_usage and rows:
        rest = select_usage([row[0] for row in rows], len(rows), *others)
        measured = {
            row[0]: dict(zip(others, row[1:], strict=True)) for row in await read(rest.sql, rest.params)
        }
    found: list[DatabaseSize] = []
    for database_id, value, name, region, state, size, max_bytes in rows:
        measures = {ranked: value or 0, **measured.get(database_id, {})}
        usage = _usage(name, size or 0, measures) if listing.with_usage else None
        found.append(DatabaseSize(name, region, not DatabaseState(state).is_awake, size, max_bytes, usage))
    return SizePage(tuple(found), total)


def _usage(name: str, size_bytes: int, measures: Mapping[str, Any]) -> Usage:
    *counts, requests, mean_ms, p95_ms = (measures.get(one, 0) for one in _MEASURES)
    return Usage(
        name, counts_from_measures(counts), size_bytes, (), (), requests, float(mean_ms), float(p95_ms)
    )
