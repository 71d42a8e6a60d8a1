"""Query results for display. Unlike the dicts of `Result`, they keep columns that share a name."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from raylite.policies.query import Value
from raylite.router.client.background import background
from raylite.router.client.results import Asked, Result, results_of
from raylite.router.client.sync import Statement


class ResultTable(msgspec.Struct, frozen=True):
    """The result of one statement, with its columns and rows by position."""

    result: Result
    columns: Sequence[str]
    rows: Sequence[Sequence[Value]]


def tables_of(asked: Asked) -> list[ResultTable]:
    """Return one table for each statement of an answer."""
    results = results_of(asked.answer, asked.round_trip_ms, asked.attempts)
    return [
        ResultTable(result, raw.columns, raw.rows)
        for result, raw in zip(results, asked.answer.results, strict=True)
    ]


def fetch_table(statement: Statement) -> ResultTable:
    """Run a statement with the default timeout and return its table."""
    return tables_of(background.run(statement.inner.ask(None)))[0]
