"""A consumer of the change feed that rebuilds tables in memory, and fails on any change that does not fit."""

import sqlite3
from collections import Counter
from contextlib import closing


class Mirror:
    """Tables as multisets of rows. Rows are compared by `repr`, so 1 differs from 1.0.

    Attributes:
        cursor: The cursor of the last change that was applied.
        applied: The number of changes that were applied.
    """

    def __init__(self, tables, rows, cursor):
        self.columns = {name: table["columns"] for name, table in tables.items()}
        self._rows = {name: {} for name in tables}
        self.cursor, self.applied = cursor, 0
        for table, row in rows:
            self._add(table, row)

    @classmethod
    def of(cls, snapshot):
        return cls(snapshot.tables, snapshot, snapshot.cursor)

    @classmethod
    async def of_async(cls, snapshot):
        async with snapshot:
            return cls(snapshot.tables, [row async for row in snapshot], snapshot.cursor)

    def rows(self, table):
        return [row for equal in self._rows[table].values() for row in equal]

    def apply(self, change):
        assert change.cursor > self.cursor, f"{change} does not follow {self.cursor}"
        self.cursor, self.applied = change.cursor, self.applied + 1
        if change.op == "schema":
            self._migrate(change.old, change.new)
            return
        expected = {"insert": (False, True), "update": (True, True), "delete": (True, False)}[change.op]
        assert (change.old is not None, change.new is not None) == expected, change
        if change.old is not None:
            equal = self._rows[change.table].get(repr(change.old))
            assert equal, f"{change} changes a row that the feed has not delivered"
            equal.pop()
        if change.new is not None:
            self._add(change.table, change.new)

    def check(self, table, rows):
        """Fail unless the table has exactly these rows, given as dicts."""
        mine, theirs = Counter(map(repr, self.rows(table))), Counter(map(repr, rows))
        extra, missing = [*(mine - theirs)][:3], [*(theirs - mine)][:3]
        assert mine == theirs, f"the feed of {table} gave the extra rows {extra}, and lacks {missing}"

    def _add(self, table, row):
        assert [*row] == self.columns[table], f"{row} does not have the columns of {table}"
        self._rows[table].setdefault(repr(row), []).append(row)

    def _migrate(self, old, new):
        rows = []
        if old is not None:
            rows = self.rows(old["name"])
            del self._rows[old["name"]]
            assert self.columns.pop(old["name"]) == old["columns"]
        if new is None:
            return
        name, columns = new["name"], new["columns"]
        assert name not in self.columns, f"{name} was created twice"
        self.columns[name], self._rows[name] = columns, {}
        added = {columns[-1]: _last_default(new)} if old and len(columns) > len(old["columns"]) else {}
        for row in rows:
            if len(columns) == len(row):
                self._add(name, dict(zip(columns, row.values(), strict=True)))
            else:
                self._add(name, {column: (row | added)[column] for column in columns})


def _last_default(table):
    with closing(sqlite3.connect(":memory:")) as scratch:
        scratch.execute(table["sql"])
        *_, (kind, default) = scratch.execute(
            "SELECT type, dflt_value FROM pragma_table_info(?)", [table["name"]]
        )
        scratch.execute(f"CREATE TABLE scratch (x {kind} DEFAULT {default or 'NULL'})")
        scratch.execute("INSERT INTO scratch DEFAULT VALUES")
        return scratch.execute("SELECT x FROM scratch").fetchone()[0]
