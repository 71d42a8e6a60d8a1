"""What refers to a column's values: foreign keys and full-text indexes.

A conversion runs no foreign key action and no trigger, so it must not change anything that these can see. Each is
reduced to a digest, which is compared before and after.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from hashlib import blake2b
from itertools import groupby
from typing import Final, NamedTuple, cast

import apsw

from raylite.actors.sqlite.apsw_types import Connection, Row
from raylite.actors.sqlite.schema import ROWID_ALIASES, read_virtual_tables
from raylite.protocol.errors import ConstraintError, Error, NotAllowed
from raylite.protocol.sql.tokens import quote_identifier as quote

_FULL_TEXT_MODULES: Final = ("fts3", "fts4", "fts5")
_WRITE_ACTIONS: Final = (apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE)
_AFFECTED_COLUMNS_SQL: Final = (
    "SELECT name FROM temp.pragma_table_xinfo(?) WHERE hidden OR name = ? COLLATE NOCASE"
)
_FOREIGN_KEYS_SQL: Final = """SELECT child.name, parent.name, k.id, k."from", c.name
    FROM sqlite_schema AS child CROSS JOIN temp.pragma_foreign_key_list(child.name) AS k
    CROSS JOIN sqlite_schema AS parent CROSS JOIN temp.pragma_table_xinfo(parent.name) AS c
    WHERE child.type = 'table' AND parent.type = 'table' AND parent.rootpage
    AND parent.name = k."table" COLLATE NOCASE AND ? COLLATE NOCASE IN (child.name, k."table")
    AND ifnull(c.name = k."to" COLLATE NOCASE, c.pk = k.seq + 1) ORDER BY 1, k.id, k.seq"""


class _ForeignKey(NamedTuple):
    """`columns` pairs each column of the child with the parent's."""

    child: str
    parent: str
    columns: tuple[tuple[str, str], ...]


class _Access(NamedTuple):
    """One call of the authorizer. `source` is the trigger or view whose SQL is being compiled."""

    action: int
    table: str | None
    column: str | None
    database: str | None
    source: str | None


class Dependents:
    """Remembers what a column's dependents see. `table` is spelled as in the schema."""

    def __init__(self, connection: Connection, table: str, column: str) -> None:
        self._connection = connection
        self._table = table
        self._what = f"{table}.{column}"
        self._affected = {(table, str(name)) for (name,) in self._run(_AFFECTED_COLUMNS_SQL, table, column)}
        self._links = {key: self._digest_links(key) for key in self._find_foreign_keys()}
        self._texts = {
            index: (columns, self._digest_text(columns))
            for index, module in read_virtual_tables(connection).items()
            if module in _FULL_TEXT_MODULES and (columns := self._find_indexed_columns(index))
        }

    def check_unchanged(self) -> None:
        """Raise if a child now has another parent, or if a full-text index no longer matches the table."""
        for key in self._find_foreign_keys():  # the new definition may have added or removed one
            if (before := self._links.get(key)) is not None and before != self._digest_links(key):
                raise ConstraintError(
                    f"cannot alter {self._what}, because that would change which rows of {key.parent!r} "
                    f"the rows of {key.child!r} refer to. Update those rows, or remove the foreign key first",
                    apsw.SQLITE_CONSTRAINT_FOREIGNKEY,
                )
        for index, (columns, digest) in self._texts.items():
            if digest != self._digest_text(columns):
                raise full_text_error(f"converting the values of {self._what}", index)

    def _find_foreign_keys(self) -> list[_ForeignKey]:
        rows = cast("Iterable[tuple[str, str, int, str, str]]", self._run(_FOREIGN_KEYS_SQL, self._table))
        keys = [
            _ForeignKey(child, parent, tuple(row[3:] for row in pairs))
            for (child, parent, _), pairs in groupby(rows, lambda row: row[:3])
        ]
        return [
            key
            for key in keys
            if any(self._affected & {(key.child, own), (key.parent, other)} for own, other in key.columns)
        ]

    def _digest_links(self, key: _ForeignKey) -> list[int]:
        """Digest the pairs of child and parent. The first item is whether SQLite can enforce the child's keys.

        To find a child's parent, SQLite applies only the parent's affinity, as `+` does. To find a parent's children
        for an action, it applies both.
        """
        found = [0]
        with suppress(apsw.SQLError):  # the parent key has no unique index with its collation
            list(self._run(f"EXPLAIN PRAGMA foreign_key_check({quote(key.child)})"))
            found = [1]
        select = (
            f"SELECT {self._row_identity('c', key.child)}, {self._row_identity('p', key.parent)} "
            f"FROM {quote(key.child)} AS c, {quote(key.parent)} AS p"
        )
        for plus in ("+", ""):
            where = " AND ".join(f"p.{quote(other)} = {plus}c.{quote(own)}" for own, other in key.columns)
            found.append(_digest(self._run(f"{select} WHERE {where}")))
        return found

    def _row_identity(self, alias: str, table: str) -> str:
        columns = {
            str(name): pk for name, pk in self._run("SELECT name, pk FROM temp.pragma_table_xinfo(?)", table)
        }
        [(is_without_rowid,)] = self._run("SELECT wr FROM temp.pragma_table_list(?)", table)
        if is_without_rowid:
            names = [name for name, pk in columns.items() if pk]
        else:
            names = [one for one in ROWID_ALIASES if one not in map(str.lower, columns)][:1] or [*columns]
        return ", ".join(f"CAST({alias}.{quote(name)} AS BLOB)" for name in names)

    def _find_indexed_columns(self, index: str) -> list[str]:
        """Return the affected columns that an index reads as its content, or that a trigger passes to it."""
        table = quote(self._table)
        stored = self._run("SELECT name FROM temp.pragma_table_info(?)", self._table)
        assignments = ", ".join(f"{quote(str(name))} = NULL" for (name,) in stored)
        read = self._trace(f"SELECT * FROM {quote(index)} LIMIT 1")
        for sql in (
            f"INSERT INTO {table} DEFAULT VALUES",
            f"UPDATE {table} SET {assignments}",
            f"DELETE FROM {table}",
        ):
            accesses = self._trace(f"EXPLAIN {sql}")
            writes = [one for one in accesses if one.action in _WRITE_ACTIONS]
            if feeders := {one.source for one in writes if one.table == index}:
                unrelated = {one.source for one in writes} - feeders
                read += [one for one in accesses if one.source not in unrelated]
        columns = {(one.table, one.column) for one in read if one.action == apsw.SQLITE_READ}
        return sorted(column for _, column in self._affected & columns)

    def _trace(self, sql: str) -> list[_Access]:
        """Run a statement, and return what it compiles. That includes the SQL that a virtual table runs."""
        connection = cast("apsw.Connection", self._connection)
        decide = connection.authorizer
        assert decide is not None
        accesses: list[_Access] = []

        def record(action: int, *names: str | None) -> int:
            accesses.append(_Access(action, *names))
            return decide(action, *names)

        connection.authorizer = record  # this also makes SQLite compile its cached statements again
        try:
            with suppress(apsw.SQLError, UnicodeDecodeError):
                list(self._run(sql))
        finally:
            connection.authorizer = decide
        return accesses

    def _digest_text(self, columns: list[str]) -> int:
        values = ", ".join(f"CAST({quote(one)} AS BLOB)" for one in columns)
        return _digest(
            self._run(f"SELECT {self._row_identity('t', self._table)}, {values} FROM {quote(self._table)} t")
        )

    def _run(self, sql: str, *params: str) -> Iterable[Row]:
        return self._connection.execute(sql, params, can_cache=False)


def readable_full_text_indexes(connection: Connection) -> list[str]:
    """Return the full-text indexes, except those whose content table or columns are missing."""
    found = []
    for name, module in read_virtual_tables(connection).items():
        with suppress(apsw.SQLError):
            if module in _FULL_TEXT_MODULES:
                list(connection.execute(f"SELECT 1 FROM {quote(name)} LIMIT 1", can_cache=False))
                found.append(name)
    return found


def full_text_error(what: str, index: str) -> Error:
    """Return the refusal for an index that would go stale. A rebuild could add rows that it omits on purpose."""
    return NotAllowed(
        f"{what}, which the full-text index {index!r} depends on,",
        "Drop the index and its triggers, alter the column, and create them again.",
    )


def _digest(rows: Iterable[Row]) -> int:
    """Return a digest that does not depend on the order of the rows."""
    return sum(int.from_bytes(blake2b(repr(row).encode(), digest_size=16).digest()) for row in rows)
