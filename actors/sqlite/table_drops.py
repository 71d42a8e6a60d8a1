"""The rule for `DROP TABLE`: it changes no other table, and with foreign keys on it leaves no new orphans.

SQLite would run every ON DELETE action of the table's rows, so a table rebuild would delete the child rows. Here the
statement runs without foreign keys. The rows that referred to the table are checked when the transaction commits.
"""

from __future__ import annotations

import re
from collections.abc import Generator
from contextlib import contextmanager
from itertools import groupby, islice
from typing import Final, NamedTuple, cast

import apsw

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.connection import enforces_foreign_keys
from raylite.actors.sqlite.extension import EngineExtension
from raylite.actors.sqlite.internal_sql import InternalSqlRunner
from raylite.actors.sqlite.schema import configured
from raylite.protocol.errors import ConstraintError
from raylite.protocol.query import Value
from raylite.protocol.sql.tokens import first_word, quote_identifier, tokens, unquote_token

_MAX_DROP_TABLE_TOKENS: Final = 7
_COPY_NAME_PATTERN: Final = r"(.*_)?(new|tmp|temp|temporary)_+{0}|{0}_+(new|tmp|temp)(_.*)?"
"""The names that Drizzle, Prisma, Alembic, TypeORM and SQLite's manual give to the copy of a table."""
_TABLES_SQL: Final = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage"
_REFERENCES_SQL: Final = """SELECT child.name, k.id, k."from", k."to"
    FROM sqlite_schema AS child, temp.pragma_foreign_key_list(child.name) AS k
    WHERE child.type = 'table' AND child.rootpage AND k."table" = ? COLLATE NOCASE ORDER BY 1, 2, k.seq"""
_PRIMARY_KEY_SQL: Final = "SELECT name FROM temp.pragma_table_info(?) WHERE pk ORDER BY pk"
_HAS_COLUMN_SQL: Final = "SELECT 1 FROM temp.pragma_table_xinfo(?) WHERE name = ? COLLATE NOCASE"
_IS_TABLE_SQL: Final = f"{_TABLES_SQL} AND name = ? COLLATE NOCASE"


class _Reference(NamedTuple):
    """A foreign key of the table `child`. `parent_columns` is empty if the key refers to the primary key."""

    child: str
    columns: list[str]
    parent_columns: list[str]


class TableDrops(EngineExtension):
    """Applies the rule on the write connection."""

    def __init__(self, connection: Connection, internal: InternalSqlRunner) -> None:
        self._connection = connection
        self._internal = internal
        # The tables that the transaction has dropped, with the number of orphans that each had before.
        self.old_orphans_by_table: dict[str, int] = {}

    def should_wrap_statement(self, sql: str) -> bool:
        table = dropped_table(sql)
        return table is not None and enforces_foreign_keys(self._connection) and bool(self._references(table))

    def should_wrap_script_statements(self, sql: str) -> bool:
        return "drop" in sql.lower()

    @contextmanager
    def wrap_statement(self, sql: str) -> Generator[None]:
        table = cast("str", dropped_table(sql))
        orphans = sum(self._count_orphans(table, table).values())
        with configured(self._connection, {apsw.SQLITE_DBCONFIG_ENABLE_FKEY: 0}):
            yield
        self.old_orphans_by_table.setdefault(table, orphans)

    def check_child_rows(self) -> None:
        """Raise `ConstraintError` if the transaction's drops have left new orphans. Otherwise forget those drops.

        The parents must be in the table that has the name now. If there is none, they can be in a copy that is yet to
        be renamed, because tools such as drizzle-kit commit each statement of a rebuild separately.
        """
        dropped, self.old_orphans_by_table = self.old_orphans_by_table, {}
        for table, old_orphans in dropped.items():
            orphans = self._count_orphans(table, table)
            if sum(orphans.values()) > old_orphans and not any(
                sum(self._count_orphans(table, copy).values()) <= old_orphans for copy in self._copies(table)
            ):
                child = max(orphans, key=orphans.__getitem__)
                raise ConstraintError(
                    f"FOREIGN KEY constraint failed: DROP TABLE would leave rows of {child!r} without their parents "
                    f"in {table!r}. Delete or drop those rows first. To rebuild the table, copy all of its rows, and "
                    "send the statements in one transaction",
                    apsw.SQLITE_CONSTRAINT_FOREIGNKEY,
                )

    def _copies(self, table: str) -> list[str]:
        if self._select(_IS_TABLE_SQL, table):
            return []
        pattern = re.compile(_COPY_NAME_PATTERN.format(re.escape(table)), re.IGNORECASE)
        return [name for name in self._select(_TABLES_SQL) if pattern.fullmatch(name)]

    def _count_orphans(self, table: str, parent: str) -> dict[str, int]:
        """Count, for each child of `table`, the references that have no row in the table `parent`.

        `PRAGMA foreign_key_check` cannot look in another table, and fails until the parent's unique indexes exist.
        """
        counts: dict[str, int] = {}
        for child, columns, parent_columns in self._references(table):
            keys = parent_columns or self._select(_PRIMARY_KEY_SQL, parent)
            values = [f"c.{quote_identifier(one)}" for one in columns]
            source = f"{quote_identifier(child)} AS c"
            conditions = [f"{one} NOT NULL" for one in values]
            if len(keys) == len(values) and all(self._select(_HAS_COLUMN_SQL, parent, one) for one in keys):
                # As in a foreign key, the parent's affinity and collation apply.
                pairs = [f"p.{quote_identifier(key)} = +{one}" for key, one in zip(keys, values, strict=True)]
                source += f" LEFT JOIN {quote_identifier(parent)} AS p ON {' AND '.join(pairs)}"
                conditions.append(f"p.{quote_identifier(keys[0])} IS NULL")
            [(count,)] = self._internal.execute(
                f"SELECT count(*) FROM {source} WHERE {' AND '.join(conditions)}"
            )
            counts[child] = counts.get(child, 0) + cast("int", count)
        return counts

    def _references(self, table: str) -> list[_Reference]:
        rows = cast(
            "list[tuple[str, int, str, str | None]]",
            self._internal.execute_with_params(_REFERENCES_SQL, table),
        )
        keys = [[*columns] for _, columns in groupby(rows, lambda row: row[:2])]
        return [
            _Reference(key[0][0], [one[2] for one in key], [one[3] for one in key if one[3] is not None])
            for key in keys
        ]

    def _select(self, sql: str, *params: Value) -> list[str]:
        return [str(row[0]) for row in self._internal.execute_with_params(sql, *params)]


def dropped_table(sql: str) -> str | None:
    """Return the name in a DROP TABLE statement, or None for any other statement."""
    if first_word(sql) != "DROP":
        return None
    words = [*islice((one for one in tokens(sql) if one.text != ";"), _MAX_DROP_TABLE_TOKENS)]
    return unquote_token(words[-1]) if len(words) > 2 and words[1].text.upper() == "TABLE" else None
