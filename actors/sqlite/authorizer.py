"""What SQL text may ask for: SQLite calls an `Authorizer` for every action of every statement that it compiles.

Refused is what reaches outside the database (ATTACH, VACUUM INTO, loading code), a transaction by hand, temporary
objects (state of one connection, that no other copy would have), and every PRAGMA that is not in `PRAGMAS`.
SQLite asks while it compiles, not when it runs a statement that is compiled already; so what is noted here
(`settings`, `schema`, `effects`) holds only for statements that are not kept compiled, see `keeps_compiled`.
"""

from __future__ import annotations

import enum
import re
from typing import Final

import apsw

from raylite.actors.sqlite import d1_rules
from raylite.actors.sqlite.pragmas import FOREIGN_KEYS
from raylite.policies.errors import NotAllowed
from raylite.policies.features import feed
from raylite.policies.features.vector_guard import USE_VECTOR_API


class Use(enum.Enum):
    """How a PRAGMA may be used.

    READ: with or without an argument; SHOW: without; SETTING: its value holds until the query ends; STORE: without
    an argument, or as a write of the database header; EFFECT: changes the database though SQLite calls it read-only.
    """

    READ = enum.auto()
    SHOW = enum.auto()
    SETTING = enum.auto()
    STORE = enum.auto()
    EFFECT = enum.auto()


PRAGMAS: Final[dict[str, Use]] = {
    "table_info": Use.READ,
    "table_xinfo": Use.READ,
    "table_list": Use.READ,
    "index_list": Use.READ,
    "index_info": Use.READ,
    "index_xinfo": Use.READ,
    "foreign_key_list": Use.READ,
    "foreign_key_check": Use.READ,
    "quick_check": Use.READ,
    "integrity_check": Use.READ,
    "analysis_limit": Use.SHOW,
    "auto_vacuum": Use.SHOW,
    "automatic_index": Use.SHOW,
    "collation_list": Use.SHOW,
    "compile_options": Use.SHOW,
    "data_version": Use.SHOW,
    "encoding": Use.SHOW,
    "freelist_count": Use.SHOW,
    "function_list": Use.SHOW,
    "max_page_count": Use.SHOW,
    "module_list": Use.SHOW,
    "page_count": Use.SHOW,
    "page_size": Use.SHOW,
    "pragma_list": Use.SHOW,
    "query_only": Use.SHOW,
    "schema_version": Use.SHOW,
    "secure_delete": Use.SHOW,
    "trusted_schema": Use.SHOW,
    "defer_foreign_keys": Use.SETTING,
    "foreign_keys": Use.SETTING,
    "ignore_check_constraints": Use.SETTING,
    "legacy_alter_table": Use.SETTING,
    "recursive_triggers": Use.SETTING,
    "reverse_unordered_selects": Use.SETTING,
    "application_id": Use.STORE,
    "user_version": Use.STORE,
    "optimize": Use.EFFECT,
}
"""The PRAGMAs that pass; all others are refused."""

DEFAULTS: Final[tuple[str, ...]] = tuple(
    f"PRAGMA {name}={'ON' if name == 'foreign_keys' else 'OFF'}"
    for name, use in PRAGMAS.items()
    if use is Use.SETTING
)
"""Statements that undo every SETTING."""

SCHEMA_WORDS: Final = ("CREATE", "ALTER", "DROP")
"""The first keywords of the statements that change the schema."""

USE_TRANSACTION: Final = (
    "In Python, use `batch()`, or `transaction()` with its `commit()` and `rollback()` methods. "
    "On the command line, `raylite import` runs a SQL file as one transaction."
)
USE_SAVEPOINT: Final = (
    "Savepoints work only inside an open transaction, and not within a batch or script. "
    "In Python, use `transaction()`, or use `batch()` if the statements only need to commit together."
)
_INSIDE: Final = "A query can access only its own database. Connect to each database separately."
_NO_FILES: Final = "SQL cannot load code or access files on the server."
_EXPORT: Final = "To copy the database to a file, use `export()` in Python or `raylite export`."
_D1: Final = "The HTTP API accepts only the SQL that Cloudflare D1 accepts."
_FEED: Final = "raylite maintains this table. To trim the change feed, use `set_change_retention()`."
_TEMPORARY: Final = "Use an ordinary table or a WITH clause instead."

_ALWAYS: Final = frozenset(
    {apsw.SQLITE_READ, apsw.SQLITE_SELECT, apsw.SQLITE_RECURSIVE, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE}
)
_WRITES: Final = frozenset({apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE})
_SCHEMA: Final = frozenset(
    {
        apsw.SQLITE_CREATE_TABLE, apsw.SQLITE_CREATE_INDEX, apsw.SQLITE_CREATE_VIEW, apsw.SQLITE_CREATE_TRIGGER,
        apsw.SQLITE_CREATE_VTABLE, apsw.SQLITE_DROP_TABLE, apsw.SQLITE_DROP_INDEX, apsw.SQLITE_DROP_VIEW,
        apsw.SQLITE_DROP_TRIGGER, apsw.SQLITE_DROP_VTABLE, apsw.SQLITE_ALTER_TABLE, apsw.SQLITE_ANALYZE,
        apsw.SQLITE_REINDEX,
    }
)  # fmt: skip
_TEMPORARIES: Final = frozenset(
    {
        apsw.SQLITE_CREATE_TEMP_TABLE, apsw.SQLITE_CREATE_TEMP_INDEX, apsw.SQLITE_CREATE_TEMP_VIEW,
        apsw.SQLITE_CREATE_TEMP_TRIGGER, apsw.SQLITE_DROP_TEMP_TABLE, apsw.SQLITE_DROP_TEMP_INDEX,
        apsw.SQLITE_DROP_TEMP_VIEW, apsw.SQLITE_DROP_TEMP_TRIGGER,
    }
)  # fmt: skip
_OPTIMIZE: Final = "pragma_optimize"
"""The one PRAGMA that writes, as a table: a SELECT of it would."""
_LIKE: Final = "case_sensitive_like"
_OFF: Final = ("off", "0", "false", "no")
_FUNCTIONS: Final = frozenset({"load_extension", "fts3_tokenizer", "readfile", "writefile", "edit"})
_KEPT: Final = ("SE", "I", "U", "DE", "W", "REP")
_SPACE: Final = r"(?:[\s;\ufeff]|--[^\n]*\n|/\*(?>(?:[^*]|\*(?!/))*)\*/)"
"""What repeats it is atomic, too, so that no text of comments takes longer than its length."""
_VACUUM: Final = re.compile(rf"(?>{_SPACE}*)VACUUM\b", re.IGNORECASE)
_ROWS: Final = re.compile(rf"(?>{_SPACE}*)(?:INSERT|UPDATE|DELETE|REPLACE|WITH)\b", re.IGNORECASE)
_TRIGGER: Final = re.compile(rf"(?>{_SPACE}*)(?:CREATE|DROP)(?>{_SPACE}+)TRIGGER\b", re.IGNORECASE)


def keeps_compiled(sql: str) -> bool:
    """Whether the text may stay in APSW's statement cache: SELECT, WITH and row changes, by their first letters."""
    return sql[:64].lstrip()[:3].upper().startswith(_KEPT)


def is_vacuum(sql: str) -> bool:
    """Whether the one statement in `sql` is a VACUUM; SQLite itself does not tell."""
    return _VACUUM.match(sql) is not None


def changes_rows(sql: str) -> bool:
    """Whether the one statement in `sql` may."""
    return _ROWS.match(sql) is not None


def changes_triggers(sql: str) -> bool:
    """Whether the one statement in `sql` does: to SQLite it only reads if its IF EXISTS leaves nothing to do."""
    return _TRIGGER.match(sql) is not None


class Authorizer:
    """SQLite's authoriser for one connection.

    own: the engine's own statements pass, set around them; savepoints: so do a caller's, inside of a transaction;
    foreign_keys: the value of the last `PRAGMA foreign_keys` that was compiled, until the engine clears it;
    vacuum: a VACUUM runs, which attaches a nameless file of its own. refusal: why the last action was refused;
    settings, schema, effects, asked: what was compiled since they were last set to False: a SETTING with a value, a
    schema statement, an EFFECT, anything; d1: D1's rules hold, too.
    """

    __slots__ = (
        "asked",
        "d1",
        "effects",
        "foreign_keys",
        "own",
        "refusal",
        "savepoints",
        "schema",
        "settings",
        "vacuum",
    )

    def __init__(self) -> None:
        self.own = self.vacuum = self.settings = self.schema = self.effects = self.d1 = False
        self.asked = self.savepoints = False
        self.foreign_keys: str | None = None
        self.refusal: NotAllowed | None = None

    def __call__(
        self, action: int, first: str | None, second: str | None, database: str | None, _inside: str | None
    ) -> int:
        """SQLite's verdict; what the strings mean depends on the action (c3ref/c_alter_table.html)."""
        if self.own:
            return apsw.SQLITE_OK
        self.asked = True
        if first and first.lower().startswith(feed.PREFIX) and (refusal := self._judge_feed(action, first)):
            self.refusal = refusal
            return apsw.SQLITE_DENY
        if action in _ALWAYS and not (first and first.lower() == _OPTIMIZE):
            return apsw.SQLITE_OK
        if action == apsw.SQLITE_PRAGMA and (first or "").lower() == _LIKE:
            return self._judge_like((second or "off").lower())
        self.schema = self.schema or action in _SCHEMA
        if self.d1 and action == apsw.SQLITE_FUNCTION:
            # Without a refusal of our own, SQLite's says which function, and where.
            return apsw.SQLITE_OK if d1_rules.function_passes(second or "") else apsw.SQLITE_DENY
        refusal = self._judge(action, first or "", second, database)
        if refusal is None and self.d1:
            refusal = _of_d1(action, first or "", second)
        if refusal is None:
            return apsw.SQLITE_OK
        self.refusal = refusal
        return apsw.SQLITE_DENY

    def _judge(self, action: int, first: str, second: str | None, database: str | None) -> NotAllowed | None:
        if action in _TEMPORARIES or (
            database == "temp" and (action in _SCHEMA or action == apsw.SQLITE_INSERT)
        ):
            return NotAllowed("a temporary table, index, view or trigger", _TEMPORARY)
        if action == apsw.SQLITE_FUNCTION:
            name = (second or "").lower()
            return NotAllowed(f"the function {name}", _NO_FILES) if name in _FUNCTIONS else None
        if action == apsw.SQLITE_CREATE_VTABLE and (second or "").lower() == "vec1":
            return NotAllowed("creating a vec1 table", USE_VECTOR_API)
        if first.lower() == _OPTIMIZE:
            return NotAllowed(f"querying the table {_OPTIMIZE}", "Run `PRAGMA optimize` instead.")
        if action == apsw.SQLITE_PRAGMA:
            return self._pragma(first.lower(), second, database)
        if action in {apsw.SQLITE_TRANSACTION, apsw.SQLITE_SAVEPOINT}:
            may = self.vacuum or (self.savepoints and action == apsw.SQLITE_SAVEPOINT)
            return None if may else _by_hand(action, first)
        if action in {apsw.SQLITE_ATTACH, apsw.SQLITE_DETACH}:
            return self._attach(action, first)
        return None

    def _judge_feed(self, action: int, table: str) -> NotAllowed | None:
        """Protect a table of the change feed. It holds deleted rows, which SQL over HTTP could not read otherwise."""
        if self.vacuum:
            return None
        if action in _WRITES:
            return NotAllowed(f"writing to the table {table}", _FEED)
        if action == apsw.SQLITE_READ and self.d1:
            return NotAllowed(
                f"reading the table {table} over HTTP", "Use the change feed's endpoint instead."
            )
        return None

    def _judge_like(self, value: str) -> int:
        """Any value has SQLite put another LIKE in place of its own, with which it reads no index that chooses rows by
        LIKE. So what is off already stays as it is.
        """
        if value in _OFF:
            return apsw.SQLITE_IGNORE
        self.refusal = NotAllowed(f"PRAGMA {_LIKE}", "For case-sensitive matching, use GLOB or instr().")
        return apsw.SQLITE_DENY

    def _attach(self, action: int, name: str) -> NotAllowed | None:
        if not self.vacuum:
            return NotAllowed("ATTACH" if action == apsw.SQLITE_ATTACH else "DETACH", _INSIDE)
        return NotAllowed("VACUUM INTO", _EXPORT) if name else None

    def _pragma(self, name: str, value: str | None, database: str | None) -> NotAllowed | None:
        use = PRAGMAS.get(name)
        if use is None or database not in {None, "main"} or (use is Use.SHOW and value is not None):
            shown = f"PRAGMA {name}" if value is None else f"PRAGMA {name}={value[:40]}"
            return NotAllowed(shown, "See docs/guides/sql.md for the PRAGMAs that raylite supports.")
        if name == FOREIGN_KEYS:
            self.foreign_keys = value
        self.settings = self.settings or (use is Use.SETTING and value is not None)
        self.effects = self.effects or use is Use.EFFECT
        return None


def _of_d1(action: int, first: str, second: str | None) -> NotAllowed | None:
    if action == apsw.SQLITE_PRAGMA and not d1_rules.pragma_passes(first.lower(), second):
        shown = first if second is None else f"{first}={second[:40]}"
        return NotAllowed(f"running PRAGMA {shown} over HTTP", _D1)
    if action == apsw.SQLITE_CREATE_VTABLE and not d1_rules.module_passes(second or ""):
        return NotAllowed(f"creating a virtual table with module {second!r} over HTTP", _D1)
    name = second if action == apsw.SQLITE_ALTER_TABLE else first
    if action in _SCHEMA and not d1_rules.name_passes(name or ""):
        return NotAllowed(f"using the reserved name {name!r} over HTTP", _D1)
    return None


def _by_hand(action: int, operation: str) -> NotAllowed:
    if action == apsw.SQLITE_TRANSACTION:
        return NotAllowed(operation, USE_TRANSACTION)
    return NotAllowed("SAVEPOINT" if operation == "BEGIN" else f"{operation} of a savepoint", USE_SAVEPOINT)
