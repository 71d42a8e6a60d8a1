"""Find a database's most expensive queries, their full table scans, and indexes that would avoid the scans."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from operator import attrgetter
from typing import Final

import msgspec

from raylite.client.monitoring.indexes import suggest_indexes
from raylite.client.monitoring.wording import QUERY_RANKING_MEASURES
from raylite.client.sync import Database
from raylite.protocol.errors import Error
from raylite.protocol.features.usage import StatementUsage
from raylite.protocol.query import RayliteGeneratedSql
from raylite.protocol.sql.description import null_for_each_parameter
from raylite.protocol.status import StatementTotals

_READ_SCHEMA_SQL: Final = "SELECT name, sql FROM sqlite_schema WHERE sql IS NOT NULL ORDER BY rowid"


class QueryInsight(StatementTotals):
    """One row of `raylite insights`: a SQL statement's execution statistics, its table scans and a suggested index.

    Attributes:
        scans: The steps of the query plan that read a whole table.
        index: A CREATE INDEX statement that avoids a scan, or "".
    """

    text: str = ""
    scans: tuple[str, ...] = ()
    index: str = ""


def fetch_query_insights(
    database: Database, by: str = QUERY_RANKING_MEASURES[0], count: int = 50
) -> list[QueryInsight]:
    """Return the database's most expensive queries, ranked by the measure `by`."""
    return add_scans_and_index_suggestions(rank_statements(database.usage().statements, by, count), database)


def rank_statements(statements: Iterable[StatementUsage], by: str, count: int) -> list[QueryInsight]:
    """Return the top `count` statements by the measure `by`, without those that this module runs."""
    found = [
        QueryInsight(one.runs, one.ms, one.slowest_ms, one.rows_read, one.rows_written, one.returned, one.sql)
        for one in statements
        if not one.sql.upper().startswith("EXPLAIN") and one.sql != _READ_SCHEMA_SQL
    ]
    return sorted(found, key=attrgetter(by), reverse=True)[:count]


def add_scans_and_index_suggestions(found: Iterable[QueryInsight], database: Database) -> list[QueryInsight]:
    """Return the query statistics with each query's full table scans and a suggested index added.

    Nothing is added for a query that SQLite cannot plan.
    """
    plans = [msgspec.structs.replace(one, scans=_find_table_scans(one.text, database)) for one in found]
    scanning = [one for one in plans if one.scans]
    if scanning:
        schema = [
            (str(name), str(sql))
            for name, sql in database.prepare(RayliteGeneratedSql(_READ_SCHEMA_SQL)).raw()
        ]
        for one, index in zip(scanning, suggest_indexes([one.text for one in scanning], schema), strict=True):
            one.index = index
    return plans


def _find_table_scans(text: str, database: Database) -> tuple[str, ...]:
    asked = database.prepare(RayliteGeneratedSql(f"EXPLAIN QUERY PLAN {text}")).bind(
        *null_for_each_parameter(text)
    )
    with suppress(Error):
        plan = [str(row[-1]) for row in asked.raw()]
        return tuple([one for one in plan if " AUTOMATIC " in one or _is_table_scan(one)])
    return ()


def _is_table_scan(step: str) -> bool:
    return step.startswith("SCAN ") and "CONSTANT ROW" not in step and "VIRTUAL TABLE" not in step
