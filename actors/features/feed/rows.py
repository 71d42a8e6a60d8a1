"""Correct the rows that SQLite's preupdate hook reports for records that predate an ADD COLUMN with a default."""

from __future__ import annotations

from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Row
from raylite.actors.sqlite.internal_sql import InternalSqlRunner, mark_as_cacheable_internal_sql
from raylite.protocol.features.feed import FeedTable
from raylite.protocol.sql.tokens import quote_identifier

_ROWID_COLUMN_ALIASES: Final = ("_rowid_", "rowid", "oid")


class PreupdateRowCorrector:
    """Corrects the rows that SQLite's preupdate hook reports for one table.

    Create it while the table has exactly the definition that `table` gives.

    A record that was written before a column was added has no value for it, and SQL reads the column's default. The
    hook does not quite do the same:

    - It reports an integer default of a REAL column as an integer.
    - Before SQLite 3.55, it reports NULL in a new row. `INSERT INTO a SELECT * FROM b` creates such a row, because it
      copies b's records.
    """

    def __init__(self, table: FeedTable, internal: InternalSqlRunner) -> None:
        self.table = table
        self._internal_sql = internal
        self._real_columns: list[int] = []
        self._last_column_with_default = 0
        self._key_columns: list[int] = []
        self._select_row_sql = ""
        if "DEFAULT" in table.sql.upper():
            self._read_column_metadata()

    def correct_row(self, row: Row | None) -> Row | None:
        """Return a row from SQLite's preupdate hook with the values that a SELECT would return for it."""
        if row is None or not self._real_columns:
            return row
        values = list(row)
        for index in self._real_columns:
            if isinstance(value := values[index], int):
                values[index] = float(value)
        return tuple(values)

    def may_lack_column_defaults(self, inserted: Row) -> bool:
        """Return whether the preupdate hook may have reported NULL in place of a column default of an inserted row."""
        return (
            inserted[-1] is None
            and bool(self._select_row_sql)
            and all(value is None for value in inserted[self._last_column_with_default :])
        )

    def read_stored_row(self, inserted: Row, rowid: int) -> Row:
        """Read an inserted row back from the table, with its column defaults. Call this before its next change."""
        return self._internal_sql.execute_with_params(
            self._select_row_sql, *([inserted[index] for index in self._key_columns] or [rowid])
        )[0]

    def _read_column_metadata(self) -> None:
        table = self.table
        name = apsw.format_sql_value(self.table.name)
        columns = self._internal_sql.execute(f"PRAGMA main.table_xinfo({name})")
        defaults = [index for index, one in enumerate(columns) if str(one[4] or "NULL").upper() != "NULL"]
        if not defaults:
            return
        self._last_column_with_default = defaults[-1]
        self._real_columns = [index for index in defaults if _has_real_affinity(table.types[index])]
        if self._internal_sql.execute(f"PRAGMA main.table_list({name})")[0][4]:  # WITHOUT ROWID
            key = [one for one in self._internal_sql.execute(f"PRAGMA main.index_xinfo({name})") if one[5]]
            self._key_columns = [table.columns.index(str(one[2])) for one in key]
            terms = [
                f"{quote_identifier(str(one[2]))} = ? COLLATE {quote_identifier(str(one[4]))}" for one in key
            ]
        else:
            taken = {column.lower() for column in table.columns}
            terms = [f"{one} = ?" for one in _ROWID_COLUMN_ALIASES if one not in taken][:1]
        if terms:  # the running statement may be halfway through updating the indexes
            source = f"{quote_identifier(table.name)} NOT INDEXED"
            self._select_row_sql = mark_as_cacheable_internal_sql(
                f"SELECT * FROM {source} WHERE {' AND '.join(terms)}"
            )


def _has_real_affinity(declared: str) -> bool:
    declared = declared.upper()
    return any(part in declared for part in ("REAL", "FLOA", "DOUB")) and not any(
        part in declared for part in ("INT", "CHAR", "CLOB", "TEXT", "BLOB")
    )
