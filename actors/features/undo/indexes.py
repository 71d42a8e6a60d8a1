"""Checks the full-text indexes that store no text, once an undo has written the rows.

Only the users' triggers can change such an index, and they need not cover the reverse of a change. An index that
matched its content table before the undo must match it afterwards. Any other index must have changed by exactly the
reverse of the mistake, which the sums of its entries' hashes show.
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
        live: The write connection.
        past: The connection of the past states, or None if they lack this index.
        index: The index.
    """

    def __init__(self, live: apsw.Connection, past: apsw.Connection | None, index: Definition) -> None:
        self.index = index
        self._live = live
        self._past = past
        self._is_fts5 = virtual_table_module(index.sql) == "fts5"
        self._has_content = bool(read_options(index.sql)["content"])
        self._sum_before: int | None = None
        if past and self._is_fts5 and not self._matches_content() and not self._has_later_entries(past):
            self._sum_before = _sum_entries(live, "main", index)

    def run(self, reversal: int | None) -> None:
        """Raise `UndoConflict` if the index is wrong. `reversal` is the result of `read_reversal`, if it is known."""
        if self._past and self._sum_before is not None:
            change = _sum_entries(self._live, "main", self.index) - self._sum_before
            if change == (read_reversal(self._past, self.index) if reversal is None else reversal):
                return
        if not (self._has_content or self._is_fts5):
            reason = (
                f"the full-text index {self.index.name!r} cannot be checked: it is contentless, and not FTS5"
            )
            raise UndoConflict(reason, self.index.name, _ADVICE)
        if not self._matches_content():
            raise index_conflict(self.index.name)

    def _matches_content(self) -> bool:
        name = quote_identifier(self.index.name)
        column, value = (", rank", ", 1") if self._is_fts5 else ("", "")
        if self._has_content:
            with contextlib.suppress(apsw.CorruptError, apsw.SQLError):  # the content can lack a column
                select(
                    self._live, f"INSERT INTO main.{name} ({name}{column}) VALUES ('integrity-check'{value})"
                )
                return True
        return False

    def _has_later_entries(self, past: apsw.Connection) -> bool:
        """Return whether a document whose content the mistake changed may have been indexed since, as by a rebuild."""
        if not self._has_content:
            return False
        start, end = (
            f"SELECT rowid AS id, * FROM {one}.{quote_identifier(self.index.name)}" for one in (START, END)
        )
        changed = f"SELECT id FROM ({start} EXCEPT {end}) UNION SELECT id FROM ({end} EXCEPT {start})"
        try:
            ((documents,),) = select(past, f"SELECT json_group_array(id) FROM ({changed})")
        except apsw.SQLError:
            return True
        states = (past, END), (self._live, "main")
        return documents != "[]" and len({_sum_words(*one, self.index, documents) for one in states}) > 1


def index_conflict(*names: str) -> UndoConflict:
    """Return the error for an index that an undo would leave wrong, or for one of several."""
    shown = " or ".join(map(repr, names))
    reason = f"the full-text index {shown} would not match the rows, because no trigger reverses these changes in it"
    return UndoConflict(reason, names[0], _ADVICE)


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


def _sum_hashes(connection: apsw.Connection, sql: str, *params: str) -> int:
    """Add up the hashes of a column of BLOBs. Those of numbers and tuples are too regular for that."""
    return sum(map(hash, map(itemgetter(0), connection.execute(sql, params, can_cache=False))))


def _sum_words(connection: apsw.Connection, schema: str, index: Definition, documents: str = "") -> int:
    """Return the sum of the hashes of an FTS5 index's words, or of those in a JSON array of documents."""
    words = f"temp.undo_{token_hex(8)}"
    source = f"fts5vocab({schema}, {quote_identifier(index.name)}, instance)"
    select(connection, f"CREATE VIRTUAL TABLE {words} USING {source}")
    sql = f"""SELECT CAST(printf('%d %Q %Q %s', doc, col, offset, term) AS BLOB) FROM {words}
        WHERE ?1 = '' OR doc IN (SELECT value FROM temp.json_each(nullif(?1, '')))"""
    total = _sum_hashes(connection, sql, documents)
    select(connection, f"DROP TABLE {words}")
    return total


def _sum_entries(connection: apsw.Connection, schema: str, index: Definition) -> int:
    """Return the sum of the hashes of all that an FTS5 index knows. Sums are comparable within one process."""
    if virtual_table_module(index.sql) != "fts5":
        return 0
    total = _sum_words(connection, schema, index)
    if sizes := _find_shadow_table(connection, schema, index, "docsize"):
        total += _sum_hashes(connection, f"SELECT CAST(id || '/' || hex(sz) AS BLOB) FROM {sizes}")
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
