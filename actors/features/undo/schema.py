"""Reads what a comparison and an undo need to know about a database's schema."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from typing import Any, Final, NamedTuple

import apsw

from raylite.actors.sqlite.schema import ROWID_ALIASES, virtual_table_module
from raylite.protocol.features.feed import FEED_TABLE_PREFIX
from raylite.protocol.features.vectors import VECTOR_SCHEMA_OBJECT_PREFIX
from raylite.protocol.sql.tokens import quote_identifier, tokens, unquote_token

OLD: Final = "main"
NEW: Final = "later"
"""The schemas of a comparison's connection."""
END: Final = OLD
START: Final = NEW
"""The same schemas in an undo, which compares the end of a mistake with its start."""
_INTERNAL_PREFIXES: Final = ("sqlite_", FEED_TABLE_PREFIX, VECTOR_SCHEMA_OBJECT_PREFIX)
_HEADER_PRAGMAS: Final = ("user_version", "application_id")
_FULL_TEXT_MODULES: Final = ("fts3", "fts4", "fts5")
_RTREE_MODULES: Final = ("rtree", "rtree_i32")
_OPTIONS_WITH_HIDDEN_VALUES: Final = frozenset({"languageid", "locale", "compress"})


def select(connection: apsw.Connection, sql: str, *params: Any) -> list[tuple[Any, ...]]:
    """Return the rows of a statement, which stays out of the statement cache."""
    return list(connection.execute(sql, params, can_cache=False))


def fold(name: str) -> str:
    """Return a name in the form in which SQLite compares it: with ASCII letters in lower case."""
    return name.encode().lower().decode()


def is_internal(name: str) -> bool:
    """Return whether SQLite, the change feed or a vector index maintains the object of this name."""
    return fold(name).startswith(_INTERNAL_PREFIXES)


def join_balanced(operator: str, terms: Sequence[str]) -> str:
    """Join SQL conditions. A plain chain would exceed SQLite's expression depth for a table with many columns."""
    if len(terms) == 1:
        return terms[0]
    half = len(terms) // 2
    return f"({join_balanced(operator, terms[:half])} {operator} {join_balanced(operator, terms[half:])})"


def column_list(names: Iterable[str], prefix: str = "") -> str:
    """Return quoted column names, separated by commas."""
    return ", ".join(prefix + quote_identifier(name) for name in names)


class Definition(NamedTuple):
    """An object of the schema, or a field of the database header. `table` is the table that it belongs to."""

    kind: str
    name: str
    table: str
    sql: str


def read_schema(connection: apsw.Connection, schema: str) -> dict[tuple[str, str], Definition]:
    """Return the objects that users have defined, by kind and name, in the order of their creation."""
    shadows = {name for names in read_shadow_tables(connection, schema).values() for name in map(fold, names)}
    sql = f"""SELECT CAST(type AS BLOB), CAST(name AS BLOB), CAST(tbl_name AS BLOB), CAST(sql AS BLOB)
        FROM {schema}.sqlite_schema WHERE sql NOT NULL ORDER BY rowid"""
    found = [Definition(*(one.decode(errors="replace") for one in row)) for row in select(connection, sql)]
    for name in _HEADER_PRAGMAS:
        value = select(connection, f"PRAGMA {schema}.{name}")[0][0]
        found.append(Definition("pragma", name, "", f"PRAGMA {name} = {value}"))
    return {
        (one.kind, one.name): one
        for one in found
        if not is_internal(one.name) and fold(one.table) not in shadows
    }


class ForeignKey(NamedTuple):
    """A foreign key. `parent` is "" if that table does not exist, and a column of it is "" if its key does not fit."""

    child: str
    parent: str
    child_columns: tuple[str, ...]
    parent_columns: tuple[str, ...]


def read_foreign_keys(connection: apsw.Connection, schema: str) -> list[ForeignKey]:
    """Return the foreign keys of all tables."""
    sql = f"""SELECT child.name, ifnull(parent.name, ''), key.id, key."from", coalesce(
            key."to", (SELECT name FROM temp.pragma_table_info(parent.name, ?1) WHERE pk = key.seq + 1), '')
        FROM {schema}.sqlite_schema AS child, temp.pragma_foreign_key_list(child.name, ?1) AS key
        LEFT JOIN {schema}.sqlite_schema AS parent
            ON parent.type = 'table' AND parent.name = key."table" COLLATE NOCASE
        WHERE child.type = 'table' ORDER BY child.name, key.id, key.seq"""
    return [
        ForeignKey(child, parent, *zip(*(row[3:] for row in rows), strict=True))
        for (child, parent, _), rows in groupby(select(connection, sql, schema), lambda row: row[:3])
    ]


def read_shadow_tables(connection: apsw.Connection, schema: str) -> dict[str, list[str]]:
    """Return the tables in which each virtual table keeps its data, by its folded name."""
    found: dict[str, list[str]] = {}
    sql = "SELECT name FROM temp.pragma_table_list WHERE schema = ? AND type = 'shadow' ORDER BY name"
    for (name,) in select(connection, sql, schema):
        found.setdefault(fold(name.rpartition("_")[0]), []).append(name)
    return found


class TableKind(enum.Enum):
    """How a table stores its rows."""

    ORDINARY = enum.auto()
    VIRTUAL = enum.auto()
    """A virtual table whose rows can be read and written: an R*Tree, or a full-text index with its own content."""
    INDEX = enum.auto()
    """A full-text index that does not store its text. Only the statements that filled it can change it."""
    UNSUPPORTED = enum.auto()


def table_kind(sql: str) -> TableKind:
    """Return the kind of the table that a CREATE statement defines."""
    module = virtual_table_module(sql)
    if module in _FULL_TEXT_MODULES:
        options = read_options(sql)
        if "content" in options:
            return TableKind.INDEX
        return TableKind.UNSUPPORTED if _OPTIONS_WITH_HIDDEN_VALUES & {*options} else TableKind.VIRTUAL
    if module in _RTREE_MODULES:
        return TableKind.VIRTUAL
    return TableKind.UNSUPPORTED if module else TableKind.ORDINARY


def read_options(sql: str) -> dict[str, str]:
    """Return the `name=value` arguments of a virtual table."""
    words = [fold(unquote_token(one)) for one in tokens(sql)]
    return {
        name: value for name, sign, value in zip(words, words[1:], words[2:], strict=False) if sign == "="
    }


@dataclass(frozen=True)
class Table:
    """The layout of a table in one state.

    Attributes:
        columns: The columns that can be written. A rowid that no column stands for comes first.
        key: The columns that identify a row. It is empty if the table's own columns hide every name of its rowid.
        key_collations: The collations of the index on `key`.
        rowid: The name under which `columns` has the rowid, or "".
        has_rowid_column: Whether a declared column stands for the rowid.
        untyped: The columns without an affinity, in which 1 and 1.0 are different values that compare equal.
        has_conflict_clause: Whether an ON CONFLICT clause could let a write replace another row.
    """

    name: str
    columns: tuple[str, ...]
    key: tuple[str, ...]
    key_collations: tuple[str, ...]
    rowid: str
    has_rowid_column: bool
    untyped: frozenset[str]
    has_conflict_clause: bool

    @property
    def quoted(self) -> str:
        return quote_identifier(self.name)

    @property
    def is_keyed_by_rowid(self) -> bool:
        """Whether the key is the rowid, under its own name or as an INTEGER PRIMARY KEY."""
        return self.key == (self.rowid,) or self.has_rowid_column

    def key_condition(self, values: Iterable[str] | None = None, prefix: str = "") -> str:
        """Return SQL that uses the key's index to match these expressions, or else one parameter for each column."""
        terms = zip(self.key, values or "?" * len(self.key), self.key_collations, strict=True)
        return " AND ".join(
            f"{prefix}{quote_identifier(name)} = {value} COLLATE {quote_identifier(collation)}"
            for name, value, collation in terms
        )

    def key_of(self, row: Sequence[Any]) -> tuple[Any, ...]:
        """Return the key from the values of `columns`."""
        return tuple(row[self.columns.index(name)] for name in self.key)


def read_table(
    connection: apsw.Connection, schema: str, name: str, sql: str, *, by_rowid: bool = False
) -> Table:
    """Return the layout of an ordinary or virtual table. With `by_rowid`, the rowid is the key if there is one."""
    info = select(
        connection, "SELECT name, type, pk, hidden FROM temp.pragma_table_xinfo(?, ?)", name, schema
    )
    columns = tuple(column for column, _, _, hidden in info if not hidden)
    declared = tuple(column for column, _, position, _ in info if position)
    index = select(
        connection,
        """SELECT c.name, c.coll, c.key FROM temp.pragma_index_list(?1, ?2) AS i,
            temp.pragma_index_xinfo(i.name, ?2) AS c WHERE i.origin = 'pk' AND (c.key OR c.cid = -1)""",
        name,
        schema,
    )
    module = virtual_table_module(sql)
    if module in _RTREE_MODULES:
        declared = columns[:1]
    key = {column: collation for column, collation, is_key in index if is_key} or dict.fromkeys(
        declared, "BINARY"
    )
    rowid = ""
    if not declared or any(column is None for column, _, _ in index):
        taken = {fold(one[0]) for one in info}
        rowid = next((alias for alias in ROWID_ALIASES if alias not in taken), "")
    if rowid and (by_rowid or not declared):
        key = {rowid: "BINARY"}
    return Table(
        name,
        (rowid, *columns) if rowid else columns,
        tuple(key),
        tuple(key.values()),
        rowid,
        bool(declared) and not index,
        frozenset(one[0] for one in info if one[1].upper() in ("", "ANY") or "BLOB" in one[1].upper()),
        ("ON", "CONFLICT") in pairwise(one.text.upper() for one in tokens(sql)),
    )
