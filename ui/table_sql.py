"""The SQL of the data browser. Names are always quoted, and values are always bound."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from raylite.client.statements import AsyncStatement
from raylite.client.sync import Database, Past, Statement, Transaction
from raylite.protocol.errors import StatementError
from raylite.protocol.features.vectors import EXCLUDE_VECTOR_OBJECTS_SQL
from raylite.protocol.query import RayliteGeneratedSql, Value
from raylite.protocol.sql.redaction import UI_QUERY_MARKER_COMMENT
from raylite.protocol.sql.tokens import quote_identifier
from raylite.ui.values import MAX_CELL_LENGTH, decode_stored_text, parse_cell_input, replace_invalid_text

DatabaseOrPastState = Database | Past
KeyAndCellValues = Sequence[Value]
"""A row of the table browser's page query: the values of the key columns, and then the values to display."""

EXACT_OPERATOR: Final = "is exactly"
"""The operator that tells 12 from '12'."""
SQL_TEMPLATE_BY_FILTER_OPERATOR: Final = {
    "=": "{} IS ?",
    "≠": "{} IS NOT ?",
    "<": "{} < ?",
    "≤": "{} <= ?",
    ">": "{} > ?",
    "≥": "{} >= ?",
    "contains": "instr(lower({}), lower(?)) > 0",
    "starts with": "instr(lower({}), lower(?)) = 1",
    EXACT_OPERATOR: "{} IS ?",
    "is NULL": "{} IS NULL",
    "is not NULL": "{} IS NOT NULL",
}
_TEXT_SEARCH_OPERATORS: Final = ("contains", "starts with")
_ROWID_NAMES: Final = ("rowid", "_rowid_", "oid")
_TABLE_XINFO_HIDDEN_COLUMN_CODE: Final = 1
"""The value of `hidden` in `PRAGMA table_xinfo` for a virtual table's hidden column.

Generated columns have higher values.
"""
_LIST_TABLES_SQL: Final = f"""SELECT name, type FROM pragma_table_list
WHERE schema = 'main' AND type != 'shadow' AND name NOT GLOB 'sqlite_*' AND {EXCLUDE_VECTOR_OBJECTS_SQL}
ORDER BY name COLLATE NOCASE"""
_DESCRIBE_TABLE_SQL: Final = """SELECT t.type, t.wr, c.name, c.type, c."notnull", c.dflt_value, c.pk, c.hidden
FROM pragma_table_list(?1) AS t, pragma_table_xinfo(?1) AS c WHERE t.schema = 'main' ORDER BY c.cid"""


class BoundSql(NamedTuple):
    """A statement and its parameters."""

    text: str
    params: Sequence[Value] = ()


@dataclass(frozen=True)
class Column:
    """A column of a table or view.

    `primary_key_position` counts from 1, and is 0 if the column is not part of the primary key.
    """

    name: str
    type: str = ""
    not_null: bool = False
    default: str | None = None
    primary_key_position: int = 0
    is_generated: bool = False

    @property
    def has_text_affinity(self) -> bool:
        declared = self.type.upper()
        return "INT" not in declared and any(word in declared for word in ("CHAR", "CLOB", "TEXT"))

    @property
    def has_number_type(self) -> bool:
        """Whether the affinity is INTEGER or REAL. NUMERIC does not count, because dates have it."""
        return any(word in self.type.upper() for word in ("INT", "REAL", "FLOA", "DOUB"))


class SortOrder(NamedTuple):
    """How the table browser sorts rows: the index of the sort column, and the direction."""

    column_index: int
    descending: bool = False


@dataclass(frozen=True)
class RowFilter:
    """A condition on a column.

    `operator` is a key of `SQL_TEMPLATE_BY_FILTER_OPERATOR`, and `operand_text` is what the user typed.
    """

    column: Column
    operator: str
    operand_text: str = ""

    def __str__(self) -> str:
        return f"{self.column.name} {self.operator} {self.operand_text if self.params else ''}".rstrip()

    @property
    def params(self) -> tuple[Value, ...]:
        """The values to bind to the filter's SQL condition."""
        if "?" not in SQL_TEMPLATE_BY_FILTER_OPERATOR[self.operator]:
            return ()
        return (
            self.operand_text
            if self.operator in _TEXT_SEARCH_OPERATORS
            else parse_cell_input(self.operand_text, is_text=self.column.has_text_affinity),
        )

    @property
    def condition(self) -> BoundSql:
        """The SQL condition on the table `t`.

        SQLite orders every text after every number, but the grid shows 2024 and '2024' alike. In a column that can
        hold either, a typed number is therefore also compared with texts: as a number if they are one, or else as text.
        """
        template = SQL_TEMPLATE_BY_FILTER_OPERATOR[self.operator]
        name, params = _qualify_column(self.column.name), self.params
        is_number = bool(params) and isinstance(params[0], int | float)
        if not is_number or self.column.has_number_type or self.operator == EXACT_OPERATOR:
            return BoundSql(template.format(name), params)
        number, text = params[0], self.operand_text
        if self.operator in ("=", "≠"):
            negation = " IS NOT 1" if self.operator == "≠" else ""
            return BoundSql(f"({name} IN (?, ?)){negation}", (number, text))
        as_number, as_text = template.format(f"CAST({name} AS NUMERIC)"), template.format(f"+{name}")
        of_texts = f"iif({name} = CAST({name} AS NUMERIC), {as_number}, {as_text})"
        return BoundSql(
            f"({template.format(name)} AND {name} < '' OR {name} >= '' AND {of_texts})",
            (number, number, text),
        )


@dataclass(frozen=True)
class Table:
    """A table or view. `key_columns` has the columns that identify a row, and is empty if rows cannot be identified."""

    name: str
    columns: tuple[Column, ...]
    key_columns: tuple[str, ...]

    def select_page_sql(
        self, filters: Sequence[RowFilter], sort: SortOrder | None, limit: int, offset: int
    ) -> BoundSql:
        """Build the SELECT for one page of the table browser: the key columns, and then all values.

        Long values are truncated to just above the length that a grid cell shows.
        """
        text, params = self._select_sql(
            [*map(_qualify_column, self.key_columns), *map(_displayed_value_sql, self.columns)], filters, sort
        )
        return BoundSql(f"{text} LIMIT ? OFFSET ?", (*params, limit, offset))

    def matching_rows_sql(self, filters: Sequence[RowFilter] = (), sort: SortOrder | None = None) -> BoundSql:
        """Build the SELECT for all rows that pass `filters`. Long values are not truncated."""
        return self._select_sql([_qualify_column(column.name) for column in self.columns], filters, sort)

    def count_rows_sql(self, filters: Sequence[RowFilter]) -> BoundSql:
        """Build the query that counts the matching rows."""
        text, params = self._from_where_clause(filters)
        return BoundSql(f"SELECT count(*) {text}", params)

    def insert_sql(self, values: Mapping[str, Value]) -> BoundSql:
        """Build the INSERT of one row. Columns without a value get their defaults."""
        names = ", ".join(map(quote_identifier, values))
        marks = ", ".join("?" * len(values))
        row = f"({names}) VALUES ({marks})" if values else "DEFAULT VALUES"
        return BoundSql(f"INSERT INTO {quote_identifier(self.name)} {row}", tuple(values.values()))

    def update_sql(self, row: KeyAndCellValues, values: Mapping[str, Value]) -> BoundSql:
        """Build the UPDATE of one row. It changes nothing if one of the replaced values has changed."""
        params = [*values.values()]
        assignments = ", ".join(
            f"{quote_identifier(name)} = ?{number}" for number, name in enumerate(values, 1)
        )
        where = self._same_row_condition(row, params, values)
        return BoundSql(f"UPDATE {quote_identifier(self.name)} AS t SET {assignments} WHERE {where}", params)

    def delete_sql(self, row: KeyAndCellValues) -> BoundSql:
        """Build the DELETE of one row."""
        params: list[Value] = []
        where = self._same_row_condition(row, params)
        return BoundSql(f"DELETE FROM {quote_identifier(self.name)} AS t WHERE {where}", params)

    def find_row_sql(self, row: KeyAndCellValues) -> BoundSql:
        """Build a query that returns a row if `delete_sql` would delete one."""
        params: list[Value] = []
        where = self._same_row_condition(row, params)
        return BoundSql(f"SELECT 1 FROM {quote_identifier(self.name)} AS t WHERE {where}", params)

    def any_key_condition(self, rows: Sequence[KeyAndCellValues]) -> BoundSql:
        """Build the condition that a row of the table `t` has the key of one of these rows."""
        params: list[Value] = []
        return BoundSql(" OR ".join([self._key_equals_condition(row, params) for row in rows]), params)

    def _select_sql(
        self, expressions: Sequence[str], filters: Sequence[RowFilter], sort: SortOrder | None
    ) -> BoundSql:
        # The key breaks ties. Otherwise a row could appear on two pages, or on none.
        names = (self.columns[sort.column_index].name, *self.key_columns) if sort else self.key_columns
        direction = " DESC" if sort and sort.descending else ""
        order = ", ".join(_qualify_column(name) + direction for name in names)
        text, params = self._from_where_clause(filters)
        return BoundSql(f"SELECT {', '.join(expressions)} {text}{order and f' ORDER BY {order}'}", params)

    def _from_where_clause(self, filters: Sequence[RowFilter]) -> BoundSql:
        where = " AND ".join(one.condition.text for one in filters)
        params = tuple(value for one in filters for value in one.condition.params)
        return BoundSql(f"FROM {quote_identifier(self.name)} AS t{where and f' WHERE {where}'}", params)

    def _same_row_condition(
        self, row: KeyAndCellValues, params: list[Value], unchanged: Collection[str] = ()
    ) -> str:
        """Return a WHERE condition that matches this row, but not another row that has since been given its rowid.

        SQLite reuses the rowid of a deleted row, and VACUUM renumbers rows. So the primary key must match too, or
        all values if the table has no primary key. The columns in `unchanged` must also match. The condition's
        parameters are appended to `params`.
        """
        has_key = self._key_equals_condition(row, params)
        cells = [*zip(self.columns, row[len(self.key_columns) :], strict=True)]
        compared = [cell for cell in cells if cell[0].primary_key_position] or cells
        compared = [cell for cell in cells if cell in compared or cell[0].name in unchanged]
        marks = [_bind_stored_value(value, params) for _, value in compared]
        shown = ", ".join(_displayed_value_sql(column) for column, _ in compared)
        return f"{has_key} AND ({shown}) IS ({', '.join(marks)})"

    def _key_equals_condition(self, row: KeyAndCellValues, params: list[Value]) -> str:
        # A primary key can distinguish texts that its column's collation does not. The first test uses the index.
        assert self.key_columns, "only rows with a key can be changed"
        marks = [_bind_stored_value(value, params) for value in row[: len(self.key_columns)]]
        return " AND ".join(
            f"{name} = {mark} AND {name} = {mark} COLLATE BINARY"
            for name, mark in zip(map(_qualify_column, self.key_columns), marks, strict=True)
        )


def _bind_stored_value(value: Value, params: list[Value]) -> str:
    """Append a value that was read to `params`, and return its SQL."""
    if isinstance(value, str) and (
        "\0" in value or replace_invalid_text(value) != value
    ):  # it cannot be bound
        params.append(value.encode(errors="surrogateescape"))
        return f"+CAST(?{len(params)} AS TEXT)"
    params.append(value)
    return f"?{len(params)}"


def _qualify_column(column: str) -> str:
    """Return a column name with the table alias. Without it, SQLite can read an unknown quoted name as a string."""
    return f"t.{quote_identifier(column)}"


def _displayed_value_sql(column: Column) -> str:
    name = _qualify_column(column.name)
    return f"CASE WHEN octet_length({name}) > {MAX_CELL_LENGTH} THEN {_truncated_value_sql(name)} ELSE {name} END"


def _truncated_value_sql(name: str) -> str:
    # `substr` ends a text at a NUL character. The cell would then look complete, and could be edited.
    head = f"substr({name}, 1, {MAX_CELL_LENGTH + 1})"
    return f"iif(typeof({name}) = 'text' AND instr({name}, char(0)), {head} || char(0), {head})"


def list_tables(source: DatabaseOrPastState) -> dict[str, str]:
    """Return the type of each of the user's tables and views, by name: `table`, `virtual` or `view`."""
    return {str(name): str(kind) for name, kind in fetch_rows(source, BoundSql(_LIST_TABLES_SQL))}


def describe_table(source: DatabaseOrPastState, name: str) -> Table:
    """Read the columns and the key of a table or view. Raise `StatementError` if it does not exist."""
    found = fetch_rows(source, BoundSql(_DESCRIBE_TABLE_SQL, (name,)))
    if not found:
        raise StatementError(f"no such table: {name}")
    columns = tuple(
        Column(
            str(column), str(declared), bool(not_null), None if default is None else str(default),
            int(position or 0), bool(hidden),
        )
        for _, _, column, declared, not_null, default, position, hidden in found
        if hidden != _TABLE_XINFO_HIDDEN_COLUMN_CODE
    )  # fmt: skip
    kind, without_rowid = found[0][:2]
    if kind == "view":
        return Table(name, columns, ())
    if without_rowid:
        key = sorted(
            (one for one in columns if one.primary_key_position), key=lambda one: one.primary_key_position
        )
        return Table(name, columns, tuple(one.name for one in key))
    taken = {str(row[2]).lower() for row in found}
    return Table(name, columns, tuple(one for one in _ROWID_NAMES if one not in taken)[:1])


def fetch_rows(source: DatabaseOrPastState, sql: BoundSql, timeout: float | None = None) -> list[list[Value]]:
    """Run a statement and return its rows."""
    return prepare(source, sql).raw(timeout=timeout)


def fetch_stored_rows(source: DatabaseOrPastState, sql: BoundSql) -> list[list[Value]]:
    """Run a SELECT whose texts need not be valid UTF-8. See `decode_stored_text`."""
    return [[*map(decode_stored_text, row)] for row in prepare_for_stored_text(source, sql).raw()]


def prepare_for_stored_text(source: DatabaseOrPastState, sql: BoundSql) -> Statement:
    """Return a SELECT that gives each text with one character for each of its bytes."""
    inner = prepare(source, sql)._inner
    text = replace(inner._text_for(inner._executor.database_id), raw_text=True)
    return Statement(AsyncStatement(inner._executor, text), inner._executor.config.query_seconds)


def prepare(source: DatabaseOrPastState | Transaction, sql: BoundSql) -> Statement:
    """Return a bound statement that is marked as the web UI's own."""
    return source.prepare(RayliteGeneratedSql(UI_QUERY_MARKER_COMMENT + sql.text)).bind(*sql.params)
