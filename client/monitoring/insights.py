"""Find a database's most expensive queries, their full table scans, and indexes that would avoid the scans."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Final

import msgspec

from raylite.client import connecting
from raylite.client.catalogue import choose_admin
from raylite.client.monitoring.indexes import suggest_indexes
from raylite.client.monitoring.wording import QUERY_RANKING_MEASURES
from raylite.client.sync import Database
from raylite.client.usage import usage
from raylite.protocol.errors import DatabaseNotFound, Error
from raylite.protocol.features.usage import StatementUsage
from raylite.protocol.operations import GetUsage
from raylite.protocol.query import RayliteGeneratedSql
from raylite.protocol.sql.description import null_for_each_parameter
from raylite.protocol.status import StatementTotals
from raylite.router.background import background
from raylite.router.remote.address import DatabaseUrl, is_url

MAX_COMPARED_DATABASES: Final = 20
"""The number of databases whose statements `raylite insights` reads for a pattern."""
_DATABASE_ORDERS: Final = {
    "ms": "query_seconds",
    "runs": "requests",
    "mean_ms": "mean_ms",
    "slowest_ms": "p95_ms",
    "rows_read": "rows_read",
    "rows_written": "rows_written",
    "returned": "response_bytes",
}
"""For each measure of statements, the measure by which those databases are chosen."""
_READ_SCHEMA_SQL: Final = "SELECT name, sql FROM sqlite_schema WHERE sql IS NOT NULL ORDER BY rowid"


class QueryInsight(StatementTotals):
    """One row of `raylite insights`: a SQL statement's execution statistics, its table scans and a suggested index.

    Attributes:
        scans: The steps of the query plan that read a whole table.
        index: A CREATE INDEX statement that avoids a scan, or "".
        database: For a pattern, the database in which the statement ranks highest.
    """

    text: str = ""
    scans: tuple[str, ...] = ()
    index: str = ""
    database: str = ""

    @property
    def mean_ms(self) -> float:
        """The mean time of a run."""
        return self.ms / max(1, self.runs)


def fetch_query_insights(
    database: Database, by: str = QUERY_RANKING_MEASURES[0], count: int = 50
) -> list[QueryInsight]:
    """Return the database's most expensive queries, ranked by the measure `by`."""
    return add_scans_and_index_suggestions(rank_statements(database.usage().statements, by, count), database)


def fetch_insights_across_databases(pattern: str, by: str, count: int) -> tuple[list[QueryInsight], int]:
    """Return the most expensive queries of the databases that rank highest, and the number of those databases.

    A query's figures are its totals in those databases. Its plan is that in the one where it ranks highest. Only such
    databases are woken.
    """
    ranked = usage(pattern, sort_by=_DATABASE_ORDERS[by], limit=MAX_COMPARED_DATABASES)
    names = [name for name, used in ranked.items() if used.requests]
    admin, _ = choose_admin(pattern)
    parts_by_text = defaultdict[str, list[QueryInsight]](list)
    for name in names:
        with suppress(DatabaseNotFound):
            statements = background.run(admin.send(GetUsage(database=name))).statements
            for one in rank_statements(statements, by, len(statements)):
                parts_by_text[one.text].append(msgspec.structs.replace(one, database=name))
    totals = [_sum_parts(parts, by) for parts in parts_by_text.values()]
    found = sorted(totals, key=attrgetter(by), reverse=True)[:count]
    for name in {one.database for one in found}:
        target = str(DatabaseUrl(DatabaseUrl.parse(pattern).gateway, name)) if is_url(pattern) else name
        with suppress(DatabaseNotFound):
            own = [one for one in found if one.database == name]
            planned = {
                one.text: one for one in add_scans_and_index_suggestions(own, connecting.connect(target))
            }
            found = [planned.get(one.text, one) for one in found]
    return found, len(names)


def _sum_parts(parts: Sequence[QueryInsight], by: str) -> QueryInsight:
    sums = {
        name: sum(getattr(one, name) for one in parts)
        for name in ("runs", "ms", "rows_read", "rows_written", "returned")
    }
    slowest_ms = max(one.slowest_ms for one in parts)
    return msgspec.structs.replace(max(parts, key=attrgetter(by)), slowest_ms=slowest_ms, **sums)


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
