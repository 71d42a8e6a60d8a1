"""Run a SQL file as one transaction while following the file's own BEGIN, COMMIT and foreign key PRAGMAs.

SQLite would reject or ignore those statements inside the enclosing transaction. So `FileTransaction.authorize`
compiles them to no-ops, and `FileTransaction.before_statement` gives them their meaning.
"""

from __future__ import annotations

from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.authorizer import Authorizer
from raylite.actors.sqlite.connection import enforce_foreign_keys, enforces_foreign_keys
from raylite.actors.sqlite.internal_sql import InternalSql
from raylite.actors.sqlite.pragmas import DEFER_FOREIGN_KEYS, FOREIGN_KEYS, Pragma, is_on
from raylite.policies.errors import ConstraintError, StatementError

_WRITES: Final = frozenset(
    (apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE, apsw.SQLITE_DROP_TABLE)
)
_TABLES: Final = "SELECT name FROM sqlite_schema WHERE type = 'table'"
_REFERENCES: Final = """
    SELECT child.name, key."table" FROM sqlite_schema AS child, pragma_foreign_key_list(child.name) AS key
    WHERE child.type = 'table'
"""
_IS_PARENT: Final = f"""
    {_REFERENCES} AND key."table" = {{name}} COLLATE NOCASE AND {{name}} IN ({_TABLES}) LIMIT 1
"""
_VIOLATION: Final = "FOREIGN KEY constraint failed"


class FileTransaction:
    """The transaction of one SQL file. Foreign keys start on, with checks deferred so that rows load in any order.

    SQLite tracks deferred violations with a mere counter. `PRAGMA defer_foreign_keys=OFF` resets it, and deleting an
    old orphan cancels out a new one. So once any statement has left a violation, the rows themselves are checked.
    """

    def __init__(self, connection: Connection, authorizer: Authorizer, internal: InternalSql) -> None:
        self._connection, self._authorizer, self._internal = connection, authorizer, internal
        self._intercepted: Pragma | str | None = None
        self._awaits_commit = self._keys_suspended = False
        self._needs_check = False
        self._was_switched_off = self._drop_suspends_keys = False
        self._dropped_table: str | None = None
        self._initial_tables: set[str] = set()
        self._changed_tables: set[str] = set()

    def begin(self) -> None:
        """Open the enclosing transaction."""
        self._internal.once("BEGIN IMMEDIATE")
        self._internal.once(f"PRAGMA {DEFER_FOREIGN_KEYS}=ON")
        self._initial_tables = self._tables()

    def authorize(
        self, action: int, first: str | None, second: str | None, database: str | None, trigger: str | None
    ) -> int:
        """Act as SQLite's authorizer: intercept control statements, and leave the rest to the engine's authorizer."""
        if self._authorizer.own:
            return apsw.SQLITE_OK
        name = (first or "").lower()
        if action in _WRITES:
            self._changed_tables.add(name)
            if action == apsw.SQLITE_DROP_TABLE:
                self._dropped_table = first
        elif action == apsw.SQLITE_ALTER_TABLE:
            self._changed_tables.add((second or "").lower())
        elif action == apsw.SQLITE_TRANSACTION and first != "ROLLBACK":
            self._intercepted = first
            return apsw.SQLITE_IGNORE
        elif action == apsw.SQLITE_PRAGMA and name in (FOREIGN_KEYS, DEFER_FOREIGN_KEYS):
            self._intercepted = Pragma(name, second)
            return apsw.SQLITE_IGNORE
        return self._authorizer(action, first, second, database, trigger)

    def before_statement(self, cursor: apsw.Cursor) -> None:
        """Carry out the statement that was just compiled, if it was intercepted."""
        self._needs_check = self._needs_check or self._has_violation()
        statement, self._intercepted = self._intercepted, None
        # BEGIN changes no row, and switching keys would make SQLite compile, and so report, it twice.
        if self._drop_suspends_keys and statement != "BEGIN":
            self._drop_suspends_keys = False
            enforce_foreign_keys(self._connection, True)
        if isinstance(statement, Pragma):
            self._apply_pragma(statement)
        elif statement is not None and not cursor.is_explain:
            if statement == "BEGIN" and self._awaits_commit:
                raise StatementError(
                    "cannot start a transaction within a transaction: the previous BEGIN has no COMMIT"
                )
            self._awaits_commit = statement == "BEGIN"
            self._resume_keys()
        dropped, self._dropped_table = self._dropped_table, None
        if dropped is not None and not cursor.is_explain:
            self._protect_child_rows(dropped)

    def commit(self) -> None:
        """Commit, unless the file is incomplete (`StatementError`) or leaves orphan rows (`ConstraintError`)."""
        if self._awaits_commit:
            raise StatementError(
                "the SQL file ends inside a transaction, so the file may be truncated. "
                "Import a complete copy, or add the missing COMMIT"
            )
        self._check_foreign_keys()
        self._internal.once("COMMIT")

    def _apply_pragma(self, pragma: Pragma) -> None:
        # This must be idempotent: a changed setting makes SQLite compile, and so report, the same PRAGMA again.
        if pragma.value is None:
            return
        wanted = is_on(pragma.value)
        self._was_switched_off |= pragma.name == FOREIGN_KEYS and not wanted
        if pragma.name == DEFER_FOREIGN_KEYS:
            self._internal.once(f"PRAGMA {DEFER_FOREIGN_KEYS}={wanted}")
        elif wanted == enforces_foreign_keys(self._connection):
            return
        elif not self._awaits_commit:
            self._check_foreign_keys()
            enforce_foreign_keys(self._connection, wanted)
        elif wanted:
            self._resume_keys()
        else:
            # SQLite would ignore OFF here, and a table rebuild would delete the child rows. Honour it until COMMIT.
            self._keys_suspended = True
            enforce_foreign_keys(self._connection, False)

    def _protect_child_rows(self, table: str) -> None:
        """Suspend foreign keys for the DROP TABLE of a parent, if the file has switched them off before.

        Such a file rebuilds tables. Drizzle switches keys on again after the first of several rebuilds, and the
        later ones would delete their child rows. A drop that is no rebuild leaves orphans, and fails the check.
        """
        if not (self._was_switched_off and enforces_foreign_keys(self._connection)):
            return
        # SQLite reports a drop again when keys are switched. That report arrives here after the table is gone.
        if self._internal.once(_IS_PARENT.format(name=apsw.format_sql_value(table))):
            self._drop_suspends_keys = self._needs_check = True
            enforce_foreign_keys(self._connection, False)

    def _resume_keys(self) -> None:
        """End an OFF that came after the file's BEGIN. SQLite would have left no orphan, so the rows are checked."""
        if self._keys_suspended:
            self._keys_suspended, self._needs_check = False, True
            enforce_foreign_keys(self._connection, True)

    def _check_foreign_keys(self) -> None:
        """Raise if a deferred violation remains. Tables that the file cannot have affected are not read."""
        if not (self._needs_check or self._has_violation()):
            return
        changed = self._changed_tables | (self._tables() - self._initial_tables)
        children = {
            str(child)
            for child, parent in self._internal.once(_REFERENCES)
            if str(child).lower() in changed or str(parent).lower() in changed
        }
        for child in sorted(children):
            check = f"SELECT * FROM pragma_foreign_key_check({apsw.format_sql_value(child)}) LIMIT 1"
            for _, rowid, parent, _ in self._internal.once(check):
                row = "a row" if rowid is None else f"rowid {rowid!r}"
                message = f"{_VIOLATION}: {row} of {child!r} has no parent in {parent!r}"
                raise ConstraintError(message, apsw.SQLITE_CONSTRAINT_FOREIGNKEY, -1)
        if self._has_violation():  # for example, a parent table was dropped and replaced
            raise ConstraintError(_VIOLATION, apsw.SQLITE_CONSTRAINT_FOREIGNKEY, -1)
        self._needs_check = False

    def _has_violation(self) -> bool:
        return bool(self._connection.status(apsw.SQLITE_DBSTATUS_DEFERRED_FKS)[0])

    def _tables(self) -> set[str]:
        return {str(name).lower() for (name,) in self._internal.once(_TABLES)}
