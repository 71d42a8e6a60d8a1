"""Finds out what deleting rows would do, and deletes them only with that effect."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import Final

from raylite.client.sync import Database
from raylite.protocol.errors import ParameterError
from raylite.protocol.sql.tokens import quote_identifier
from raylite.protocol.wording import count_with_noun
from raylite.ui.constraints import read_foreign_keys
from raylite.ui.table_sql import BoundSql, KeyAndCellValues, Table, describe_table, fetch_rows, prepare

_TIMEOUT_SECONDS: Final = 10.0
"""The time limit of a deletion and of its trial. Other writes wait for both."""
_CASCADING_TABLES_SQL: Final = """SELECT DISTINCT t.name FROM sqlite_schema AS t, pragma_foreign_key_list(t.name) AS f
WHERE t.type = 'table' AND f.on_delete = 'CASCADE' AND f."table" = ? COLLATE NOCASE ORDER BY 1"""


@dataclass(frozen=True)
class DeletionEffect:
    """What a deletion does.

    Attributes:
        rows: The number of selected rows.
        cascaded: The number of further rows that ON DELETE CASCADE removes, by table.
        changes: The number of all changes, including those of triggers.
    """

    rows: int
    cascaded: Mapping[str, int]
    changes: int

    @property
    def warnings(self) -> list[str]:
        """A sentence for each effect beyond the deletion of the selected rows."""
        total = sum(self.cascaded.values())
        found = []
        if total:
            tables = ", ".join(f"{count:,} in {name}" for name, count in self.cascaded.items())
            found.append(f"This also deletes {count_with_noun(total, 'row')} by cascade: {tables}.")
        if (others := self.changes - self.rows - total) > 0:
            found.append(f"Triggers or foreign keys make {count_with_noun(others, 'other change')}.")
        return found


def delete_rows(
    database: Database, table: Table, rows: Sequence[KeyAndCellValues], accepted: DeletionEffect | None
) -> DeletionEffect:
    """Delete rows and return the effect. Roll the deletion back unless its effect is the accepted one."""
    statements = [
        _count_by_table_sql(database, table, rows),
        *map(table.find_row_sql, rows),
        *map(table.delete_sql, rows),
    ]
    with database.transaction() as transaction:
        removed, *results = transaction.batch(
            [prepare(transaction, one) for one in statements], timeout=_TIMEOUT_SECONDS
        )
        if not all(one.rows for one in results[: len(rows)]):
            raise ParameterError(
                "a selected row has been changed or deleted", "Refresh, and select the rows again."
            )
        counts = {str(name): int(count or 0) for name, count in removed.rows}
        counts[table.name] -= len(rows)
        effect = DeletionEffect(
            len(rows),
            {name: count for name, count in counts.items() if count > 0},
            sum(one.meta.changes for one in results[len(rows) :]),
        )
        if effect != accepted:
            transaction.rollback()
    return effect


def cascading_tables(database: Database, parent: str) -> list[str]:
    """Return the tables that refer to a table with ON DELETE CASCADE."""
    return [str(name) for (name,) in fetch_rows(database, BoundSql(_CASCADING_TABLES_SQL, (parent,)))]


def _count_by_table_sql(database: Database, root: Table, rows: Sequence[KeyAndCellValues]) -> BoundSql:
    """Build a query for the number of rows that each table would lose.

    It follows the foreign keys, so it reads no more than the deletion does. Its UNION ends cycles.
    """
    tables = [root]
    joins: list[tuple[Table, str]] = []
    for parent in tables:  # the list grows
        for name in cascading_tables(database, parent.name):
            child = describe_table(database, name)
            if child.key_columns:
                joins += [(child, one) for one in _joins_to_child(database, parent, child)]
                if child not in tables:
                    tables.append(child)
    keys = [f"key{index}" for index in range(max(len(one.key_columns) for one in tables))]

    def select(table: Table) -> str:
        values = (
            "NULL" if name is None else f"+t.{quote_identifier(name)} COLLATE BINARY"
            for name, _ in zip_longest(table.key_columns, keys)
        )
        return f"SELECT {_quote_text(table.name)}, {', '.join(values)}"

    where, params = root.any_key_condition(rows)
    selected = f"{select(root)} FROM main.{quote_identifier(root.name)} AS t WHERE {where}"
    steps = " UNION ".join([selected, *(f"{select(child)} {join}" for child, join in joins)])
    count = f"WITH RECURSIVE gone (name, {', '.join(keys)}) AS ({steps}) SELECT name, count(*) FROM gone GROUP BY 1"
    return BoundSql(count, params)


def _joins_to_child(database: Database, parent: Table, child: Table) -> list[str]:
    """Return a FROM clause for each cascading key, in which `t` has the children of the rows in `gone`."""
    is_gone = [
        f"p.{quote_identifier(name)} = gone.key{index}" for index, name in enumerate(parent.key_columns)
    ]
    joins = []
    for key in read_foreign_keys(database, child.name):
        if (key.parent, key.on_delete) == (parent.name, "CASCADE") and key.parent_columns:
            # The parent is on the left, because a foreign key compares with the parent's collation.
            refers = [
                f"p.{quote_identifier(target)} = t.{quote_identifier(column)}"
                for target, column in zip(key.parent_columns, key.columns, strict=False)
            ]
            joins.append(
                f"FROM gone CROSS JOIN main.{quote_identifier(parent.name)} AS p "
                f"CROSS JOIN main.{quote_identifier(child.name)} AS t "
                f"WHERE gone.name = {_quote_text(parent.name)} AND {' AND '.join(is_gone + refers)}"
            )
    return joins


def _quote_text(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"
