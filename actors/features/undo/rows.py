"""Checks and writes the rows of one table in an undo."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from itertools import chain
from typing import Any, Final

import apsw

from raylite.actors.features.undo.compare import Change, changed_positions
from raylite.actors.features.undo.foreign_keys import doubtful_parent_conflict
from raylite.actors.features.undo.identity import Execute, Identities, describe_row
from raylite.actors.features.undo.plan import RowChange, RowFile, UndoPlan
from raylite.actors.features.undo.schema import END, Table, column_list, fold, join_balanced
from raylite.actors.sqlite.apsw_types import Row
from raylite.protocol.errors import UndoConflict
from raylite.protocol.sql.tokens import quote_identifier

_CHANGED: Final = "was changed by a later write"
_TAKEN: Final = "exists again, because of a later write or an earlier undo"


class RowWriter:
    """Writes a plan's rows of one table. `poll` is called between batches, and raises to stop the work."""

    def __init__(
        self, plan: UndoPlan, table: Table, identities: Identities, execute: Execute, poll: Callable[[], None]
    ) -> None:
        self._plan = plan
        self._table = table
        self._identities = identities
        self._execute = execute
        self._poll = poll
        name = fold(table.name)
        self._is_copied = name in plan.copied
        self._may_renumber = name not in plan.with_fixed_rowids
        self._key_positions = [table.columns.index(one) for one in table.key]
        self._target = f"main.{table.quoted}"
        self._where = f"WHERE {table.key_condition()}"
        self._select = f"SELECT {column_list(table.columns)} FROM {self._target} {self._where}"
        # OR ABORT would also override the conflict clauses in triggers.
        self._abort = "OR ABORT" if table.has_conflict_clause else ""

    def check_parents(self) -> None:
        """Raise if a row to change may be the twin of a row whose parent was replaced. Call this before any write."""
        table = self._table
        if self._identities.references(END, table.name):
            for old, _ in chain(
                *(self._read(self._plan.rows, one) for one in (Change.DELETE, Change.UPDATE))
            ):
                assert old is not None, "the row exists at the end of the mistake"
                if parent := self._identities.find_doubtful_ancestor(END, table, old):
                    raise doubtful_parent_conflict(
                        self._identities, describe_row(table, old), table.name, *parent
                    )

    def write(self) -> None:
        """Delete, update and insert. In this order, a row frees its unique values before another one takes them."""
        table, path = self._table, self._plan.rows.path
        delete = f"DELETE FROM {self._target} {self._where}"
        for old, _ in self._read(self._plan.rows, Change.DELETE):
            assert old is not None, "the row exists at the end of the mistake"
            self._execute(delete, self._read_live_row(old, range(len(old)))[1])

        @cache
        def update_sql(*positions: int) -> str:
            assignments = ", ".join(f"{quote_identifier(table.columns[n])} = ?" for n in positions)
            return f"UPDATE {self._abort} {self._target} SET {assignments} {self._where}"

        # A row that needs another's rowid or unique value is taken out until the other rows have changed.
        taken_out = RowFile(path.with_name("taken-out"))
        with taken_out.writing() as put_back_later:
            for old, new in self._read(self._plan.rows, Change.UPDATE):
                assert old is not None, "the row exists at the end of the mistake"
                assert new is not None, "and at its start"
                positions = changed_positions(old, new)
                live, key = self._read_live_row(old, positions)
                if not (table.rowid and positions[0] == 0):
                    try:
                        self._execute(update_sql(*positions), [*(new[n] for n in positions), *key])
                        continue
                    except apsw.ConstraintError:
                        pass
                self._execute(delete, key)
                merged = tuple(new[n] if n in positions else one for n, one in enumerate(live))
                put_back_later(table, Change.INSERT, None, merged)
        returning = chain(self._read(taken_out, Change.INSERT), self._read(self._plan.rows, Change.INSERT))
        self._insert(new for _, new in returning if new is not None)

    def _read(self, file: RowFile, change: Change) -> Iterator[RowChange]:
        for batch in file.read(self._table, change):
            self._poll()
            yield from batch

    def _conflict(self, row: Row, cause: str) -> UndoConflict:
        return UndoConflict(f"{describe_row(self._table, row)} {cause}", self._table.name)

    def _read_live_row(self, old: Row, written: Sequence[int]) -> tuple[Row, list[Any]]:
        """Return a row's current values and its key. Raise unless it is still the row that the mistake left."""
        key = [old[n] for n in self._key_positions]
        try:
            found = self._execute(self._select, key)
        except UnicodeDecodeError:  # the plan has no such text
            raise self._conflict(old, _CHANGED) from None
        if not found:
            raise self._conflict(old, "was deleted by a later write")
        if later := changed_positions(old, found[0]):
            if not {*later}.isdisjoint(written):
                raise self._conflict(old, _CHANGED)
            if not self._identities.is_same(self._table, old, found[0]) or (
                self._table.rowid and later[0] == 0
            ):
                raise self._conflict(
                    old, f"{_CHANGED}, and {self._identities.describe_doubt(self._table.name)}"
                )
            if self._is_copied:
                raise self._conflict(
                    old, f"{_CHANGED}, which may have copied the wrong value into a virtual table"
                )
        return found[0], key

    def _insert(self, rows: Iterable[Row]) -> None:
        """Put rows back. Those whose rowids belong to later rows come last, and get new ones."""
        table = self._table
        renumbered = RowFile(self._plan.rows.path.with_name("renumbered"))
        by_rowid = f"SELECT 1 FROM {self._target} WHERE {quote_identifier(table.rowid)} = ?"
        insert, insert_without_rowid = (
            f"INSERT {self._abort} INTO {self._target} ({column_list(one)}) VALUES ({', '.join('?' * len(one))})"
            for one in (table.columns, table.columns[1:])
        )
        is_keyless = table.key == (table.rowid,)
        with renumbered.writing() as renumber:
            for number, row in enumerate(rows):
                # No key would stop a second undo from adding the rows again.
                if is_keyless and not number and self._has_newer_twin(row):
                    raise self._conflict(row, _TAKEN)
                if not (table.rowid and self._execute(by_rowid, row[:1])):
                    self._insert_row(insert, row, row)
                    continue
                twin = self._identities.read_live(table, table.key_condition(), table.key_of(row))
                if twin and (not is_keyless or self._identities.is_same(table, row, twin)):
                    raise self._conflict(row, _TAKEN)
                if not self._may_renumber:
                    cause = f"needs its rowid {row[0]!r}, to which another table may refer, but that is taken"
                    raise self._conflict(row, _TAKEN if is_keyless else cause)
                renumber(table, Change.INSERT, None, row)
        for _, new in self._read(renumbered, Change.INSERT):
            assert new is not None, "the row exists at the start of the mistake"
            self._insert_row(insert_without_rowid, new[1:], new)

    def _insert_row(self, sql: str, values: Row, row: Row) -> None:
        try:
            self._execute(sql, values)
        except apsw.ConstraintError as error:
            table = self._table
            if table.key != (table.rowid,) and self._execute(self._select, table.key_of(row)):
                raise self._conflict(row, _TAKEN) from None
            raise self._conflict(row, f"would violate a constraint ({error})") from None

    def _has_newer_twin(self, row: Row) -> bool:
        """Return whether a row that was added after the mistake has the same values."""
        table, rowid = self._table, quote_identifier(self._table.rowid)
        last = self._identities.read_past(END, table, f"1 ORDER BY {rowid} DESC", ())
        is_same = join_balanced("AND", [f"{quote_identifier(one)} IS ?" for one in table.columns[1:]])
        sql = f"SELECT 1 FROM {self._target} WHERE {rowid} > ? AND {is_same} LIMIT 1"
        return bool(self._execute(sql, (last[0] if last else 0, *row[1:])))
