"""Writes the catalogue's usage tables, and keeps them within their bounds."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import msgspec

from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.protocol import limits
from raylite.protocol.errors import ConstraintError
from raylite.protocol.features.usage import (
    DAY_SECONDS,
    UsageReport,
    UsageRows,
    UsageSample,
)
from raylite.protocol.query import Statement

SUMMED_COLUMNS: Final = (
    "requests",
    "read_queries",
    "write_queries",
    "rows_read",
    "rows_written",
    "response_bytes",
    "ms",
)
_HISTOGRAM_COLUMNS: Final = ("ms_histogram", "response_bytes_histogram", "error_histogram")
_NUMBER_COLUMNS: Final = ("first_size", "max_size", *SUMMED_COLUMNS)
_COLUMNS: Final = ", ".join(("id", "region", "role", *_NUMBER_COLUMNS, *_HISTOGRAM_COLUMNS))
_MERGE_HISTOGRAM: Final = """{0} = (SELECT json_group_object(key, total) FROM (SELECT key, sum(value) AS total FROM (
  SELECT key, value FROM json_each({0}) UNION ALL SELECT key, value FROM json_each(excluded.{0})
) GROUP BY key))"""
_MERGE: Final = "ON CONFLICT DO UPDATE SET " + ", ".join(
    (
        "first_size = iif(first_size, first_size, excluded.first_size), max_size = max(max_size, excluded.max_size)",
        *(f"{name} = {name} + excluded.{name}" for name in SUMMED_COLUMNS),
        *map(_MERGE_HISTOGRAM.format, _HISTOGRAM_COLUMNS),
    )
)
_NOT_ERASED: Final = "NOT IN (SELECT source FROM usage_sources)"
"""`erase_usage` enters a database's id among the sources, where it expires along with the hours that it guards."""
_ADD_HOUR: Final = (
    f"INSERT INTO usage_hours (hour, {_COLUMNS}) SELECT ?, ?{', ?' * _COLUMNS.count(',')}"
    f" WHERE ?2 {_NOT_ERASED} {_MERGE}"
)
_MERGE_INTO_DAY: Final = (
    f"INSERT INTO usage_hours (hour, {_COLUMNS}) SELECT ?1 - ?1 % {DAY_SECONDS}, {_COLUMNS} FROM usage_hours"
    f" WHERE hour = ?1 {_MERGE}"
)
_CLAIM_REPORT: Final = """INSERT INTO usage_sources VALUES (?1, ?2, ?3)
  ON CONFLICT DO UPDATE SET number = iif(?2 > number, ?2, NULL), hour = ?3"""
"""Violates NOT NULL, and so rolls back the transaction, if the report has been stored before."""
MERGE_STATEMENT: Final = f"""ON CONFLICT DO UPDATE SET runs = runs + excluded.runs, ms = ms + excluded.ms,
  slowest_ms = max(slowest_ms, excluded.slowest_ms), rows_read = rows_read + excluded.rows_read,
  rows_written = rows_written + excluded.rows_written, returned = returned + excluded.returned,
  {_MERGE_HISTOGRAM.format("ms_histogram")}"""
_ADD_STATEMENTS: Final = f"""INSERT INTO usage_statements
  SELECT ?, ?, ?, ?, key, value ->> 'runs', value ->> 'ms', value ->> 'slowest_ms', value ->> 'rows_read',
    value ->> 'rows_written', value ->> 'returned', value -> 'ms_histogram'
  FROM json_each(?) WHERE ?2 {_NOT_ERASED} {MERGE_STATEMENT}"""
_OF_SAMPLE: Final = "FROM usage_statements WHERE hour = ?1 AND id = ?2 AND region = ?3 AND role = ?4"
_TRIM_STATEMENTS: Final = (
    f"DELETE {_OF_SAMPLE} AND sql IN (SELECT sql {_OF_SAMPLE} ORDER BY ms DESC LIMIT -1 OFFSET ?5)"
)
_SET_SIZE: Final = f"""INSERT INTO usage_sizes SELECT ?1, ?2, ?3, ?4 WHERE ?1 {_NOT_ERASED}
  ON CONFLICT DO UPDATE SET size = ?3, resized_us = ?4 WHERE ?4 >= resized_us"""
_OF_IDS: Final = "id IN (SELECT value FROM json_each(?1))"
_HOURS_OF_IDS: Final = f"""SELECT hour FROM (WITH RECURSIVE hours (hour) AS (
    SELECT min(hour) FROM {{0}} UNION ALL
    SELECT (SELECT min(hour) FROM {{0}} WHERE hour > hours.hour) FROM hours WHERE hour NOTNULL
  ) SELECT hour FROM hours WHERE EXISTS (SELECT 1 FROM {{0}} WHERE hour = hours.hour AND {_OF_IDS}))"""
"""The keys begin with the hour, so this seeks each hour instead of scanning the table."""
_ERASED_HOURS_PER_TRANSACTION: Final = 24


async def store_report(catalogue: Catalogue, report: UsageReport, hour: int, now_us: int) -> None:
    """Add a report to the tables, unless it is there already. Samples from a fast clock count as current."""
    claim = Statement(_CLAIM_REPORT, (report.id.source, report.id.number, hour))
    with suppress(ConstraintError):
        await catalogue.run_statements(
            claim, *(one for sample in report.samples for one in _statements_for(sample, hour, now_us))
        )


def _statements_for(sample: UsageSample, hour: int, now_us: int) -> Iterator[Statement]:
    key = (min(sample.hour, hour), sample.database_id, sample.region, sample.role)
    numbers = (getattr(sample, name) for name in _NUMBER_COLUMNS)
    yield Statement(
        _ADD_HOUR, (*key, *numbers, *(to_json(getattr(sample, name)) for name in _HISTOGRAM_COLUMNS))
    )
    if sample.statements:
        yield Statement(_ADD_STATEMENTS, (*key, to_json(sample.statements)))
        yield Statement(_TRIM_STATEMENTS, (*key, limits.USAGE_STATEMENTS_PER_HOUR))
    if sample.resized_us:
        yield Statement(
            _SET_SIZE, (sample.database_id, key[0], sample.last_size, min(sample.resized_us, now_us))
        )


def to_json(value: object) -> str:
    """Encode a parameter for SQLite's JSON functions."""
    return msgspec.json.encode(value).decode()


def oldest_kept_hour(hour: int) -> int:
    """Return the first hour that is kept during `hour`. Days expire whole."""
    return hour - hour % DAY_SECONDS - limits.USAGE_DAYS * DAY_SECONDS


async def prune(catalogue: Catalogue, current_hour: int) -> None:
    """Delete expired usage. In a full table, merge the oldest hours into days, or delete the cheapest statements.

    Each transaction covers one hour, so that other changes of the catalogue do not wait long.
    """
    run = catalogue.run_statement
    oldest = oldest_kept_hour(current_hour)
    hours: UsageRows = await run(
        "SELECT DISTINCT hour FROM usage_hours WHERE hour < ? ORDER BY hour", current_hour
    )
    for (hour,) in hours:
        delete = Statement("DELETE FROM usage_hours WHERE hour = ?", (hour,))
        if hour < oldest:
            await catalogue.run_statements(delete)
        elif not (await run("SELECT count(*) > ? FROM usage_hours", limits.USAGE_HOUR_ROWS))[0][0]:
            break
        elif hour % DAY_SECONDS:
            await catalogue.run_statements(Statement(_MERGE_INTO_DAY, (hour,)), delete)

    first_excess = "SELECT ms FROM usage_statements WHERE hour >= ? ORDER BY ms DESC LIMIT 1 OFFSET ?"
    ((cheap_ms,),) = await run(first_excess, oldest, limits.USAGE_STATEMENT_ROWS) or [(-1,)]
    unwanted = "FROM usage_statements WHERE (hour < ? OR ms <= ?)"
    for (hour,) in await run(f"SELECT DISTINCT hour {unwanted} AND hour < ?", oldest, cheap_ms, current_hour):
        await run(f"DELETE {unwanted} AND hour = ?", oldest, cheap_ms, hour)

    await run("DELETE FROM usage_sources WHERE hour < ?", oldest)
    await run(
        "DELETE FROM usage_sizes WHERE resized_us < ? AND id NOT IN (SELECT id FROM databases)"
        " AND id NOT IN (SELECT id FROM deleted)",
        oldest * 1_000_000,
    )


async def erase_usage(catalogue: Catalogue, database_id: str, current_hour: int) -> None:
    """Delete the usage of a database and of its former ids, and ignore their later reports. Safe to repeat."""
    run = catalogue.run_statement
    former = await run("SELECT id FROM former WHERE became = ?", database_id)
    ids = to_json([database_id, *(one for (one,) in former)])
    await catalogue.run_statements(
        Statement(
            "INSERT OR IGNORE INTO usage_sources SELECT value, 0, ?2 FROM json_each(?1)", (ids, current_hour)
        ),
        Statement(f"DELETE FROM usage_sizes WHERE {_OF_IDS}", (ids,)),
    )
    for table in ("usage_statements", "usage_hours"):
        delete = f"DELETE FROM {table} WHERE {_OF_IDS} AND hour IN (SELECT value FROM json_each(?2))"
        # `prune` can move a row to another hour meanwhile.
        while hours := await run(f"{_HOURS_OF_IDS.format(table)} LIMIT {_ERASED_HOURS_PER_TRANSACTION}", ids):
            await run(delete, ids, to_json([hour for (hour,) in hours]))
