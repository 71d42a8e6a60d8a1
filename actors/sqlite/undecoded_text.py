"""Read TEXT values that are not valid UTF-8. APSW cannot return them, so the query is wrapped to select blobs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from raylite.actors.sqlite.apsw_types import Row
from raylite.protocol.query import Value
from raylite.protocol.sql.tokens import statement_type_keyword, strip_trailing_comments

TextDecoder = Callable[[bytes], str]

_TEXT_TYPE_TAG: Final = b"t"
_TYPE_TAGGED_VALUE_SQL: Final = (
    "CASE typeof({0}) WHEN 'text' THEN CAST('t' || {0} AS BLOB) WHEN 'blob' THEN CAST('b' || {0} AS BLOB) "
    "ELSE {0} END"
)


def can_be_subquery(sql: str) -> bool:
    """Return whether the statement can be a subquery."""
    return statement_type_keyword(sql) in ("SELECT", "VALUES")


def wrap_select_to_cast_text_to_blob(sql: str, columns: int) -> str:
    """Wrap a SELECT so that it returns each TEXT or BLOB value as a blob, prefixed with a tag of its type.

    The OFFSET keeps SQLite from flattening the subquery, which would evaluate each expression twice.
    """
    names = [f"c{index}" for index in range(columns)]
    return (
        f"WITH _raylite_rows({', '.join(names)}) AS ({strip_trailing_comments(sql).rstrip(';')}) "
        f"SELECT {', '.join(map(_TYPE_TAGGED_VALUE_SQL.format, names))} FROM "
        "(SELECT * FROM _raylite_rows LIMIT -1 OFFSET 0)"
    )


def decode_type_tagged_rows(rows: Iterable[Row], decode: TextDecoder) -> Iterator[Row]:
    """Convert the rows of a `wrap_select_to_cast_text_to_blob` query back to text and blobs.

    `decode` receives the bytes of each TEXT value.
    """

    def untagged(value: Value) -> Value:
        if not isinstance(value, bytes):
            return value
        return decode(value[1:]) if value.startswith(_TEXT_TYPE_TAG) else value[1:]

    return (tuple(map(untagged, row)) for row in rows)


def decode_with_replacement(text: bytes) -> str:
    """Decode UTF-8 as Cloudflare D1 does, with U+FFFD for each invalid sequence."""
    return text.decode(errors="replace")


def decode_as_latin1(text: bytes) -> str:
    """Decode bytes as Latin-1, one character per byte, so that text that is not UTF-8 keeps its exact bytes."""
    return text.decode("latin-1")


def reinterpret_row_text_as_latin1(row: Row) -> Row:
    """Return the row with each string encoded as UTF-8 and decoded as Latin-1: one character for each byte.

    A client that needs the exact bytes of TEXT values asks for this form with `Statement.raw_text`.
    """
    return tuple([decode_as_latin1(one.encode()) if isinstance(one, str) else one for one in row])
