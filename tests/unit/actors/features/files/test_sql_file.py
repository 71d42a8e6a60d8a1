"""A file of SQL, cut into statements."""

from __future__ import annotations

import io

import apsw
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded, StatementError
from raylite.protocol.sql import splitting
from raylite.protocol.sql.splitting import read_sql_file_statements, split_sql_statements
from raylite.protocol.sql.tokens import strip_trailing_comments

TRIGGER = (
    "create /* x; */ trigger t after insert on a begin select ';' ; select case 1 when 1 then 2 end; end ;"
)
PARTS = st.sampled_from(
    ["a", " ", ";", ";", "'", '"', "`", "[", "]", "--", "\n", "/*", "*/", "*", "/", "-", "END", "CREATE ", "TEMP ",
     "TRIGGER ", "EXPLAIN ", "é"]
)  # fmt: skip


class Dripping(io.BytesIO):
    """A file whose reads give a few bytes at a time."""

    def __init__(self, data: bytes, size: int) -> None:
        super().__init__(data)
        self._size = size

    def read(self, size: int | None = -1, /) -> bytes:
        return super().read(self._size)


def texts(file: io.BytesIO) -> list[splitting.SqlFileStatement]:
    return list(read_sql_file_statements(file, "the SQL file"))


def cut(text: str, block: int) -> list[str]:
    return [one.sql for one in texts(Dripping(text.encode(), block))]


def by_sqlite(text: str) -> list[str]:
    """Where `sqlite3_complete` is true for the first time, from each statement's begin on."""
    found: list[str] = []
    begin = 0
    for at, character in enumerate(text, 1):
        if character == ";" and apsw.complete(text[begin:at]):
            found.append(text[begin:at])
            begin = at
    return found + ([text[begin:]] if text[begin:] else [])


TEXTS = st.lists(PARTS, max_size=30).map("".join).filter(lambda text: text.lstrip() not in ("/", "/*", "/* "))
"""The excluded files could be exports that were cut in their first line."""


def test_unclosed_comment_after_a_statement_is_not_a_cut_export():
    assert cut("SELECT 1; /*", 1) == ["SELECT 1;", " /*"]


@pytest.mark.slow
@given(TEXTS)
def test_statements_end_where_sqlite_says(text: str) -> None:
    assert cut(text, 1) == [one for one in by_sqlite(text) if one]


@pytest.mark.slow
@given(TEXTS, st.integers(1, 40))
def test_however_the_file_is_read_nothing_of_it_is_lost_and_no_statement_is_cut(
    text: str, block: int
) -> None:
    found = cut(text, block)
    assert "".join(found) == text
    ends = {0}
    for one in by_sqlite(text):
        ends.add(max(ends) + len(one))
    sums = [len("".join(found[: n + 1])) for n in range(len(found))]
    assert set(sums) <= ends


@given(st.lists(PARTS, max_size=30).map("".join))
def test_the_statements_of_a_text_lie_in_order_and_nothing_between_them_is_one(text: str) -> None:
    found = list(split_sql_statements(text))
    assert all(one.strip().strip(";") for one in found)
    rest = text
    for one in found:
        before, _, rest = rest.partition(one)
        assert not list(split_sql_statements(before))


def test_comments_and_empty_statements_are_none() -> None:
    assert list(split_sql_statements("; a ; -- b;\n ; /* c; */ ; d -- e")) == [" a ;", " d -- e"]
    assert list(split_sql_statements(f"{TRIGGER} a")) == [TRIGGER, " a"]
    assert list(split_sql_statements(" -- only this")) == list(split_sql_statements("/* open")) == []


def test_semicolons_in_strings_comments_and_triggers_end_nothing() -> None:
    statements = ["INSERT INTO a VALUES (';''', \"x;\");", " -- one; two\n SELECT 1;", TRIGGER, "\nSELECT 2"]
    assert cut("".join(statements), 1) == statements


def test_a_text_tells_its_line_and_how_far_it_goes() -> None:
    data = "\ufeffSELECT 'é\n';\nSELECT 2;".encode()
    assert [(one.sql, one.line, one.end_byte_offset_in_file) for one in texts(Dripping(data, 1))] == [
        ("SELECT 'é\n';", 1, len(data) - 10),
        ("\nSELECT 2;", 3, len(data)),
    ]


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_line_is_that_of_the_first_keyword(line_end: str) -> None:
    data = "SELECT 1;\n-- one\n/* two\n*/\nSELECT 2; SELECT 3;".replace("\n", line_end).encode()
    assert [one.line for one in texts(Dripping(data, 3))] == [1, 5, 5]


@pytest.mark.slow
@given(st.lists(PARTS | st.just("\r"), max_size=30).map("".join), st.integers(1, 9))
def test_long_insert_is_split_like_a_short_one(text: str, block: int) -> None:
    sql = f"INSERT {' ' * 300}{text}"
    expected = cut(sql, 1000)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "SQL_BYTES", 280)
        found = cut(sql, block)
    assert [one.replace("\r", "\n") for one in found] == [one.replace("\r", "\n") for one in expected]


def test_long_insert_is_scanned_once(monkeypatch: pytest.MonkeyPatch) -> None:
    scanned: list[int] = []
    end_comments = splitting._terminate_comments_at_lone_cr
    monkeypatch.setattr(
        splitting, "_terminate_comments_at_lone_cr", lambda sql: scanned.append(len(sql)) or end_comments(sql)
    )
    monkeypatch.setattr(limits, "SQL_BYTES", 1000)
    sql = f"INSERT INTO t VALUES ('{'x;' * 50_000}');"
    assert cut(sql, 500) == [sql]
    assert sum(scanned) < 2 * len(sql)


def test_endless_insert_is_not_read_to_its_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SQL_BYTES", 1000)
    monkeypatch.setattr(limits, "FILE_INSERT_BYTES", 5000)
    file = Dripping(b"INSERT INTO t VALUES ('" + b"x" * 100_000, 500)
    with pytest.raises(LimitExceeded, match="limit: 5,000"):
        texts(file)
    assert file.tell() <= 6000


def test_a_statement_without_end_is_refused_before_it_fills_the_memory() -> None:
    endless = b"SELECT 1;\nSELECT '" + b"x" * (limits.SQL_BYTES * 3)
    with pytest.raises(LimitExceeded, match="line 2"):
        list(texts(io.BytesIO(endless)))


def test_bytes_that_are_not_utf_8_are_named_by_their_line() -> None:
    with pytest.raises(StatementError, match="line 2"):
        list(texts(io.BytesIO(b"SELECT 1;\nSELECT '\xff';")))


def test_a_nul_character_is_refused() -> None:
    with pytest.raises(StatementError, match="line 3 of the SQL file contains a NUL"):
        list(texts(io.BytesIO(b"SELECT\n1;\nSELECT '\0';")))


@pytest.mark.parametrize(
    ("text", "left"),
    [
        ("SELECT 1 -- one", "SELECT 1"),
        ("SELECT 1 /* one */ -- two\n /* three */ ", "SELECT 1"),
        ("SELECT /* one */ 1", "SELECT /* one */ 1"),
        ("SELECT '--' /* one */ + /**/ 1 -- two", "SELECT '--' /* one */ + /**/ 1"),
        ("SELECT 1 /* never closed", "SELECT 1"),
        ("SELECT 1 /**//**/+1", "SELECT 1 /**//**/+1"),
        ("-- one", ""),
    ],
)
def test_a_statement_without_what_follows_it(text: str, left: str) -> None:
    assert strip_trailing_comments(text) == left


def test_a_text_of_comments_is_read_once() -> None:
    """Each comment that was looked at anew, to the end of the text, took minutes of everybody's time."""
    text = "SELECT 1 " + "/**/" * 100_000 + "+1"
    assert strip_trailing_comments(text) == text


def test_trigger_after_a_byte_order_mark_is_not_split() -> None:
    assert cut(f"\ufeff{TRIGGER}", 1) == [TRIGGER]


def test_truncated_character_at_the_end_is_rejected() -> None:
    with pytest.raises(StatementError, match=r"line 2 .* not valid UTF-8"):
        list(texts(io.BytesIO(b"SELECT 1;\n-- \xc3")))
