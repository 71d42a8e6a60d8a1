"""The rules for clients' SQL. SQLite calls an `Authorizer` for every action of every statement that it compiles.

The authorizer rejects access outside the database (ATTACH, VACUUM INTO, loading code), explicit transaction control,
temporary objects, which no other connection or replica would have, and every PRAGMA that is not in `ALLOWED_PRAGMAS`.
SQLite does not call it when it runs a cached statement. The `saw_*` flags are therefore reliable only for statements
that are never cached. See `may_use_statement_cache`.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from typing import Final

import apsw

from raylite.actors.sqlite import d1_rules
from raylite.actors.sqlite.pragmas import (
    DEFER_FOREIGN_KEYS_PRAGMA,
    FOREIGN_KEYS_PRAGMA,
    is_pragma_value_on,
    parse_pragma,
)
from raylite.protocol.errors import NotAllowed
from raylite.protocol.features import feed
from raylite.protocol.features.vector_guard import USE_VECTOR_API_ADVICE
from raylite.protocol.query import Dialect
from raylite.protocol.sql.reader import TokenReader
from raylite.protocol.sql.tokens import first_word


class AllowedPragmaKind(enum.Enum):
    """How a PRAGMA may be used.

    Attributes:
        READ_ONLY: It only reads, with or without an argument.
        ONLY_WITHOUT_ARGUMENT: It is allowed only without an argument.
        PER_QUERY_SETTING: It sets a value, which lasts until the query ends.
        DATABASE_HEADER_FIELD: It reads or writes a field of the database header.
        WRITE_REPORTED_AS_READ_ONLY: It changes the database, although SQLite reports it as read-only.
    """

    READ_ONLY = enum.auto()
    ONLY_WITHOUT_ARGUMENT = enum.auto()
    PER_QUERY_SETTING = enum.auto()
    DATABASE_HEADER_FIELD = enum.auto()
    WRITE_REPORTED_AS_READ_ONLY = enum.auto()


ALLOWED_PRAGMAS: Final[dict[str, AllowedPragmaKind]] = {
    "table_info": AllowedPragmaKind.READ_ONLY,
    "table_xinfo": AllowedPragmaKind.READ_ONLY,
    "table_list": AllowedPragmaKind.READ_ONLY,
    "index_list": AllowedPragmaKind.READ_ONLY,
    "index_info": AllowedPragmaKind.READ_ONLY,
    "index_xinfo": AllowedPragmaKind.READ_ONLY,
    "foreign_key_list": AllowedPragmaKind.READ_ONLY,
    "foreign_key_check": AllowedPragmaKind.READ_ONLY,
    "quick_check": AllowedPragmaKind.READ_ONLY,
    "integrity_check": AllowedPragmaKind.READ_ONLY,
    "analysis_limit": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "auto_vacuum": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "automatic_index": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "collation_list": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "compile_options": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "data_version": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "encoding": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "freelist_count": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "function_list": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "max_page_count": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "module_list": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "page_count": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "page_size": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "pragma_list": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "query_only": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "schema_version": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "secure_delete": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "trusted_schema": AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT,
    "defer_foreign_keys": AllowedPragmaKind.PER_QUERY_SETTING,
    "foreign_keys": AllowedPragmaKind.PER_QUERY_SETTING,
    "ignore_check_constraints": AllowedPragmaKind.PER_QUERY_SETTING,
    "legacy_alter_table": AllowedPragmaKind.PER_QUERY_SETTING,
    "recursive_triggers": AllowedPragmaKind.PER_QUERY_SETTING,
    "reverse_unordered_selects": AllowedPragmaKind.PER_QUERY_SETTING,
    "application_id": AllowedPragmaKind.DATABASE_HEADER_FIELD,
    "user_version": AllowedPragmaKind.DATABASE_HEADER_FIELD,
    "optimize": AllowedPragmaKind.WRITE_REPORTED_AS_READ_ONLY,
}
"""The allowed PRAGMAs. All others are rejected."""

RESET_PRAGMA_STATEMENTS: Final[tuple[str, ...]] = tuple(
    f"PRAGMA {name}={'ON' if name == 'foreign_keys' else 'OFF'}"
    for name, use in ALLOWED_PRAGMAS.items()
    if use is AllowedPragmaKind.PER_QUERY_SETTING
)
"""The statements that restore the default of every connection setting that a client's PRAGMA may change."""

DDL_KEYWORDS: Final = ("CREATE", "ALTER", "DROP")
"""The first keywords of the statements that change the schema."""

_USE_TRANSACTION_ADVICE: Final = (
    "In Python, use `batch()`, or `transaction()` with its `commit()` and `rollback()` methods. "
    "On the command line, `raylite import` runs a SQL file as one transaction. For a remote system, add `--url`."
)
_USE_SAVEPOINT_ADVICE: Final = (
    "Savepoints work only inside an open transaction, and not within a batch or script. "
    "In Python, use `transaction()`, or use `batch()` if the statements only need to commit together."
)
_ATTACH_REFUSED_ADVICE: Final = (
    "A query can access only its own database. Connect to each database separately."
)
_NO_FILE_ACCESS_ADVICE: Final = "SQL cannot load code or access files on the server."
_USE_EXPORT_ADVICE: Final = (
    "To copy the database to a file, use `export()` in Python or `raylite export`. "
    "For a remote system, add `--url`."
)
_D1_UNSUPPORTED_SQL_ADVICE: Final = "The HTTP API accepts only the SQL that Cloudflare D1 accepts."
_CHANGE_FEED_WRITE_REFUSED_ADVICE: Final = (
    "raylite maintains this table. To trim the change feed, use `set_change_retention()`."
)
_TEMP_OBJECT_ADVICE: Final = "Use an ordinary table or a WITH clause instead."

_ALWAYS_ALLOWED_ACTIONS: Final = frozenset(
    {apsw.SQLITE_READ, apsw.SQLITE_SELECT, apsw.SQLITE_RECURSIVE, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE}
)
_WRITE_ACTIONS: Final = frozenset({apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE})
_STATISTICS_ACTIONS: Final = _WRITE_ACTIONS | {apsw.SQLITE_ANALYZE}
_SCHEMA_CHANGE_ACTIONS: Final = frozenset(
    {
        apsw.SQLITE_CREATE_TABLE, apsw.SQLITE_CREATE_INDEX, apsw.SQLITE_CREATE_VIEW, apsw.SQLITE_CREATE_TRIGGER,
        apsw.SQLITE_CREATE_VTABLE, apsw.SQLITE_DROP_TABLE, apsw.SQLITE_DROP_INDEX, apsw.SQLITE_DROP_VIEW,
        apsw.SQLITE_DROP_TRIGGER, apsw.SQLITE_DROP_VTABLE, apsw.SQLITE_ALTER_TABLE, apsw.SQLITE_ANALYZE,
        apsw.SQLITE_REINDEX,
    }
)  # fmt: skip
_TEMP_OBJECT_ACTIONS: Final = frozenset(
    {
        apsw.SQLITE_CREATE_TEMP_TABLE, apsw.SQLITE_CREATE_TEMP_INDEX, apsw.SQLITE_CREATE_TEMP_VIEW,
        apsw.SQLITE_CREATE_TEMP_TRIGGER, apsw.SQLITE_DROP_TEMP_TABLE, apsw.SQLITE_DROP_TEMP_INDEX,
        apsw.SQLITE_DROP_TEMP_VIEW, apsw.SQLITE_DROP_TEMP_TRIGGER,
    }
)  # fmt: skip
_PRAGMA_OPTIMIZE_VIRTUAL_TABLE: Final = "pragma_optimize"
"""The table-valued form of `PRAGMA optimize`. It is the only one through which a SELECT could write."""
_CASE_SENSITIVE_LIKE_PRAGMA: Final = "case_sensitive_like"
_PRAGMA_OFF_VALUES: Final = ("off", "0", "false", "no")
_FORBIDDEN_FUNCTIONS: Final = frozenset({"load_extension", "fts3_tokenizer", "readfile", "writefile", "edit"})
_CACHEABLE_SQL_PREFIXES: Final = ("SE", "I", "U", "DE", "W", "REP")
_ROW_CHANGE_KEYWORDS: Final = frozenset({"INSERT", "UPDATE", "DELETE", "REPLACE", "WITH"})


def may_use_statement_cache(sql: str) -> bool:
    """Return whether APSW may cache the statement, judging by its first letters.

    SELECT, WITH, INSERT, UPDATE, DELETE and REPLACE may be cached.
    """
    return sql[:64].lstrip()[:3].upper().startswith(_CACHEABLE_SQL_PREFIXES)


def is_vacuum(sql: str) -> bool:
    """Return whether a single statement is a VACUUM. SQLite's authorizer has no action code for one."""
    return first_word(sql) == "VACUUM"


def statement_may_change_rows(sql: str) -> bool:
    """Return whether a single statement may insert, update or delete rows."""
    return first_word(sql) in _ROW_CHANGE_KEYWORDS


def creates_or_drops_trigger(sql: str) -> bool:
    """Return whether a single statement creates or drops a trigger.

    SQLite reports such a statement as read-only if its IF EXISTS or IF NOT EXISTS leaves nothing to do.
    """
    reader = TokenReader(sql)
    return (reader.accept("CREATE") or reader.accept("DROP")) and reader.accept("TRIGGER")


def parse_setting(sql: str) -> tuple[str, str] | None:
    """Return the name and the value if the statement is a PRAGMA that changes a setting until its query ends."""
    name, value = parse_pragma(sql) or ("", None)
    is_setting = ALLOWED_PRAGMAS.get(name) is AllowedPragmaKind.PER_QUERY_SETTING
    return (name, value) if is_setting and value is not None else None


def check_settings_have_effect(statements: Iterable[str], dialect: Dialect) -> None:
    """Raise `NotAllowed` if a query consists of PRAGMAs that change a setting, because the setting ends with it.

    D1 ignores those of foreign keys too, and drizzle-kit sends them by themselves.
    """
    values: dict[str, str] = {}
    for sql in statements:
        if (setting := parse_setting(sql)) is None:
            return
        values[setting[0]] = setting[1]
    for name, value in values.items():
        is_ignored = dialect is Dialect.D1 and name in (FOREIGN_KEYS_PRAGMA, DEFER_FOREIGN_KEYS_PRAGMA)
        if not is_ignored and is_pragma_value_on(value) != (name == FOREIGN_KEYS_PRAGMA):
            raise NotAllowed(
                f"PRAGMA {name}={value[:40]} by itself",
                "A setting ends with its query. Send it in one batch, script or transaction with the statements "
                "that need it.",
            )


class Authorizer:
    """SQLite's authorizer callback for one connection. The engine and the tracer set and clear its attributes.

    Attributes:
        is_bypassed: Whether every action is allowed, because raylite's own SQL is being compiled.
        allows_savepoints: Whether a client may use savepoints, as it may in an interactive transaction.
        allows_vacuum: Whether a VACUUM is running, which attaches a nameless file of its own.
        applies_d1_rules: Whether Cloudflare D1's restrictions apply in addition.
        was_called_since_reset: Whether SQLite has compiled anything since this flag was cleared.
        saw_pragma_setting, saw_schema_change, saw_writing_pragma: Whether that included a PRAGMA that changes a
            setting, a schema statement, or a PRAGMA that writes although SQLite reports it as read-only.
        saw_statistics_write: Whether SQLite has compiled a write of the planner's statistics, also within a trigger
            or a PRAGMA. Only `SchemaTracker` clears this, when it expires all statements.
        foreign_keys_pragma_value: The value of the last `PRAGMA foreign_keys` that was compiled.
        last_refusal_error: The reason why the last rejected action was rejected.
    """

    __slots__ = (
        "allows_savepoints",
        "allows_vacuum",
        "applies_d1_rules",
        "foreign_keys_pragma_value",
        "is_bypassed",
        "last_refusal_error",
        "saw_pragma_setting",
        "saw_schema_change",
        "saw_statistics_write",
        "saw_writing_pragma",
        "was_called_since_reset",
    )

    def __init__(self) -> None:
        self.is_bypassed = self.allows_vacuum = self.allows_savepoints = self.applies_d1_rules = False
        self.was_called_since_reset = self.saw_pragma_setting = self.saw_schema_change = (
            self.saw_writing_pragma
        ) = False
        self.saw_statistics_write = False
        self.foreign_keys_pragma_value: str | None = None
        self.last_refusal_error: NotAllowed | None = None

    def __call__(
        self, action: int, first: str | None, second: str | None, database: str | None, _trigger: str | None
    ) -> int:
        """Allow or deny an action. https://sqlite.org/c3ref/c_alter_table.html lists the arguments of each action."""
        if self.is_bypassed:
            return apsw.SQLITE_OK
        self.was_called_since_reset = True
        if (
            first
            and first.lower().startswith(feed.FEED_TABLE_PREFIX)
            and (refusal := self._check_change_feed_table_access(action, first))
        ):
            self.last_refusal_error = refusal
            return apsw.SQLITE_DENY
        if action in _STATISTICS_ACTIONS and (
            action == apsw.SQLITE_ANALYZE or _is_statistics_table(first, database)
        ):
            self.saw_statistics_write = True
        if action in _ALWAYS_ALLOWED_ACTIONS and not (
            first and first.lower() == _PRAGMA_OPTIMIZE_VIRTUAL_TABLE
        ):
            return apsw.SQLITE_OK
        if action == apsw.SQLITE_PRAGMA and (first or "").lower() == _CASE_SENSITIVE_LIKE_PRAGMA:
            return self._check_case_sensitive_like((second or "off").lower())
        self.saw_schema_change = self.saw_schema_change or action in _SCHEMA_CHANGE_ACTIONS
        if self.applies_d1_rules and action == apsw.SQLITE_FUNCTION:
            # No refusal is recorded, because SQLite's own error names the function and its offset.
            return apsw.SQLITE_OK if d1_rules.allows_function(second or "") else apsw.SQLITE_DENY
        refusal = self._check_action(action, first or "", second, database)
        if refusal is None and self.applies_d1_rules:
            refusal = _check_d1_rules(action, first or "", second)
        if refusal is None:
            return apsw.SQLITE_OK
        self.last_refusal_error = refusal
        return apsw.SQLITE_DENY

    def _check_action(
        self, action: int, first: str, second: str | None, database: str | None
    ) -> NotAllowed | None:
        if action in _TEMP_OBJECT_ACTIONS or (
            database == "temp" and (action in _SCHEMA_CHANGE_ACTIONS or action == apsw.SQLITE_INSERT)
        ):
            return NotAllowed("a temporary table, index, view or trigger", _TEMP_OBJECT_ADVICE)
        if action == apsw.SQLITE_FUNCTION:
            name = (second or "").lower()
            return (
                NotAllowed(f"the function {name}", _NO_FILE_ACCESS_ADVICE)
                if name in _FORBIDDEN_FUNCTIONS
                else None
            )
        if action == apsw.SQLITE_CREATE_VTABLE and (second or "").lower() == "vec1":
            return NotAllowed("creating a vec1 table", USE_VECTOR_API_ADVICE)
        if first.lower() == _PRAGMA_OPTIMIZE_VIRTUAL_TABLE:
            return NotAllowed(
                f"querying the table {_PRAGMA_OPTIMIZE_VIRTUAL_TABLE}", "Run `PRAGMA optimize` instead."
            )
        if action == apsw.SQLITE_PRAGMA:
            return self._check_pragma(first.lower(), second, database)
        if action in {apsw.SQLITE_TRANSACTION, apsw.SQLITE_SAVEPOINT}:
            is_allowed = self.allows_vacuum or (self.allows_savepoints and action == apsw.SQLITE_SAVEPOINT)
            return None if is_allowed else _transaction_control_error(action, first)
        if action in {apsw.SQLITE_ATTACH, apsw.SQLITE_DETACH}:
            return self._check_attach(action, first)
        return None

    def _check_change_feed_table_access(self, action: int, table: str) -> NotAllowed | None:
        """Return an error if the action writes a change feed table, or reads one over HTTP.

        Such a table holds deleted rows, which SQL over HTTP could not read otherwise.
        """
        if self.allows_vacuum:
            return None
        if action in _WRITE_ACTIONS:
            return NotAllowed(f"writing to the table {table}", _CHANGE_FEED_WRITE_REFUSED_ADVICE)
        if action == apsw.SQLITE_READ and self.applies_d1_rules:
            return NotAllowed(
                f"reading the table {table} over HTTP", "Use the change feed's endpoint instead."
            )
        return None

    def _check_case_sensitive_like(self, value: str) -> int:
        """Ignore `PRAGMA case_sensitive_like` if it switches the setting off, and reject it otherwise.

        Running it with any value makes SQLite replace its built-in LIKE function. SQLite then cannot read an
        index that selects rows by LIKE.
        """
        if value in _PRAGMA_OFF_VALUES:
            return apsw.SQLITE_IGNORE
        self.last_refusal_error = NotAllowed(
            f"PRAGMA {_CASE_SENSITIVE_LIKE_PRAGMA}", "For case-sensitive matching, use GLOB or instr()."
        )
        return apsw.SQLITE_DENY

    def _check_attach(self, action: int, name: str) -> NotAllowed | None:
        if not self.allows_vacuum:
            return NotAllowed("ATTACH" if action == apsw.SQLITE_ATTACH else "DETACH", _ATTACH_REFUSED_ADVICE)
        return NotAllowed("VACUUM INTO", _USE_EXPORT_ADVICE) if name else None

    def _check_pragma(self, name: str, value: str | None, database: str | None) -> NotAllowed | None:
        use = ALLOWED_PRAGMAS.get(name)
        only_reads = use is AllowedPragmaKind.READ_ONLY or value is None
        if (
            use is None
            or (database not in {None, "main"} and (self.applies_d1_rules or not only_reads))
            or (use is AllowedPragmaKind.ONLY_WITHOUT_ARGUMENT and value is not None)
        ):
            pragma = f"PRAGMA {name}" if value is None else f"PRAGMA {name}={value[:40]}"
            return NotAllowed(pragma, "See docs/reference/sql.md for the PRAGMAs that raylite supports.")
        if name == FOREIGN_KEYS_PRAGMA:
            self.foreign_keys_pragma_value = value
        self.saw_pragma_setting = self.saw_pragma_setting or (
            use is AllowedPragmaKind.PER_QUERY_SETTING and value is not None
        )
        self.saw_writing_pragma = (
            self.saw_writing_pragma or use is AllowedPragmaKind.WRITE_REPORTED_AS_READ_ONLY
        )
        return None


def _is_statistics_table(table: str | None, database: str | None) -> bool:
    """A client's write of the AUTOINCREMENT counters counts too, so that the schema's version shows their reset."""
    return database == "main" and (table or "").lower().startswith(("sqlite_stat", "sqlite_sequence"))


def _check_d1_rules(action: int, first: str, second: str | None) -> NotAllowed | None:
    if action == apsw.SQLITE_PRAGMA and not d1_rules.allows_pragma(first.lower(), second):
        pragma = first if second is None else f"{first}={second[:40]}"
        return NotAllowed(f"running PRAGMA {pragma} over HTTP", _D1_UNSUPPORTED_SQL_ADVICE)
    if action == apsw.SQLITE_CREATE_VTABLE and not d1_rules.allows_virtual_table_module(second or ""):
        return NotAllowed(
            f"creating a virtual table with module {second!r} over HTTP", _D1_UNSUPPORTED_SQL_ADVICE
        )
    name = second if action == apsw.SQLITE_ALTER_TABLE else first
    if action in _SCHEMA_CHANGE_ACTIONS and not d1_rules.allows_object_name(name or ""):
        return NotAllowed(f"using the reserved name {name!r} over HTTP", _D1_UNSUPPORTED_SQL_ADVICE)
    return None


def _transaction_control_error(action: int, operation: str) -> NotAllowed:
    if action == apsw.SQLITE_TRANSACTION:
        return NotAllowed(operation, _USE_TRANSACTION_ADVICE)
    return NotAllowed(
        "SAVEPOINT" if operation == "BEGIN" else f"{operation} of a savepoint", _USE_SAVEPOINT_ADVICE
    )
