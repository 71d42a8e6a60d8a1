"""The PRAGMAs that a DB-API connection handles itself, because it shares the server's SQLite connections."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from raylite.actors.sqlite.pragmas import (
    DEFER_FOREIGN_KEYS_PRAGMA,
    FOREIGN_KEYS_PRAGMA,
    Pragma,
    is_pragma_value_on,
    parse_pragma,
)
from raylite.protocol.query import Rows, Statement, StatementMeta, Value
from raylite.protocol.sql.tokens import first_word

_FIXED_PRAGMA_VALUES: Final[dict[str, Value]] = {
    "journal_mode": "wal",
    "synchronous": 2,
    "read_uncommitted": 0,
    "locking_mode": "normal",
    "wal_autocheckpoint": 0,
    "cache_size": -2000,
    "temp_store": 0,
    "mmap_size": 0,
    "journal_size_limit": -1,
    "cache_spill": 1,
    "fullfsync": 0,
    "checkpoint_fullfsync": 0,
    "soft_heap_limit": 0,
    "threads": 0,
}
"""The values of the PRAGMAs that raylite controls. Setting one of them changes nothing."""
_PRAGMAS_RETURNING_NEW_VALUE: Final = (
    "journal_mode",
    "locking_mode",
    "wal_autocheckpoint",
    "mmap_size",
    "journal_size_limit",
    "soft_heap_limit",
    "threads",
)
_IGNORED_SETTINGS: Final = ("analysis_limit", "auto_vacuum", "automatic_index", "encoding", "page_size")
"""Setting these changes no result, and is ignored. The server reports their values."""
_SETTINGS_IGNORED_IF_OFF: Final = ("query_only", "secure_delete")
"""The server refuses to turn these on, because a program would rely on their effect."""
_BOOLEAN_PRAGMAS: Final = (
    "recursive_triggers",
    "legacy_alter_table",
    "ignore_check_constraints",
    DEFER_FOREIGN_KEYS_PRAGMA,
)
"""The boolean PRAGMAs that a connection can turn on for its own transactions. They are off by default."""
_EMPTY_STATEMENT_META: Final = StatementMeta(0.0, 0, 0, False, 0, 0, 0)


class PragmaSettings:
    """The PRAGMA settings of one DB-API connection.

    The client keeps them, because the server's SQLite connections are shared between clients.

    Attributes:
        changed_pragma_sql_by_name: The statements that set the PRAGMAs with non-default values. They
            run at the start of each transaction, with `foreign_keys` first.
        is_like_case_sensitive: Whether `case_sensitive_like` is on.
    """

    def __init__(self) -> None:
        self.changed_pragma_sql_by_name: dict[str, str] = {}
        self.is_like_case_sensitive = False
        self._has_set_foreign_keys = False

    def with_sqlite_default(self, statement: Statement) -> Statement:
        """Switch foreign keys off for an ALTER, unless the connection has set `foreign_keys` itself.

        A tool for `sqlite3` takes them to be off. With foreign keys on, SQLite cannot add a reference that has a
        default, and a rename rewrites the children's references despite `legacy_alter_table`.
        """
        if self._has_set_foreign_keys or first_word(statement.sql) != "ALTER":
            return statement
        return replace(statement, switched_pragmas=(FOREIGN_KEYS_PRAGMA,))

    def try_run_on_client(self, pragma: Pragma, *, in_transaction: bool) -> Rows | None:
        """Apply a PRAGMA and return its result. Return None if the server must run it."""
        name, value = pragma
        if name == "case_sensitive_like":
            self.is_like_case_sensitive = is_pragma_value_on(value or "off")
            return build_client_side_result()
        if name == "database_list":  # the server's path is of no use to a client
            return Rows(("seq", "name", "file"), [(0, "main", "")], _EMPTY_STATEMENT_META)
        if name == FOREIGN_KEYS_PRAGMA:
            if value is None:
                return build_client_side_result(name, int(name not in self.changed_pragma_sql_by_name))
            if not in_transaction:  # SQLite ignores it in a transaction
                self._has_set_foreign_keys = True
                self._record_changed_pragma(name, "" if is_pragma_value_on(value) else f"PRAGMA {name}=OFF")
            return build_client_side_result()
        if name in _BOOLEAN_PRAGMAS:
            if value is None:
                return build_client_side_result(name, int(name in self.changed_pragma_sql_by_name))
            self._record_changed_pragma(name, f"PRAGMA {name} = ON" if is_pragma_value_on(value) else "")
            return None if in_transaction else build_client_side_result()
        if name == "wal_checkpoint":  # raylite decides when to checkpoint
            return Rows(("busy", "log", "checkpointed"), [(0, 0, 0)], _EMPTY_STATEMENT_META)
        if name == "shrink_memory" or (value is not None and _is_ignored(name, value)):
            return build_client_side_result()
        if name not in _FIXED_PRAGMA_VALUES:
            return None
        return (
            build_client_side_result(name, _FIXED_PRAGMA_VALUES[name])
            if value is None or name in _PRAGMAS_RETURNING_NEW_VALUE
            else build_client_side_result()
        )

    def on_transaction_end(self) -> None:
        """Reset `defer_foreign_keys`, as SQLite does at the end of a transaction."""
        self.changed_pragma_sql_by_name.pop(DEFER_FOREIGN_KEYS_PRAGMA, None)

    def _record_changed_pragma(self, name: str, sql: str) -> None:
        """Store the SQL that applies a changed PRAGMA at the start of each transaction. An empty `sql` removes it."""
        changed = {**self.changed_pragma_sql_by_name, name: sql}
        names = sorted(changed, key=lambda one: one != FOREIGN_KEYS_PRAGMA)
        self.changed_pragma_sql_by_name = {one: changed[one] for one in names if changed[one]}


def _is_ignored(name: str, value: str) -> bool:
    return name in _IGNORED_SETTINGS or (
        name in _SETTINGS_IGNORED_IF_OFF and value.lower() in ("0", "off", "false", "no")
    )


def parse_if_pragma(sql: str) -> Pragma | None:
    """Parse a PRAGMA statement, or return None for any other statement.

    `EXPLAIN PRAGMA` is parsed too, because SQLite applies the setting even then.
    """
    return parse_pragma(sql) if first_word(sql) in ("PRAGMA", "EXPLAIN") else None


def build_client_side_result(name: str = "", value: Value = None) -> Rows:
    """Build the result of a statement that the client handles without a request: one named value, or no rows."""
    rows: list[tuple[Value, ...]] = [(value,)] if name else []
    return Rows((name,) if name else (), rows, _EMPTY_STATEMENT_META)
