"""Translates a `UsageQuery` to SQL. Every name is looked up in a table here, and every value is a parameter."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raylite.actors.registry.usage.store import SUMMED_COLUMNS, oldest_kept_hour, to_json
from raylite.protocol.features.usage import (
    BUCKETS_PER_DOUBLING,
    DAY_SECONDS,
    HOUR_SECONDS,
    QUANTILES,
    Comparison,
    Dataset,
    Junction,
    UsageQuery,
)
from raylite.protocol.query import Statement, Value

_DIMENSIONS: Final = {
    **{name: name for name in ("database_id", "hour", "region", "role", "sql", "error")},
    "upper_region": "upper(region)",
    "six_hours": f"hour - hour % {6 * HOUR_SECONDS}",
    "day": f"hour - hour % {DAY_SECONDS}",
}
_MEASURES: Final = {
    **{name: f"sum({name})" for name in (*SUMMED_COLUMNS, "runs", "returned")},
    **{name: f"max({name})" for name in ("max_size", "slowest_ms")},
    **{f"{name}_per_request": f"total({name}) / max(1, sum(requests))" for name in SUMMED_COLUMNS},
    **{
        f"{name}_per_run": f"total({name}) / max(1, sum(runs))"
        for name in ("ms", "rows_read", "rows_written", "returned")
    },
    "latest_size": "max((SELECT size FROM usage_sizes WHERE usage_sizes.id = database_id))",
    "count": "count(*)",
    "sample_interval": "1.0",  # every request is counted
}
_QUANTILE_MEASURES: Final = {
    f"{name}_{label}": name for name in ("ms", "response_bytes") for label in QUANTILES
}
_OPERATORS: Final = {
    "eq": "= {}",
    "neq": "!= {}",
    "lt": "< {}",
    "leq": "<= {}",
    "gt": "> {}",
    "geq": ">= {}",
    "like": "LIKE {}",
    "notlike": "NOT LIKE {}",
    "in": "IN (SELECT value FROM json_each({}))",
    "notin": "NOT IN (SELECT value FROM json_each({}))",
}

# An idle hour has no row. Its size is the one with which the next active hour began, or else the latest size.
_STORAGE: Final = f"""
points AS (
  SELECT id, hour, max(max_size) AS max_size, max(first_size) AS first_size FROM usage_hours
  WHERE {{hours}} AND {{ids}} AND max_size GROUP BY id, hour
  UNION ALL
  SELECT id, coalesce(deleted_us / {HOUR_SECONDS}000000 * {HOUR_SECONDS}, {{now}}) + {HOUR_SECONDS}, NULL, size
  FROM usage_sizes LEFT JOIN deleted USING (id) WHERE {{ids}} AND (deleted_us OR id IN (SELECT id FROM databases))
),
filled (id, hour, max_size, first_size, previous) AS (
  SELECT id, hour, max_size, first_size,
    coalesce(lag(hour) OVER (PARTITION BY id ORDER BY hour), max(first_hour, {{first}}) - {HOUR_SECONDS})
  FROM points LEFT JOIN usage_sizes USING (id)
  UNION ALL
  SELECT id, hour - {HOUR_SECONDS}, first_size, first_size, previous FROM filled WHERE hour - {HOUR_SECONDS} > previous
),
stored AS (SELECT id, hour, max_size FROM filled WHERE max_size)"""
# A row that release 0.3.0 stored has no histogram, and counts with its average.
_STATEMENTS: Final = f"""SELECT hour, id, region, role, sql, '' AS error, runs, ms, slowest_ms, rows_read, rows_written,
  returned, iif(ms_histogram != json_object(), ms_histogram,
    json_object(format('%d', round({BUCKETS_PER_DOUBLING} * log2(max(ms / runs, 0.001)))), runs)) AS ms_histogram
  FROM usage_statements WHERE {{hours}} AND {{ids}}"""
_ERRORS: Final = """SELECT hour, h.id, region, role, '', key, value, 0.0, 0.0, 0, 0, 0, NULL
  FROM (SELECT * FROM usage_hours WHERE {hours} AND {ids}) AS h, json_each(error_histogram)"""
_DATASETS: Final = {
    "hours": "stored AS (SELECT * FROM usage_hours WHERE {hours} AND {ids})",
    "statements": f"stored AS ({_STATEMENTS})",
    "statements_and_errors": f"stored AS ({_STATEMENTS} UNION ALL {_ERRORS})",
    "storage": _STORAGE,
    "sizes": "stored AS (SELECT * FROM usage_sizes WHERE {ids})",
}


def build_statement(query: UsageQuery, current_hour: int) -> Statement:
    """Return the SELECT for a query. An undeleted database includes the usage under its former ids."""
    params: list[Value] = []

    def bind(value: Value | list[Value]) -> str:
        params.append(to_json(value) if isinstance(value, list) else value)
        return f"?{len(params)}"

    bounds = [
        one.value
        for name in ("hour", "day")
        for one in query.where.required(name)
        if one.operator in ("eq", "gt", "geq")
    ]
    first = int(max([oldest_kept_hour(current_hour), *bounds])) // HOUR_SECONDS * HOUR_SECONDS
    hours = f"hour >= {first}"
    ids = "TRUE"
    if query.database_ids is not None:  # the keys begin with the hour, so SQLite seeks each hour separately
        hours = (
            f"hour IN (SELECT value FROM json_each({bind([*range(first, current_hour + 1, HOUR_SECONDS)])}))"
        )
        given = f"SELECT value FROM json_each({bind([*query.database_ids])})"
        ids = f"id IN ({given} UNION SELECT id FROM former WHERE became IN ({given}))"

    dimensions = ", ".join(_DIMENSIONS[name] for name in query.columns if name in _DIMENSIONS)
    expressions = _DIMENSIONS | _MEASURES
    aggregated = "".join(
        f", {expressions[name]} AS {name}" for name in query.columns if name not in _QUANTILE_MEASURES
    )
    histograms = sorted({_QUANTILE_MEASURES[name] for name in query.columns if name in _QUANTILE_MEASURES})
    joins = " ".join(_join_quantiles(query.dataset, name) for name in histograms)
    order = [
        f"{query.columns.index(name) + 1} {'DESC' if descends else 'ASC'}"
        for name, descends in query.order_by
    ]
    sql = f"""WITH RECURSIVE {_DATASETS[query.dataset].format(hours=hours, ids=ids, first=first, now=current_hour)},
      selected AS NOT MATERIALIZED (
        SELECT *, json_array({dimensions}) AS label FROM (
          SELECT stored.*, coalesce(nullif(became, ''), id) AS database_id FROM stored LEFT JOIN former USING (id)
        ) WHERE {_condition(query.where, bind)}
      )
      SELECT {", ".join(f"coalesce({name}, 0)" for name in query.columns)}
      FROM (SELECT label{aggregated} FROM selected GROUP BY label) {joins}
      ORDER BY {", ".join([*order, "label"])} LIMIT {bind(query.limit)}"""
    return Statement(sql, tuple(params))


def _condition(where: Comparison | Junction, bind: Callable[[Value], str]) -> str:
    if isinstance(where, Comparison):
        return f"{_DIMENSIONS[where.dimension]} {_OPERATORS[where.operator].format(bind(where.value))}"
    joiner = " OR " if where.operator == "OR" else " AND "
    return f"({joiner.join(_condition(part, bind) for part in where.parts) or 'TRUE'})"


def _join_quantiles(dataset: Dataset, name: str) -> str:
    quantiles = ", ".join(
        f"pow(2, min(bucket) FILTER (WHERE below >= {share} * total) / {BUCKETS_PER_DOUBLING}.0) AS {name}_{label}"
        for label, share in QUANTILES.items()
    )
    # Merging each series first replaces one huge sort with many small ones. A series has at most one row for each
    # hour, so its entries fit in one value. JSON allows their keys to repeat.
    series = "id, region, role" if dataset == "hours" else "id, region, role, sql, error"
    merged = f"""SELECT label, (
      SELECT json_group_object(key, n) FROM (SELECT key, sum(value) AS n FROM json_each(entries) GROUP BY key)
    ) AS histogram FROM (
      SELECT label, '{{' || group_concat(nullif(trim({name}_histogram, '{{}}'), '')) || '}}' AS entries
      FROM selected GROUP BY label, {series}
    )"""
    return f"""LEFT JOIN (SELECT label, {quantiles} FROM (
      SELECT label, key + 0 AS bucket, sum(sum(value)) OVER (PARTITION BY label ORDER BY key + 0) AS below,
        sum(sum(value)) OVER (PARTITION BY label) AS total
      FROM ({merged}), json_each(histogram) GROUP BY label, key
    ) GROUP BY label) USING (label)"""
