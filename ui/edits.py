"""The edited cells that wait for "Save"."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from raylite.client.sync import Database
from raylite.protocol.errors import ParameterError
from raylite.protocol.query import Value
from raylite.protocol.wording import count_with_noun
from raylite.ui.table_sql import KeyAndCellValues, Table, list_tables, prepare
from raylite.ui.values import format_value_for_grid


@dataclass
class _EditedRow:
    """The values that the user saw and the new ones, by column name."""

    table: Table
    key: KeyAndCellValues
    seen: dict[str, Value]
    new: dict[str, Value]

    def __str__(self) -> str:
        pairs = zip(self.table.key_columns, self.key, strict=True)
        key = {one.name: self.seen[one.name] for one in self.table.columns if one.primary_key_position}
        where = (f"{name} = {format_value_for_grid(value)}" for name, value in (key or dict(pairs)).items())
        return f"the row of {self.table.name} with {', '.join(where)}"


class PendingEdits:
    """The unsaved edits of one database, in any number of tables."""

    def __init__(self) -> None:
        self._rows: dict[str, _EditedRow] = {}

    @property
    def tables(self) -> list[str]:
        """The names of the tables that have edits."""
        return [*dict.fromkeys(one.table.name for one in self._rows.values())]

    @property
    def summary(self) -> str:
        """How many cells are edited and where, or "" if none are."""
        count = sum(len(one.new) for one in self._rows.values())
        return f"{count_with_noun(count, 'unsaved change')} in {', '.join(self.tables)}" if count else ""

    def new_values(self, row_id: str) -> dict[str, Value]:
        """Return the unsaved values of a row, by column name."""
        return self._rows[row_id].new if row_id in self._rows else {}

    def stage(self, table: Table, row_id: str, row: KeyAndCellValues, column: str, value: Value) -> None:
        """Record an edit of a row as it was last read. The cell's stored value withdraws an earlier edit."""
        split = len(table.key_columns)
        seen = dict(zip((one.name for one in table.columns), row[split:], strict=True))
        new = {name: one for name, one in self.new_values(row_id).items() if name != column and name in seen}
        # An unsaved value hides what has been stored in its cell since.
        seen |= {name: self._rows[row_id].seen[name] for name in new}
        if (type(value), value) != (type(seen[column]), seen[column]):
            new[column] = value
        self._rows[row_id] = _EditedRow(table, row[:split], seen, new)
        if not new:
            del self._rows[row_id]

    def discard(self, row_ids: Iterable[str] | None = None) -> None:
        """Forget the edits of some rows, by default of all."""
        for one in [*(self._rows if row_ids is None else row_ids)]:
            self._rows.pop(one, None)

    def discard_table(self, name: str) -> None:
        """Forget the edits of one table."""
        self.discard([key for key, one in self._rows.items() if one.table.name == name])

    def save(self, database: Database) -> int:
        """Commit all edits in one transaction, and return their number. After an error, they stay pending."""
        rows = [*self._rows.values()]
        if not rows:
            return 0
        existing = list_tables(database)
        if missing := [name for name in self.tables if name not in existing]:
            raise ParameterError(
                f"the table {missing[0]} has been renamed or dropped",
                "Give it that name again, or discard its changes.",
            )
        updates = [one.table.update_sql([*one.key, *one.seen.values()], one.new) for one in rows]
        with database.transaction() as transaction:
            results = transaction.batch([prepare(transaction, one) for one in updates])
            for row, result in zip(rows, results, strict=True):
                if not result.meta.changes:
                    raise ParameterError(
                        f"{row} has been changed or deleted, or the table ignored the edit",
                        f"Discard your changes in {row.table.name} to see the current values.",
                    )
        self.discard()
        return sum(len(one.new) for one in rows)
