"""Checks that each row still belongs to the right parent after an undo.

An undo runs with foreign keys off, because their actions are among the changes that it reverses. `PRAGMA
foreign_key_check` would read whole tables while other writes wait, and accepts any row that has the key. Temporary
triggers therefore note the references that the undo restores, and the keys that it takes from a parent.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Generator, Iterator, Sequence
from functools import lru_cache
from itertools import chain, islice
from typing import Any, Final

import apsw

from raylite.actors.features.undo.compare import show_value
from raylite.actors.features.undo.identity import Identities, describe_row, equal_to
from raylite.actors.features.undo.schema import (
    END,
    START,
    ForeignKey,
    Table,
    column_list,
    fold,
    read_foreign_keys,
    select,
)
from raylite.actors.sqlite.apsw_types import Row
from raylite.protocol.errors import UndoConflict
from raylite.protocol.sql.tokens import quote_identifier

DOUBTFUL_PARENT_ADVICE: Final = (
    "Undo the change of that row first, or fork the earlier state and copy its rows."
)
_ONE_COMMIT_ADVICE: Final = (
    "If the changes are several commits, undo one at a time, newest first. "
    "Otherwise fork the earlier state, and copy its rows."
)
_REMEMBERED_PARENTS: Final = 10_000
_VALUES_PER_QUERY: Final = 30_000


class ForeignKeyCheck:
    """The check of one foreign key.

    Args:
        key: The foreign key.
        notes: The name for the temporary table of the values to check.
        may_be_replaced: Whether a parent that seems updated may be another row than before the mistake.
    """

    def __init__(self, key: ForeignKey, notes: str, may_be_replaced: bool) -> None:
        self.notes = notes
        self._key = key
        self._may_be_replaced = may_be_replaced
        self._names = [f"k{n}" for n in range(len(key.parent_columns))]
        self._is_parent = equal_to(key.parent_columns)

    @property
    def notes_query(self) -> str:
        """A query for CREATE TABLE AS, which gives the notes the affinities of the parent's columns."""
        columns = ", ".join(
            f"p.{quote_identifier(column)} AS {name}"
            for column, name in zip(self._key.parent_columns, self._names, strict=True)
        )
        return (
            f"SELECT 0 AS is_reference, {columns} FROM main.{quote_identifier(self._key.parent)} AS p WHERE 0"
        )

    def triggers(self) -> Iterator[str]:
        """Yield the definitions of the triggers that note each new reference, and each key that a parent gives up."""
        for table, columns, event, row, is_reference in (
            (self._key.child, self._key.child_columns, "INSERT", "new", 1),
            (self._key.parent, self._key.parent_columns, "DELETE", "old", 0),
        ):
            target = f"ON main.{quote_identifier(table)}"
            values = f"{is_reference}, {column_list(columns, f'{row}.')}"
            note = f"BEGIN INSERT INTO {self.notes} VALUES ({values}); END"
            has_changed = " OR ".join(
                f"old.{one} IS NOT new.{one} COLLATE BINARY" for one in map(quote_identifier, columns)
            )
            condition = "" if self._may_be_replaced and not is_reference else f"WHEN {has_changed}"
            yield f"AFTER {event} {target} {note}"
            yield f"AFTER UPDATE {target} {condition} {note}"

    def run(self, connection: apsw.Connection, identities: Identities, excluded: Collection[str]) -> None:
        """Raise `UndoConflict` if a row has no parent, or one that may not be its own."""
        self._check_orphans(connection)
        self._check_returning_rows(connection, identities)
        self._check_later_rows(connection, identities)
        if self._may_be_replaced and fold(self._key.child) not in excluded:
            self._check_lost_rows(connection, identities)

    def _noted(self, condition: str) -> str:
        is_set = " AND ".join(f"{name} NOT NULL" for name in self._names)
        return f"SELECT {', '.join(self._names)} FROM temp.{self.notes} AS v WHERE {is_set} AND {condition}"

    @property
    def _has_parent(self) -> str:
        matches = " AND ".join(
            f"p.{quote_identifier(column)} = v.{name}"
            for column, name in zip(self._key.parent_columns, self._names, strict=True)
        )
        return f"EXISTS (SELECT 1 FROM main.{quote_identifier(self._key.parent)} AS p WHERE {matches})"

    def _read_children(
        self, connection: apsw.Connection, noted: str, columns: Sequence[str]
    ) -> Generator[tuple[Any, ...]]:
        """Yield some columns of the rows that refer to the noted values."""
        key = self._key
        if not select(connection, f"{noted} LIMIT 1"):  # a child without an index is not scanned
            return

        def reference(own: str, other: str) -> str:
            """A column without a type takes the parent's affinity only as an expression, which no index serves."""
            own_type = (connection.column_metadata("main", key.child, own)[0] or "").upper()
            parent_type, collation, *_ = connection.column_metadata("main", key.parent, other)
            is_untyped = own_type in ("", "ANY") or "BLOB" in own_type
            sign = "+" if is_untyped and own_type != (parent_type or "").upper() else ""
            return f"{sign}c.{quote_identifier(own)} COLLATE {quote_identifier(collation)}"

        references = ", ".join(map(reference, key.child_columns, key.parent_columns))
        rows = f"FROM main.{quote_identifier(key.child)} AS c WHERE ({references}) IN ({noted})"
        yield from connection.execute(f"SELECT {column_list(columns, 'c.')} {rows}", can_cache=False)

    def _describe_child(self, values: Sequence[Any]) -> str:
        pairs = zip(self._key.child_columns, values, strict=True)
        return f"a row of {self._key.child!r} with " + ", ".join(f"{n} = {show_value(v)!r}" for n, v in pairs)

    def _check_orphans(self, connection: apsw.Connection) -> None:
        key = self._key
        orphans = self._read_children(connection, self._noted(f"NOT {self._has_parent}"), key.child_columns)
        with contextlib.closing(orphans):
            for values in orphans:
                raise UndoConflict(
                    f"{self._describe_child(values)} would have no parent in {key.parent!r}",
                    key.child,
                    "Change the rows that break this foreign key first, or include their commit in the undo.",
                )

    def _check_returning_rows(self, connection: apsw.Connection, identities: Identities) -> None:
        """Require each restored reference to lead to the row to which it led before the mistake."""
        parent = identities.table(START, self._key.parent)
        if parent is None:
            if select(connection, f"{self._noted('is_reference')} LIMIT 1"):
                reason = f"the schema has changed since: the table {self._key.parent!r} was created"
                raise UndoConflict(reason, self._key.child)
            return
        if identities.has_permanent_keys(parent.name) and parent.key == self._key.parent_columns:
            return
        noted = f"SELECT DISTINCT * FROM ({self._noted('is_reference')})"
        with contextlib.closing(connection.execute(noted, can_cache=False)) as cursor:
            for values in cursor:
                past = identities.read_past(START, parent, self._is_parent, values)
                if past is None:
                    reason = (
                        f"{self._describe_child(values)} had no parent before the changes, and would get one"
                    )
                    raise UndoConflict(reason, self._key.child, DOUBTFUL_PARENT_ADVICE)
                doubtful: tuple[Table, Row] | None = parent, past
                if identities.is_same(parent, past, identities.read_live(parent, self._is_parent, values)):
                    doubtful = identities.find_doubtful_ancestor(START, parent, past)
                if doubtful:
                    raise doubtful_parent_conflict(
                        identities, self._describe_child(values), self._key.child, *doubtful
                    )

    def _check_later_rows(self, connection: apsw.Connection, identities: Identities) -> None:
        """Where a key passes back to an earlier parent, require its children to be those from before the mistake."""
        key = self._key
        parent, child = identities.table(END, key.parent), identities.table(START, key.child)
        if parent is None:
            return

        @lru_cache(_REMEMBERED_PARENTS)
        def has_kept_key(*values: Any) -> bool:
            past = identities.read_past(END, parent, self._is_parent, values)
            live = identities.read_live(parent, self._is_parent, values)
            return bool(past and live and parent.key_of(past) == parent.key_of(live))

        def is_earlier_child(values: Sequence[Any]) -> bool:
            if child is None or not child.key:
                return False
            condition = f"{equal_to(key.child_columns)} AND {child.key_condition()}"
            with contextlib.suppress(apsw.SQLError):  # the reference is a later column
                past = identities.read_past(START, child, condition, values)
                return bool(
                    past and identities.is_same(child, past, identities.read_live(child, condition, values))
                )
            return False

        noted = self._noted(f"NOT is_reference AND {self._has_parent}")
        children = self._read_children(connection, noted, (*key.child_columns, *(child.key if child else ())))
        with contextlib.closing(children):
            for values in children:
                reference = values[: len(key.child_columns)]
                if (self._may_be_replaced or not has_kept_key(*reference)) and not is_earlier_child(values):
                    raise UndoConflict(
                        f"{self._describe_child(reference)} is new or has changed, and could pass to another parent: "
                        f"the changes may have given that key to another row of {key.parent!r}",
                        key.parent,
                        _ONE_COMMIT_ADVICE,
                    )

    def _check_lost_rows(self, connection: apsw.Connection, identities: Identities) -> None:
        """Require such parents to have all their earlier children. A later DELETE may have removed only a twin."""
        key = self._key
        if (child := identities.table(START, key.child)) is None or not {*map(fold, key.child_columns)} <= {
            *map(fold, child.columns)
        }:
            return
        noted = self._noted(f"NOT is_reference AND {self._has_parent}")
        lost = -sum(1 for _ in self._read_children(connection, noted, key.child_columns))
        row = f"({', '.join('?' * len(self._names))})"
        with contextlib.closing(
            connection.execute(f"SELECT DISTINCT * FROM ({noted})", can_cache=False)
        ) as cursor:
            while parents := [*islice(cursor, _VALUES_PER_QUERY // len(self._names))]:
                condition = (
                    f"({column_list(key.child_columns)}) IN (VALUES {', '.join([row] * len(parents))})"
                )
                lost += identities.count_past(START, child, condition, [*chain(*parents)])
        if lost > 0:
            raise UndoConflict(
                f"a row of {key.child!r} has left its parent since, and may have to return: "
                f"the changes may have given its parent's key to another row of {key.parent!r}",
                key.parent,
                _ONE_COMMIT_ADVICE,
            )


def doubtful_parent_conflict(
    identities: Identities, row: str, table: str, parent: Table, past: Row
) -> UndoConflict:
    """Return the error for a row whose parent may have been replaced. `row` describes that row of `table`."""
    doubt = identities.describe_doubt(parent.name)
    reason = f"{row} belongs to {describe_row(parent, past)}, which has changed and {doubt}"
    return UndoConflict(reason, table, DOUBTFUL_PARENT_ADVICE)


def plan_foreign_key_checks(
    connection: apsw.Connection, tables: Collection[str], replaced: Collection[str], prefix: str
) -> list[ForeignKeyCheck]:
    """Return the checks of the foreign keys from or to some tables. `prefix` starts the names of the notes."""
    found: list[ForeignKeyCheck] = []
    for key in read_foreign_keys(connection, "main"):
        if fold(key.child) not in tables and fold(key.parent) not in tables:
            continue
        if not key.parent:
            raise UndoConflict(
                f"a foreign key of {key.child!r} refers to a table that does not exist", key.child
            )
        if not all(key.parent_columns):
            reason = f"a foreign key of {key.child!r} does not match the key of {key.parent!r}"
            raise UndoConflict(reason, key.child)
        found.append(ForeignKeyCheck(key, f"{prefix}keys_{len(found)}", fold(key.parent) in replaced))
    return found
