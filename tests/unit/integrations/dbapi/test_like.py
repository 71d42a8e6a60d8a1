"""LIKE that is rewritten to GLOB gives the results of `PRAGMA case_sensitive_like`."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from raylite.integrations.dbapi.errors import NotSupportedError
from raylite.integrations.dbapi.like import rewrite_like_to_glob
from raylite.protocol.query import Statement


@pytest.mark.parametrize(
    ("condition", "params"),
    [
        ("a LIKE /* like */ 'it''s_'", ()),
        ("a LIKE 'it''''s%' ESCAPE ''''", ()),
        ("a NOT LIKE upper(?) ESCAPE '/'", ("a/%",)),
        ("(a LIKE ?) || 'LIKE'", ("A%",)),
        ("? AND a LIKE ? OR a LIKE '*'", (1, "a_")),
    ],
)
def test_rewritten_condition_gives_the_same_results(condition: str, params: tuple[str | int, ...]) -> None:
    sql = f"WITH t(a) AS (VALUES ('it''s!'), ('A%'), ('ab'), ('*')) SELECT {condition} FROM t"
    rewritten = rewrite_like_to_glob(Statement(sql, params))
    with closing(sqlite3.connect(":memory:")) as connection:
        actual = connection.execute(rewritten.sql, rewritten.params).fetchall()
        connection.execute("PRAGMA case_sensitive_like = true")
        assert actual == connection.execute(sql, params).fetchall()


@pytest.mark.parametrize(
    "operand", ["", "'open", "lower(", ":name", "'a' ESCAPE", "lower(?) ESCAPE '/' || ''"]
)
def test_unsupported_pattern_is_rejected(operand: str) -> None:
    with pytest.raises(NotSupportedError):
        rewrite_like_to_glob(Statement(f"SELECT a LIKE {operand}", ("a",)))
