"""Create and drop a column's vector index together with the libSQL indexes that name it."""

from __future__ import annotations

import re
from collections.abc import Generator
from contextlib import contextmanager
from typing import Final, cast

import apsw

from raylite.actors.features.vectors import catalog
from raylite.actors.features.vectors.extension import VectorExtension
from raylite.actors.features.vectors.libsql.functions import USE_FLOAT32_ADVICE, register_libsql_functions
from raylite.actors.features.vectors.libsql.names import (
    INDEX_FUNCTION,
    NamedIndex,
    parse_dropped_index,
    read_named_indexes,
    translate_create_index,
)
from raylite.actors.features.vectors.libsql.top_k import register_top_k
from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.extension import EngineExtension
from raylite.protocol import limits
from raylite.protocol.errors import ConstraintError, LimitExceeded, NotAllowed, StatementError
from raylite.protocol.features.vectors import (
    VectorIndexRequest,
    describe_invalid_vector,
    valid_vector_condition_sql,
)
from raylite.protocol.sql.tokens import quote_identifier

_FLOAT32_TYPE_PATTERN: Final = re.compile(
    r"(?:F32_BLOB|FLOAT32)\s*\(\s*([1-9][0-9]{0,8})\s*\)", re.IGNORECASE
)
_MAY_DROP_INDEX_PATTERN: Final = re.compile(r"drop\s*+(?:index|--|/\*)")
_COLUMN_SQL: Final = """SELECT t.name, c.name, c.type
    FROM temp.pragma_table_list(?1) AS t, temp.pragma_table_xinfo(?1) AS c
    WHERE c.name = ?2 COLLATE NOCASE"""


class LibsqlVectors(EngineExtension):
    """Adds libSQL's vector SQL to a connection that has raylite's own vector functions."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._internal_sql = engine.internal_sql_runner
        register_libsql_functions(engine.connection)
        register_top_k(engine)

    def translate_statement(self, sql: str) -> str:
        return translate_create_index(sql) or sql

    def should_wrap_statement(self, sql: str) -> bool:
        if (dropped := parse_dropped_index(sql)) is not None:
            return bool(read_named_indexes(self._internal_sql, dropped))
        return translate_create_index(sql) is not None

    def should_wrap_script_statements(self, sql: str) -> bool:
        lowered = sql.lower()
        return INDEX_FUNCTION in lowered or _MAY_DROP_INDEX_PATTERN.search(lowered) is not None

    @contextmanager
    def wrap_statement(self, sql: str) -> Generator[None]:
        """Adapt raylite's index, once SQLite has created or dropped the name for this client."""
        before = read_named_indexes(self._internal_sql)
        yield
        after = read_named_indexes(self._internal_sql)
        for index in set(after) - set(before):
            self._ensure_index(index)
        for index in set(before) - set(after):
            if _column_key(index) not in map(_column_key, after):
                with self._engine.get_extension(VectorExtension).use_indexer() as indexer:
                    indexer.apply_untrained_request(VectorIndexRequest(index.table, index.column))

    def _ensure_index(self, index: NamedIndex) -> None:
        """Give the column an untrained index. One that it has already is kept, because it may be trained."""
        request = build_index_request(self._engine.connection, index)
        with self._engine.get_extension(VectorExtension).use_indexer() as indexer:
            if not indexer.is_indexable(request.table, request.column):
                raise NotAllowed(
                    f"a vector index on {request.table!r}",
                    "Use a table that is not WITHOUT ROWID and has no column named _rowid_.",
                )
            self._check_stored_vectors(request)
            if not any(
                (catalog.case_folded_column_key(one), one.dimensions)
                == (_column_key(index), request.dimensions)
                for one in catalog.describe_indexes(self._engine.connection)
            ):
                indexer.apply_untrained_request(request)

    def _check_stored_vectors(self, request: VectorIndexRequest) -> None:
        column = quote_identifier(request.column)
        select = (
            f"SELECT _rowid_, typeof({column}), length({column}) FROM {quote_identifier(request.table)} "
            f"WHERE {column} IS NOT NULL AND NOT {valid_vector_condition_sql(column, request.dimensions)} LIMIT 1"
        )
        invalid = list(self._engine.connection.execute(select, can_cache=False))
        for rowid, kind, size in cast("list[tuple[int, str, int]]", invalid):
            problem = describe_invalid_vector(kind, size, request.dimensions)
            message = f"the vector at rowid {rowid} of {request.table}.{request.column} {problem}"
            raise ConstraintError(message, apsw.SQLITE_CONSTRAINT, -1)


def build_index_request(connection: Connection, index: NamedIndex) -> VectorIndexRequest:
    """Return the request for an untrained index. Raise `Invalid` if the column cannot have one."""
    found = list(connection.execute(_COLUMN_SQL, (index.table, index.column), can_cache=False))
    if not found:  # SQLite takes an unknown name in double quotes for a string
        raise StatementError(f"no such column: {index.column}")
    table, column, declared = map(str, found[0])
    if (match := _FLOAT32_TYPE_PATTERN.fullmatch(declared)) is None:
        raise NotAllowed(f"a vector index on a column of the type {declared!r}", USE_FLOAT32_ADVICE)
    if (dimensions := int(match[1])) > limits.VECTOR_DIMENSIONS:
        advice = "Use a model with fewer dimensions, or search without an index."
        raise LimitExceeded(
            "the size of a vector", dimensions, limits.VECTOR_DIMENSIONS, "dimensions", advice
        )
    return VectorIndexRequest(table, column, index.metric, dimensions)


def _column_key(index: NamedIndex) -> tuple[bytes, bytes]:
    return catalog.case_folded_column_key(VectorIndexRequest(index.table, index.column))
