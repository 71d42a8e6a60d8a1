"""The rule for `DROP TABLE`: it changes no other table, and with foreign keys on it leaves no new orphans.

SQLite would run every ON DELETE action of the table's rows, so a table rebuild would delete the child rows. Here the
statement runs without foreign keys. SQLite's count of violations misses such a drop, so the database's orphans are
counted before it and at the commit.

Tools such as drizzle-kit commit each statement of a rebuild separately. While a referenced table is missing, its copy
therefore stands in for it, and every schema statement is checked in the same way.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from itertools import groupby, islice
from typing import Final, NamedTuple, cast

import apsw

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.connection import enforces_foreign_keys
from raylite.actors.sqlite.extension import EngineExtension
from raylite.actors.sqlite.internal_sql import InternalSqlRunner
from raylite.actors.sqlite.pragmas import DEFER_FOREIGN_KEYS_PRAGMA
from raylite.actors.sqlite.schema import configured
from raylite.protocol.errors import ConstraintError
from raylite.protocol.query import Value
from raylite.protocol.sql.tokens import first_word, quote_identifier, tokens, unquote_token

_MAX_DROP_TABLE_TOKENS: Final = 7
_COPY_MARKER_PATTERN: Final = re.compile(r"(?:^|_)(?:new|tmp|temp|temporary)(?:_|$)", re.IGNORECASE)
"""The word that Drizzle, Prisma, Alembic, TypeORM and SQLite's manual add to a table's name for its copy."""
_TABLES_SQL: Final = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage"
_IS_TABLE_SQL: Final = f"{_TABLES_SQL} AND name = ? COLLATE NOCASE"
_POSSIBLE_COPIES_SQL: Final = f"{_TABLES_SQL} AND (name LIKE '%new%' OR name LIKE '%t%mp%')"
_FOREIGN_KEYS_SQL: Final = """SELECT child.name, k.id, k."table", k."from", k."to"
    FROM sqlite_schema AS child, temp.pragma_foreign_key_list(child.name) AS k
    WHERE child.type = 'table' AND child.rootpage ORDER BY 1, 2, k.seq"""
_IS_REFERENCED_SQL: Final = """SELECT 1 FROM sqlite_schema AS child, temp.pragma_foreign_key_list(child.name) AS k
    WHERE child.type = 'table' AND instr(lower(child.sql), lower(?2)) AND k."table" = ?1 COLLATE NOCASE LIMIT 1"""
_PRIMARY_KEY_SQL: Final = "SELECT name FROM temp.pragma_table_info(?) WHERE pk ORDER BY pk"
_HAS_COLUMN_SQL: Final = "SELECT 1 FROM temp.pragma_table_xinfo(?) WHERE name = ? COLLATE NOCASE"


class _ForeignKey(NamedTuple):
    """A foreign key. `parent_columns` is empty if it refers to the primary key."""

    child: str
    parent: str
    columns: list[str]
    parent_columns: list[str]


class TableDrops(EngineExtension):
    """Applies the rule on the write connection.

    Attributes:
        old_orphans: The orphans by child and parent table before the transaction's first drop. None if it has had none.
    """

    def __init__(self, connection: Connection, internal: InternalSqlRunner) -> None:
        self._connection = connection
        self._internal = internal
        self.old_orphans: Counter[tuple[str, str]] | None = None

    def should_wrap_statement(self, sql: str) -> bool:
        if not enforces_foreign_keys(self._connection):
            return False
        table = dropped_table(sql)
        return (table is not None and self._is_referenced(table)) or self._has_unfinished_rebuild()

    def should_wrap_script_statements(self, sql: str) -> bool:
        return "drop" in sql.lower() or self._has_unfinished_rebuild()

    @contextmanager
    def wrap_statement(self, sql: str) -> Generator[None]:
        has_deferred_violation = self._connection.status(apsw.SQLITE_DBSTATUS_DEFERRED_FKS)[0]
        if self.old_orphans is None:
            self.old_orphans = Counter() if has_deferred_violation else self._count_all_orphans()
        is_drop = dropped_table(sql) is not None
        with configured(self._connection, {apsw.SQLITE_DBCONFIG_ENABLE_FKEY: 0} if is_drop else {}):
            yield
        if (
            is_drop and has_deferred_violation
        ):  # the drop may have removed the violation, so reset SQLite's count
            was_on = self._internal.select_integer(f"PRAGMA {DEFER_FOREIGN_KEYS_PRAGMA}")
            self._internal.execute(
                f"PRAGMA {DEFER_FOREIGN_KEYS_PRAGMA}=0; PRAGMA {DEFER_FOREIGN_KEYS_PRAGMA}={was_on}"
            )

    def check_child_rows(self) -> None:
        """Raise `ConstraintError` if the transaction has dropped a table and left new orphans. Then forget the drop."""
        old, self.old_orphans = self.old_orphans, None
        if old is not None and (orphans := self._count_all_orphans()).total() > old.total():
            [((child, parent), _)] = (orphans - old).most_common(1)
            raise ConstraintError(
                f"FOREIGN KEY constraint failed: the schema change would leave rows of {child!r} without their parents "
                f"in {parent!r}. To drop a table, delete or drop its child rows first. To rebuild it, copy all of its "
                "rows, and give the copy the table's name in the same transaction",
                apsw.SQLITE_CONSTRAINT_FOREIGNKEY,
            )

    def _is_referenced(self, table: str) -> bool:
        # However a definition quotes the name, it contains this part. Skipping the others keeps large schemas fast.
        return bool(self._select(_IS_REFERENCED_SQL, table, re.split(r"\W", table)[0]))

    def _has_unfinished_rebuild(self) -> bool:
        return any(self._is_referenced(table) for table, _ in self._stand_ins())

    def _stand_ins(self) -> set[tuple[str, str]]:
        """Return the name of each missing table that has a copy, together with the copy's name."""
        return {
            (table, copy)
            for copy in self._select(_POSSIBLE_COPIES_SQL)
            for marker in _COPY_MARKER_PATTERN.finditer(copy)
            for part in (copy[: marker.start()], copy[marker.end() :])
            for table in (part, part.strip("_"))
            if table and not self._select(_IS_TABLE_SQL, table)
        }

    def _count_all_orphans(self) -> Counter[tuple[str, str]]:
        counts = Counter[tuple[str, str]]()
        stand_ins = self._stand_ins()
        for key in self._foreign_keys():
            parents = [copy for table, copy in stand_ins if table.lower() == key.parent.lower()] or [
                key.parent
            ]
            counts[key.child, key.parent] += min(self._count_orphans(key, one) for one in parents)
        return counts

    def _count_orphans(self, key: _ForeignKey, parent: str) -> int:
        """Count the references that have no row in the table `parent`.

        `PRAGMA foreign_key_check` cannot look in another table, and fails until the parent's unique indexes exist.
        """
        names = key.parent_columns or self._select(_PRIMARY_KEY_SQL, parent)
        values = [f"c.{quote_identifier(one)}" for one in key.columns]
        source = f"{quote_identifier(key.child)} AS c"
        conditions = [f"{one} NOT NULL" for one in values]
        if len(names) == len(values) and all(self._select(_HAS_COLUMN_SQL, parent, one) for one in names):
            # As in a foreign key, the parent's affinity and collation apply.
            pairs = [f"p.{quote_identifier(name)} = +{one}" for name, one in zip(names, values, strict=True)]
            source += f" LEFT JOIN {quote_identifier(parent)} AS p ON {' AND '.join(pairs)}"
            conditions.append(f"p.{quote_identifier(names[0])} IS NULL")
        [(count,)] = self._internal.execute(f"SELECT count(*) FROM {source} WHERE {' AND '.join(conditions)}")
        return cast("int", count)

    def _foreign_keys(self) -> list[_ForeignKey]:
        rows = cast("list[tuple[str, int, str, str, str | None]]", self._internal.execute(_FOREIGN_KEYS_SQL))
        keys = []
        for (child, _, parent), group in groupby(rows, lambda row: row[:3]):
            pairs = [row[3:] for row in group]
            keys.append(
                _ForeignKey(
                    child, parent, [one for one, _ in pairs], [to for _, to in pairs if to is not None]
                )
            )
        return keys

    def _select(self, sql: str, *params: Value) -> list[str]:
        return [str(row[0]) for row in self._internal.execute_with_params(sql, *params)]


def dropped_table(sql: str) -> str | None:
    """Return the name in a DROP TABLE statement, or None for any other statement."""
    if first_word(sql) != "DROP":
        return None
    words = [*islice((one for one in tokens(sql) if one.text != ";"), _MAX_DROP_TABLE_TOKENS)]
    return unquote_token(words[-1]) if len(words) > 2 and words[1].text.upper() == "TABLE" else None
