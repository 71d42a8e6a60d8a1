"""Checks the full-text indexes that store no text, once an undo has written the rows.

Only the users' triggers can change such an index, and they need not cover the reverse of a change. An index that has
an entry for each row must pass SQLite's comparison with its content. Any other index must have changed by exactly
the reverse of the mistake, which the sums of its entries' hashes show.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from operator import itemgetter
from typing import Final

import apsw

from raylite.actors.features.undo.schema import (
    END,
    START,
    Definition,
    fold,
    read_options,
    read_shadow_tables,
    select,
)
from raylite.actors.sqlite.schema import virtual_table_module
from raylite.actors.storage.unused_bytes import read_varint
from raylite.protocol.errors import UndoConflict
from raylite.protocol.sql.tokens import quote_identifier
from raylite.runtime.platform.machine import token_hex

_ADVICE: Final = "Leave the index out of the undo, and rebuild it afterwards."


class IndexCheck:
    """The check of one index of the live database. Create it before the writes.

    Args:
        connection: The write connection.
        index: The index.
        is_comparable: Whether the past states have the same index.
    """

    def __init__(self, connection: apsw.Connection, index: Definition, is_comparable: bool) -> None:
        self.index = index
        self._connection = connection
        self._has_content = bool(read_options(index.sql)["content"])
        self._sum_before: int | None = None
        if is_comparable and not is_complete(connection, "main", index):
            self._sum_before = _sum_entries(connection, "main", index)

    def read_change(self) -> int | None:
        """Return the change of the index in the form of `read_reversal`, or None if only its content can judge it."""
        if self._sum_before is None or virtual_table_module(self.index.sql) != "fts5":
            return None
        return _sum_entries(self._connection, "main", self.index) - self._sum_before

    def require_match_with_content(self) -> None:
        """Raise `UndoConflict` unless the index has exactly the words of its content table."""
        name = quote_identifier(self.index.name)
        column, value = (", rank", ", 1") if virtual_table_module(self.index.sql) == "fts5" else ("", "")
        if self._has_content:
            with contextlib.suppress(apsw.CorruptError):
                sql = f"INSERT INTO main.{name} ({name}{column}) VALUES ('integrity-check'{value})"
                select(self._connection, sql)
                return
        elif not column:
            reason = (
                f"the full-text index {self.index.name!r} cannot be checked: it is contentless, and not FTS5"
            )
            raise UndoConflict(reason, self.index.name, _ADVICE)
        raise index_conflict(self.index.name)


def index_conflict(*names: str) -> UndoConflict:
    """Return the error for an index that an undo would leave wrong, or for one of several."""
    shown = " or ".join(map(repr, names))
    reason = f"the full-text index {shown} would not match the rows, because its triggers do not reverse the changes"
    return UndoConflict(reason, names[0], _ADVICE)


def is_complete(connection: apsw.Connection, schema: str, index: Definition) -> bool:
    """Return whether an index has a content table, and as many documents as that has rows."""
    if not (content := read_options(index.sql)["content"]):
        return False
    if not (sizes := _find_shadow_table(connection, schema, index, "docsize")):
        return True
    counts = [f"(SELECT count(*) FROM {one})" for one in (sizes, f"{schema}.{quote_identifier(content)}")]
    try:
        return bool(select(connection, f"SELECT {' = '.join(counts)}")[0][0])
    except apsw.SQLError:  # the content is missing, or needs a function that only the engine has
        return False


def read_content_tables(connection: apsw.Connection, index: Definition) -> set[str]:
    """Return the folded names of the tables from which an index takes its text, also through views."""
    found: set[str] = set()

    def note(action: int, table: str | None, *_: str | None) -> int:
        if action == apsw.SQLITE_READ and table:
            found.add(fold(table))
        return apsw.SQLITE_OK

    if content := read_options(index.sql)["content"]:
        authorizer, connection.authorizer = connection.authorizer, note
        try:
            with contextlib.suppress(apsw.SQLError):  # the content was dropped
                select(connection, f"EXPLAIN SELECT * FROM main.{quote_identifier(content)}")
        finally:
            connection.authorizer = authorizer
    return found


def read_reversal(past: apsw.Connection, index: Definition) -> int:
    """Return a number for the change that takes an index from the end of the mistake back to its start."""
    return _sum_entries(past, START, index) - _sum_entries(past, END, index)


def _sum_entries(connection: apsw.Connection, schema: str, index: Definition) -> int:
    """Return the sum of the hashes of all that an FTS5 index knows. Sums are comparable within one process."""
    if virtual_table_module(index.sql) != "fts5":
        return 0
    words = f"temp.undo_{token_hex(8)}"
    source = f"fts5vocab({schema}, {quote_identifier(index.name)}, instance)"
    select(connection, f"CREATE VIRTUAL TABLE {words} USING {source}")
    # Only bytes have a hash that is safe to add up.
    queries = [f"SELECT CAST(printf('%d %Q %Q %s', doc, col, offset, term) AS BLOB) FROM {words}"]
    if sizes := _find_shadow_table(connection, schema, index, "docsize"):
        queries.append(f"SELECT CAST(id || '/' || hex(sz) AS BLOB) FROM {sizes}")
    total = 0
    for sql in queries:
        total += sum(map(hash, map(itemgetter(0), connection.execute(sql, can_cache=False))))
    select(connection, f"DROP TABLE {words}")
    if unindexed := _find_shadow_table(connection, schema, index, "content"):
        total += sum(map(hash, map(repr, connection.execute(f"SELECT * FROM {unindexed}", can_cache=False))))
    if read_options(index.sql).get("contentless_delete") != "1":  # whose totals only grow
        total += sum(
            n * hash(str(position)) for position, n in enumerate(_read_totals(connection, schema, index))
        )
    return total


def _read_totals(connection: apsw.Connection, schema: str, index: Definition) -> Iterator[int]:
    """Yield the number of documents and of each column's words, which alone show a document that was added twice."""
    data = _find_shadow_table(connection, schema, index, "data")
    for (record,) in select(connection, f"SELECT block FROM {data} WHERE id = 1"):
        at = 0
        while at < len(record):
            value, at = read_varint(record, at)
            yield value


def _find_shadow_table(connection: apsw.Connection, schema: str, index: Definition, suffix: str) -> str:
    """Return the qualified name of a table in which an index keeps a part of its data, or "" if it has none."""
    name = f"{index.name}_{suffix}"
    is_external = suffix == "content" and read_options(index.sql)["content"]
    found = not is_external and fold(name) in map(
        fold, read_shadow_tables(connection, schema)[fold(index.name)]
    )
    return f"{schema}.{quote_identifier(name)}" if found else ""
