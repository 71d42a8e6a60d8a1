"""Run the statements of a SQL file in one transaction, while following the file's own BEGIN, COMMIT and PRAGMAs.

SQLite would reject or ignore those statements inside the enclosing transaction, so they never reach SQLite. Every
other statement passes the engine's authorizer.
"""

from __future__ import annotations

import re
from typing import Final

import apsw

from raylite.actors.features.files.dump_schema import DumpSchemaRestorer
from raylite.actors.features.files.foreign_keys import ImportForeignKeyChecker
from raylite.actors.features.vectors.libsql.files import has_libsql_graphs, statements_that_drop_libsql_graphs
from raylite.actors.sqlite.authorizer import ALLOWED_PRAGMAS
from raylite.actors.sqlite.control import Action, parse_control
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.pragmas import (
    DEFER_FOREIGN_KEYS_PRAGMA,
    FOREIGN_KEYS_PRAGMA,
    is_pragma_value_on,
    parse_pragma,
)
from raylite.protocol.errors import NotAllowed, StatementError
from raylite.protocol.sql.tokens import first_word, tokens

_VACUUM_PATTERN: Final = re.compile(r"VACUUM(?: MAIN)?(?: ;)?")
_IGNORED_STORAGE_PRAGMAS: Final = frozenset({
    "analysis_limit", "auto_vacuum", "automatic_index", "busy_timeout", "cache_size", "cache_spill",
    "checkpoint_fullfsync", "count_changes", "encoding", "fullfsync", "incremental_vacuum", "journal_mode",
    "journal_size_limit", "locking_mode", "mmap_size", "page_size", "shrink_memory", "synchronous", "temp_store",
    "threads", "wal_autocheckpoint", "wal_checkpoint",
})  # fmt: skip
"""PRAGMAs that tune a connection or a file, which raylite manages. They do not affect the content, and are skipped."""


class SqlFileTransaction:
    """Runs the statements of one imported SQL file, inside the transaction that the import job has opened."""

    def __init__(self, engine: Engine) -> None:
        self._authorizer = engine.authorizer
        self._record_skipped_statement = engine.query_tracer.record_emulated_statement
        self._foreign_keys = ImportForeignKeyChecker(
            engine.connection, engine.internal_sql_runner, engine.run_statement
        )
        self._schema_restorer = DumpSchemaRestorer(engine.connection, engine.internal_sql_runner)
        self._has_unmatched_begin = False
        self._connection = engine.connection
        self._had_libsql_graphs = has_libsql_graphs(engine.connection)
        self.on_statement_compiled = self._foreign_keys.on_statement_compiled
        self._foreign_keys.start_deferring_violations()

    def authorize(
        self, action: int, first: str | None, second: str | None, database: str | None, trigger: str | None
    ) -> int:
        """Act as SQLite's authorizer: note changed tables for the foreign key check, and delegate the decision.

        Return the result code of the connection's usual authorizer.
        """
        if not self._authorizer.is_bypassed:
            self._foreign_keys.record_authorizer_action(action, first, second)
        return self._authorizer(action, first, second, database, trigger)

    def execute(self, sql: str) -> None:
        """Run one statement of the file. `sql` must start with a keyword, not with a comment or a space."""
        word = first_word(sql)
        if self._schema_restorer.intercept_statement(word, sql) or self._intercept_control_statement(
            word, sql
        ):
            self._record_skipped_statement(sql)
            return
        try:
            self._foreign_keys.run_imported_statement(word, sql)
        except apsw.SQLError as error:
            if not self._schema_restorer.create_sequence_table_if_missing(error):
                raise
            self._foreign_keys.run_imported_statement(word, sql)

    def prepare_commit(self) -> None:
        """Prepare to commit the import.

        Raise `StatementError` if the file is incomplete, or `ConstraintError` if a row violates a foreign key.
        """
        if self._has_unmatched_begin:
            raise StatementError(
                "a transaction is still open, so the file may be truncated. "
                "Use a complete copy, or add the missing COMMIT"
            )
        self._schema_restorer.add_pending_virtual_tables()
        if not self._had_libsql_graphs:
            for sql in statements_that_drop_libsql_graphs(self._connection):
                self.execute(sql)
        self._foreign_keys.check_changed_tables()

    def _intercept_control_statement(self, word: str, sql: str) -> bool:
        """Emulate or skip a BEGIN, COMMIT, VACUUM or PRAGMA that cannot run inside the import's transaction.

        Return True if it was handled, and False if SQLite must run it. `word` is its first keyword.
        """
        if word in ("PRAGMA", "EXPLAIN"):  # SQLite applies a setting even under EXPLAIN
            pragma = parse_pragma(sql)
            return pragma is not None and self._apply_pragma(*pragma)
        if word == "VACUUM":
            return _VACUUM_PATTERN.fullmatch(_normalize_case_and_spacing(sql)) is not None
        if (control := parse_control(sql)) is None:
            return False
        if control.action not in (Action.BEGIN, Action.COMMIT) or control.is_read_only:
            raise NotAllowed(
                "BEGIN READONLY" if control.is_read_only else control.action.value,
                "A file runs as one transaction, so it cannot use ROLLBACK, savepoints or READONLY.",
            )
        begins = control.action is Action.BEGIN
        if begins and self._has_unmatched_begin:
            raise StatementError(
                "cannot start a transaction within a transaction: the previous BEGIN has no COMMIT"
            )
        self._has_unmatched_begin = begins
        self._foreign_keys.resume_enforcement()
        return True

    def _apply_pragma(self, name: str, value: str | None) -> bool:
        if value is None:
            return name in _IGNORED_STORAGE_PRAGMAS and name not in ALLOWED_PRAGMAS
        if name == FOREIGN_KEYS_PRAGMA:
            self._foreign_keys.apply_foreign_keys_pragma(
                on=is_pragma_value_on(value), in_transaction=self._has_unmatched_begin
            )
        elif name == "writable_schema" and not is_pragma_value_on(value):
            self._schema_restorer.add_pending_virtual_tables()
        return (
            name in (FOREIGN_KEYS_PRAGMA, DEFER_FOREIGN_KEYS_PRAGMA, "writable_schema")
            or name in _IGNORED_STORAGE_PRAGMAS
        )


def _normalize_case_and_spacing(sql: str) -> str:
    return " ".join(token.text.upper() for token in tokens(sql))
