"""The tokenizer agrees with SQLite, and takes linear time."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from contextlib import closing

import apsw
import pytest

from raylite.protocol.sql.description import null_for_each_parameter
from raylite.protocol.sql.fingerprints import fingerprint, replace_literals_with_placeholders
from raylite.protocol.sql.tokens import (
    TokenKind,
    find_statement_end_offset,
    statement_type_keyword,
    strip_trailing_comments,
    tokens,
    tokens_of_kinds,
)

FRAGMENTS = (
    *";;;;'\"`[]*/-\n\t(é1x",
    *(
        "--",
        "/*",
        "*/",
        "''",
        " END",
        "; end ;",
        "CREATE ",
        "TEMP ",
        "temporary ",
        "TRIGGER ",
        "EXPLAIN ",
        " ",
    ),
)
PREFIXES = ("", "", "CREATE TRIGGER ", "explain query plan create/**/temp trigger ", "EXPLAIN ", "CREATE ")


def random_texts(seed: int, fragments: tuple[str, ...] = FRAGMENTS) -> Iterator[str]:
    rng = random.Random(seed)
    for _ in range(3000):
        yield rng.choice(PREFIXES) + "".join(rng.choices(fragments, k=rng.randrange(16)))


@pytest.mark.parametrize("seed", range(3))
def test_statement_ends_where_sqlite_finds_it_complete(seed: int) -> None:
    for sql in random_texts(seed):
        ends = (end for end, character in enumerate(sql, 1) if character == ";" and apsw.complete(sql[:end]))
        assert find_statement_end_offset(sql) == next(ends, None), sql


def test_shortcuts_agree_with_the_full_token_stream() -> None:
    for sql in random_texts(0):
        assert (
            strip_trailing_comments(sql)
            == sql[: max((token.end for token in tokens(sql)), default=0)].rstrip()
        ), sql
    kinds = (TokenKind.COMMENT, TokenKind.STRING, TokenKind.BLOB, TokenKind.NUMBER, TokenKind.PARAMETER)
    for sql in random_texts(1, (*FRAGMENTS, *"?:$.e+")):
        every = list(tokens(sql, comments=True))
        assert list(tokens_of_kinds(sql, *kinds)) == [token for token in every if token.kind in kinds], sql


@pytest.mark.parametrize(
    "sql", ["SELECT ?, ':a', ? -- ?", "SELECT :a, @a, :a, ?", "SELECT ?3, ?1, ?", "SELECT 1 AS a$b, $c::d(')"]
)
def test_parameters_are_counted_as_sqlite_counts_them(sql: str) -> None:
    with closing(apsw.Connection(":memory:")) as connection:
        assert connection.execute(sql, null_for_each_parameter(sql)).fetchall()


def test_fingerprint_ignores_only_literals() -> None:
    assert fingerprint("/* it's */ SELECT :a, 0x1F, 1e-3, 'b'") == "/* it's */ SELECT :a, ?, ?, ?"
    assert fingerprint("PRAGMA optimize(2)") == "PRAGMA optimize(2)"


@pytest.mark.slow
@pytest.mark.parametrize(
    "unit", ["/*", "/**/", "--\n", "'", "[", "(", "()", "$a(", ";", "; END ", "1.", "- ", " "]
)
def test_repetitive_input_takes_linear_time(unit: str) -> None:
    started = time.process_time()
    for prefix in ("WITH ", "CREATE TRIGGER "):
        for function in (
            find_statement_end_offset,
            strip_trailing_comments,
            statement_type_keyword,
            replace_literals_with_placeholders,
        ):
            function(prefix + unit * 50_000)
    assert time.process_time() - started < 5
