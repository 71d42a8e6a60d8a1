"""Enforce foreign keys during a SQL file, so that tables and rows can come in any order, in linear time.

Actions such as ON DELETE CASCADE run at their statement, but violations count only at the end. SQLite tracks deferred
violations with a counter, and while the counter is not zero, every inserted parent row scans its child tables. So the
counter is reset as soon as it rises, and the rows themselves are checked before the commit.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.connection import set_foreign_key_enforcement
from raylite.actors.sqlite.internal_sql import InternalSqlRunner
from raylite.actors.sqlite.pragmas import DEFER_FOREIGN_KEYS_PRAGMA
from raylite.protocol.errors import ConstraintError
from raylite.protocol.sql.tokens import quote_identifier

_INSERT_KEYWORDS: Final = ("INSERT", "REPLACE")
_AUTHORIZER_WRITE_ACTIONS: Final = frozenset(
    (apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE, apsw.SQLITE_DROP_TABLE)
)
_TABLE_NAMES_SQL: Final = "SELECT name FROM sqlite_schema WHERE type = 'table'"
_FOREIGN_KEY_REFERENCES_SQL: Final = """
    SELECT child.name, key."table" FROM sqlite_schema AS child, temp.pragma_foreign_key_list(child.name) AS key
    WHERE child.type = 'table'
"""


class ImportForeignKeyChecker:
    """Enforces foreign keys while a SQL file is imported. They are on until the file switches them off.

    The constructor's `run` argument executes one statement.
    """

    def __init__(
        self, connection: Connection, internal: InternalSqlRunner, run: Callable[[str], None]
    ) -> None:
        self._connection = connection
        self._internal_sql = internal
        self._run_statement = run
        self._is_enforcing = True
        self._is_off_until_commit = self._needs_violation_check = False
        self._tables_before_import: set[str] = set()
        self._changed_tables: set[str] = set()
        # About the current statement:
        self._is_statement_compiled = self._statement_only_inserts = self._is_off_for_statement = False

    def start_deferring_violations(self) -> None:
        """Start deferring foreign key violations until the end of the import. The transaction must be open."""
        self._internal_sql.execute(f"PRAGMA {DEFER_FOREIGN_KEYS_PRAGMA}=ON")
        self._tables_before_import = self._read_table_names()

    def apply_foreign_keys_pragma(self, *, on: bool, in_transaction: bool) -> None:
        """Apply `PRAGMA foreign_keys`. `in_transaction` is True between the file's own BEGIN and COMMIT."""
        if on == self._is_enforcing:
            return
        if not in_transaction:
            self.check_changed_tables()
            self._set_enforcement(on)
        elif on:
            self.resume_enforcement()
        else:
            # SQLite would ignore OFF here, and a DELETE would cascade. Honour it until COMMIT.
            self._is_off_until_commit = True
            self._set_enforcement(False)

    def resume_enforcement(self) -> None:
        """Switch foreign keys on again if the imported file switched them off inside its own transaction.

        SQLite itself ignores that PRAGMA in a transaction, so the file must not leave violations. The changed
        tables are therefore checked before the import commits.
        """
        if self._is_off_until_commit:
            self._is_off_until_commit = False
            self._needs_violation_check = True
            self._set_enforcement(True)

    def run_imported_statement(self, word: str, sql: str) -> None:
        """Run one statement of the file, and note whether foreign keys must be checked later.

        `word` is the statement's first keyword.
        """
        self._is_statement_compiled = False
        self._statement_only_inserts = word in _INSERT_KEYWORDS
        try:
            self._run_statement(sql)
        except apsw.SQLError:
            # SQLite cannot compile an INSERT before the parent table and its unique index exist.
            if self._is_statement_compiled or word not in _INSERT_KEYWORDS or not self._is_enforcing:
                raise
            self._skip_enforcement_for_statement()
            self._run_statement(sql)
        finally:
            if self._is_off_for_statement:
                self._is_off_for_statement = False
                set_foreign_key_enforcement(self._connection, True)
        if self._is_enforcing and self._connection.status(apsw.SQLITE_DBSTATUS_DEFERRED_FKS)[0]:
            self._needs_violation_check = True
            self._internal_sql.execute(
                f"PRAGMA {DEFER_FOREIGN_KEYS_PRAGMA}=OFF; PRAGMA {DEFER_FOREIGN_KEYS_PRAGMA}=ON"
            )

    def record_authorizer_action(self, action: int, first: str | None, second: str | None) -> None:
        """Record which table an authorizer action changes, including the actions of triggers and foreign keys."""
        if action in _AUTHORIZER_WRITE_ACTIONS:
            self._changed_tables.add((first or "").lower())
            self._statement_only_inserts &= action == apsw.SQLITE_INSERT
        elif action == apsw.SQLITE_ALTER_TABLE:
            self._changed_tables.add((second or "").lower())

    def on_statement_compiled(self, _cursor: apsw.Cursor) -> None:
        """Switch foreign keys off for the statement that is about to run, if a later check of the rows suffices.

        That check is `PRAGMA foreign_key_check` on the affected tables, before the commit.
        """
        self._is_statement_compiled = True
        if not self._is_enforcing or self._is_off_for_statement:
            return
        # A statement without actions gains nothing from the counter once the rows must be checked anyway.
        if self._statement_only_inserts and self._needs_violation_check:
            self._skip_enforcement_for_statement()

    def check_changed_tables(self) -> None:
        """Raise `ConstraintError` if a table that the import affected violates a foreign key.

        Does nothing unless the import has postponed a check, for example to run without foreign keys.
        """
        if not self._needs_violation_check:
            return
        changed = self._changed_tables | (self._read_table_names() - self._tables_before_import)
        children = {
            child
            for child, parent in self._read_child_and_parent_tables()
            if {child.lower(), parent.lower()} & changed
        }
        for child in sorted(children):
            if not self._internal_sql.execute(f"SELECT 1 FROM {quote_identifier(child)} LIMIT 1"):
                continue  # the check would reject a key without a unique index even though no row uses it
            check = f"SELECT * FROM temp.pragma_foreign_key_check({apsw.format_sql_value(child)}) LIMIT 1"
            for _, rowid, parent, _ in self._internal_sql.execute(check):
                row = "a row" if rowid is None else f"rowid {rowid!r}"
                message = f"FOREIGN KEY constraint failed: {row} of {child!r} has no parent in {parent!r}"
                raise ConstraintError(message, apsw.SQLITE_CONSTRAINT_FOREIGNKEY, -1)
        self._needs_violation_check = False

    def _skip_enforcement_for_statement(self) -> None:
        """Run the current statement without foreign keys. SQLite compiles it again."""
        self._is_off_for_statement = self._needs_violation_check = True
        set_foreign_key_enforcement(self._connection, False)

    def _set_enforcement(self, on: bool) -> None:
        self._is_enforcing = on
        set_foreign_key_enforcement(self._connection, on)

    def _read_child_and_parent_tables(self) -> list[tuple[str, str]]:
        return [
            (str(child), str(parent))
            for child, parent in self._internal_sql.execute(_FOREIGN_KEY_REFERENCES_SQL)
        ]

    def _read_table_names(self) -> set[str]:
        return {str(name).lower() for (name,) in self._internal_sql.execute(_TABLE_NAMES_SQL)}
