"""Checks the foreign keys of the rows that an undo has changed.

An undo runs with foreign keys off, because their actions are among the changes that it reverses. `PRAGMA
foreign_key_check` would read whole tables while other writes wait. Temporary triggers therefore note the keys that may
have lost their parent, and only those are checked.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import groupby
from typing import Final, NamedTuple

import apsw

from raylite.actors.features.undo.schema import column_list, fold, select
from raylite.protocol.errors import UndoConflict
from raylite.protocol.sql.tokens import quote_identifier

_FOREIGN_KEYS_SQL: Final = """
    SELECT child.name, parent.name, key.id, key."from", ifnull(
        key."to", (SELECT name FROM temp.pragma_table_info(parent.name) WHERE pk = key.seq + 1))
    FROM sqlite_schema AS child, temp.pragma_foreign_key_list(child.name) AS key
    LEFT JOIN sqlite_schema AS parent ON parent.type = 'table' AND parent.name = key."table" COLLATE NOCASE
    WHERE child.type = 'table' ORDER BY child.name, key.id, key.seq"""


class ForeignKey(NamedTuple):
    """A foreign key. `notes` names the temporary table of the values to check."""

    child: str
    parent: str
    child_columns: tuple[str, ...]
    parent_columns: tuple[str, ...]
    notes: str

    @property
    def notes_query(self) -> str:
        """A query for CREATE TABLE AS, which gives the notes the affinities of the parent's columns."""
        columns = ", ".join(
            f"p.{quote_identifier(name)} AS k{n}" for n, name in enumerate(self.parent_columns)
        )
        return f"SELECT {columns} FROM main.{quote_identifier(self.parent)} AS p WHERE 0"

    def triggers(self) -> Iterator[str]:
        """Yield the definitions of the triggers that note each new reference, and each key that a parent gives up."""
        for table, columns, event, row in (
            (self.child, self.child_columns, "INSERT", "new"),
            (self.parent, self.parent_columns, "DELETE", "old"),
        ):
            target = f"ON main.{quote_identifier(table)}"
            note = f"BEGIN INSERT INTO {self.notes} VALUES ({column_list(columns, f'{row}.')}); END"
            has_changed = " OR ".join(
                f"old.{one} IS NOT new.{one} COLLATE BINARY" for one in map(quote_identifier, columns)
            )
            yield f"AFTER {event} {target} {note}"
            yield f"AFTER UPDATE {target} WHEN {has_changed} {note}"

    def check(self, connection: apsw.Connection) -> None:
        """Raise `UndoConflict` if a row refers to a noted key that has no parent."""
        parent = f"main.{quote_identifier(self.parent)}"
        names = [f"k{n}" for n in range(len(self.parent_columns))]
        has_parent = " AND ".join(
            f"p.{quote_identifier(column)} = v.{name}"
            for column, name in zip(self.parent_columns, names, strict=True)
        )
        missing = f"""SELECT {", ".join(names)} FROM temp.{self.notes} AS v
            WHERE {" AND ".join(f"{name} NOT NULL" for name in names)}
            AND NOT EXISTS (SELECT 1 FROM {parent} AS p WHERE {has_parent})"""
        if not select(connection, f"{missing} LIMIT 1"):  # a child without an index is not scanned
            return

        def reference(own: str, other: str) -> str:
            """A column without a type takes the parent's affinity only as an expression, which no index serves."""
            own_type = (connection.column_metadata("main", self.child, own)[0] or "").upper()
            parent_type, collation, *_ = connection.column_metadata("main", self.parent, other)
            is_untyped = own_type in ("", "ANY") or "BLOB" in own_type
            sign = "+" if is_untyped and own_type != (parent_type or "").upper() else ""
            return f"{sign}c.{quote_identifier(own)} COLLATE {quote_identifier(collation)}"

        references = ", ".join(map(reference, self.child_columns, self.parent_columns))
        shown = ", ".join(f"substr(quote(c.{quote_identifier(one)}), 1, 80)" for one in self.child_columns)
        orphan = f"SELECT {shown} FROM main.{quote_identifier(self.child)} AS c WHERE ({references}) IN ({missing})"
        for values in select(connection, f"{orphan} LIMIT 1"):
            key = ", ".join(f"{name} = {one}" for name, one in zip(self.child_columns, values, strict=True))
            raise UndoConflict(
                f"a row of {self.child!r} with {key} would have no parent in {self.parent!r}",
                self.child,
                "Change the rows that break this foreign key first, or include their commit in the undo.",
            )


def read_foreign_keys(connection: apsw.Connection, tables: Collection[str], prefix: str) -> list[ForeignKey]:
    """Return the foreign keys from or to the tables with these folded names. `prefix` starts the names of the notes."""
    found: list[ForeignKey] = []
    for (child, parent, _), group in groupby(select(connection, _FOREIGN_KEYS_SQL), lambda row: row[:3]):
        own, others = zip(*(row[3:] for row in group), strict=True)
        if parent is None and fold(child) in tables:
            raise UndoConflict(f"a foreign key of {child!r} refers to a table that does not exist", child)
        if parent is not None and (fold(child) in tables or fold(parent) in tables):
            if None in others:
                raise UndoConflict(f"a foreign key of {child!r} does not match the key of {parent!r}", child)
            found.append(ForeignKey(child, parent, own, others, f"{prefix}keys_{len(found)}"))
    return found
