"""Runs the text of the SQL editor."""

from __future__ import annotations

from raylite.client.execution.results import Result
from raylite.client.sync import Database
from raylite.integrations.scripts import Script
from raylite.policies.session import ALWAYS_PRIMARY
from raylite.protocol.errors import ParameterError


def run_sql(database: Database, sql: str, *, explain: bool = False) -> tuple[list[Result], str]:
    """Return the statements' results, and the bookmark of a database state that includes their writes."""
    script = Script(sql)
    if not script.statements:
        return [], ""
    if explain:
        if len(script.statements) > 1:
            raise ParameterError("a query plan needs exactly one statement", "Select the statement.")
        script = Script(f"EXPLAIN QUERY PLAN {script.statements[0]}")
    session = database.with_session(ALWAYS_PRIMARY)
    return script.run(session), session.bookmark
