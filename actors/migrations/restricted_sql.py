"""Erases the SQL text of databases in jurisdictions, which the catalogue's usage tables held before format 5."""

from __future__ import annotations

import json
from functools import partial
from typing import Final

from raylite.actors.migrations.catalogue import SqlTransactionRunner
from raylite.protocol.features.usage import is_statement_label, statement_label
from raylite.protocol.query import Statement

_RESTRICTED: Final = "FROM usage_statements WHERE hour = ?1 AND id IN usage_to_erase"
_COPY_UNDER_LABELS: Final = """WITH texts AS MATERIALIZED (SELECT key, value FROM json_each(?2))
  INSERT INTO usage_statements
  SELECT hour, id, region, role, key, runs, ms, slowest_ms, rows_read, rows_written, returned, ms_histogram
  FROM usage_statements JOIN texts ON value = sql WHERE hour = ?1 AND id IN usage_to_erase"""


async def erase_restricted_sql(run: SqlTransactionRunner, on_conflict: str) -> None:
    """Replace the text with labels. Safe to repeat. `on_conflict` is the clause that adds a row to an existing one."""
    read = partial(run, expect_read=True)
    if not await read(Statement("SELECT 1 FROM usage_to_erase LIMIT 1")):
        return
    for (hour,) in await read(Statement("SELECT DISTINCT hour FROM usage_statements")):
        stored = (str(sql) for (sql,) in await read(Statement(f"SELECT DISTINCT sql {_RESTRICTED}", (hour,))))
        if texts := {statement_label(sql): sql for sql in stored if not is_statement_label(sql)}:
            params = (hour, json.dumps(texts, ensure_ascii=False))
            await run(
                Statement(f"{_COPY_UNDER_LABELS} {on_conflict}", params),
                Statement(f"DELETE {_RESTRICTED} AND sql IN (SELECT value FROM json_each(?2))", params),
            )
    await run(
        Statement("VACUUM")
    )  # the file's free space still holds the text, and would enter every snapshot
    await run(Statement("DELETE FROM usage_to_erase"))
