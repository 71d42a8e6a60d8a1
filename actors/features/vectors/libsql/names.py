"""Store the name, metric and condition of a libSQL vector index as an empty partial index of SQLite.

    CREATE INDEX near ON note (libsql_vector_idx(e, 'metric=l2')) WHERE year > 2020

becomes

    CREATE INDEX near ON note (e) WHERE 'libsql_vector_idx' = 'l2' AND (year > 2020)

SQLite then lists, renames, dumps and drops it, and needs no function of raylite's to read it.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raylite.actors.sqlite.internal_sql import InternalSqlRunner, mark_as_cacheable_internal_sql
from raylite.protocol.errors import StatementError
from raylite.protocol.sql.reader import TokenReader, UnexpectedToken
from raylite.protocol.sql.tokens import unquote_token

INDEX_FUNCTION: Final = "libsql_vector_idx"
_METRICS: Final = {"cos": "cosine", "cosine": "cosine", "l2": "l2"}
_DISKANN_OPTIONS: Final = ("type", "compress_neighbors", "max_neighbors", "alpha", "search_l", "insert_l")
"""The options that tune libSQL's graph. They do not change what a search should find, and are ignored."""
_NAMED_INDEXES_SQL: Final = mark_as_cacheable_internal_sql(
    f"SELECT sql FROM sqlite_schema WHERE type = 'index' AND instr(sql, '''{INDEX_FUNCTION}''') "
    "AND (?1 IS NULL OR ?1 COLLATE NOCASE IN (name, 'main.' || name))"
)


class NamedIndex(NamedTuple):
    """A libSQL vector index. `condition` is the SQL after its WHERE, or ""."""

    name: str
    table: str
    column: str
    metric: str
    condition: str


def translate_create_index(sql: str) -> str | None:
    """Return the stored form of a statement that creates a libSQL vector index, or None for any other statement."""
    reader = TokenReader(sql)
    try:
        reader.expect("CREATE")
        is_unique = reader.accept("UNIQUE")
        _read_index_and_table(reader)
        head = sql[: reader.current.start]
        reader.expect(INDEX_FUNCTION.upper(), "(")
    except UnexpectedToken:
        return None
    if is_unique:
        raise StatementError("a vector index cannot be UNIQUE")
    try:
        column = reader.read_name()
        metric = _read_options(reader)
        reader.expect(")", ")")
        condition = f" AND ({reader.read_list_item()})" if reader.accept("WHERE") else ""
        return f"{head}{column.text}) WHERE '{INDEX_FUNCTION}' = '{metric}'{condition}{reader.read_end()}"
    except UnexpectedToken:
        raise StatementError(
            f"a vector index has the form CREATE INDEX name ON table ({INDEX_FUNCTION}(column, 'metric=l2'))"
        ) from None


def parse_dropped_index(sql: str) -> str | None:
    """Return the name in a DROP INDEX statement, or None for any other statement."""
    reader = TokenReader(sql)
    try:
        reader.expect("DROP", "INDEX")
        if reader.accept("IF"):
            reader.expect("EXISTS")
        return unquote_token(reader.read_object_name())
    except UnexpectedToken:
        return None


def read_named_indexes(internal: InternalSqlRunner, name: str | None = None) -> list[NamedIndex]:
    """Return the libSQL vector indexes of a database, or only the one with this name."""
    rows = internal.execute_with_params(_NAMED_INDEXES_SQL, name)
    return [index for (sql,) in rows if (index := parse_stored_form(str(sql)))]


def parse_stored_form(sql: str) -> NamedIndex | None:
    """Parse a result of `translate_create_index`, or return None for any other statement."""
    reader = TokenReader(sql)
    try:
        reader.expect("CREATE")
        name, table = _read_index_and_table(reader)
        column = unquote_token(reader.read_name())
        reader.expect(")", "WHERE", f"'{INDEX_FUNCTION.upper()}'", "=")
        metric = _METRICS.get(unquote_token(reader.read_name()))
        condition = reader.read_list_item() if reader.accept("AND") else ""
    except UnexpectedToken:
        return None
    return NamedIndex(name, table, column, metric, condition) if metric else None


def _read_index_and_table(reader: TokenReader) -> tuple[str, str]:
    reader.expect("INDEX")
    if reader.accept("IF"):
        reader.expect("NOT", "EXISTS")
    name = reader.read_object_name()
    reader.expect("ON")
    table = reader.read_name()
    reader.expect("(")
    return unquote_token(name), unquote_token(table)


def _read_options(reader: TokenReader) -> str:
    """Read the arguments after the column, and return the metric."""
    metric = "cosine"
    while reader.accept(","):
        option = unquote_token(reader.read_name())
        key, _, value = option.lower().partition("=")
        if key == "metric" and value in _METRICS:
            metric = _METRICS[value]
        elif key not in _DISKANN_OPTIONS:
            raise StatementError(f"a vector index has no option {option[:40]!r}. The metric is cosine or l2")
    return metric
