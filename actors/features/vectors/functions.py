"""The SQL functions through which queries and triggers use vector indexes (docs/guides/vector-search.md)."""

from __future__ import annotations

import math
from array import array
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Final, cast
from weakref import WeakValueDictionary

import apsw
import msgspec

from raylite.actors.features.vectors import catalog, vec1
from raylite.actors.features.vectors.catalog import VectorIndexBuild
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.extension import EngineExtension
from raylite.protocol import limits
from raylite.protocol.errors import ParameterError
from raylite.protocol.features.vectors import (
    MAX_SQUARED_NORM,
    MIN_RERANK_CANDIDATES_PER_RESULT,
    TOP_K_FOR_INDEX_TUNING,
    VECTOR_ELEMENT_BYTES,
    VectorIndexRequest,
    describe_invalid_vector,
)
from raylite.protocol.query import Value

VALIDATE_VECTOR_FUNCTION_NAME: Final = "raylite_vector_check"
ROW_CHANGED_FUNCTION_NAME: Final = "raylite_vector_changed"
_BUCKETS_PER_SEARCH_K_EXPONENT: Final = 0.3
"""The exponent by which the number of index buckets to search grows with k, the number of neighbours wanted.

Ten times the neighbours need about twice the buckets.
"""
_CHANGED_ROWS_TO_WAKE_INDEXER: Final = limits.VECTOR_INDEX_UPDATE_THRESHOLD_ROWS // 4
_SQLITE_TYPE_NAMES: Final = {type(None): "null", int: "integer", float: "real", str: "text", bytes: "blob"}


@dataclass
class IndexerStatus:
    """What a primary's read connections report about its indexer. A full database has no room to store it.

    Attributes:
        stall_reason: The message of the limit that rejected the last step, or "".
    """

    stall_reason: str = ""


indexer_status_by_path: Final[WeakValueDictionary[str, IndexerStatus]] = WeakValueDictionary()
"""The status of each indexer in this process, by the path of its database file."""


class VectorSqlFunctions(EngineExtension):
    """Loads the vec1 extension into one connection, and registers raylite's vector SQL functions.

    Args:
        on_backlog: Called when triggers have marked enough rows as changed for a step of the indexer.
    """

    def __init__(self, engine: Engine, on_backlog: Callable[[], None] = lambda: None) -> None:
        self._connection = engine.connection
        self._authorizer = engine.authorizer
        self._path = engine.path
        self._set_sql_profiling = engine.query_tracer.set_scanned_row_counting
        self._on_indexing_backlog = on_backlog
        self._changed_row_count = 0
        vec1.load_extension_for_user_sql(engine.connection)
        create = engine.connection.create_scalar_function
        # The flags make SQLite call the function once for each statement, and keep it out of indexes.
        create(
            "raylite_vector_metric",
            self._find_index_distance_metric,
            2,
            flags=apsw.SQLITE_DETERMINISTIC | apsw.SQLITE_DIRECTONLY,
        )
        for arguments in (4, 5):
            create(
                "raylite_vector_candidates",
                self._find_nearest_candidate_rowids,
                arguments,
                flags=apsw.SQLITE_DIRECTONLY,
            )
        create("raylite_vector_indexes", self._describe_indexes_json, 0, flags=apsw.SQLITE_DIRECTONLY)
        create(VALIDATE_VECTOR_FUNCTION_NAME, self._check_written_vector, 4)
        create(ROW_CHANGED_FUNCTION_NAME, self._on_row_changed, 0)

    @contextmanager
    def bypass_authorizer(self) -> Generator[None]:
        """Let raylite's own SQL, and the SQL that vec1 runs for it, bypass the authorizer and the profile callback.

        vec1 runs a statement for each bucket that it scans, and each callback would have to take the GIL.
        """
        before = self._authorizer.is_bypassed
        self._authorizer.is_bypassed = True
        self._set_sql_profiling(False)
        try:
            yield
        finally:
            self._authorizer.is_bypassed = before
            self._set_sql_profiling(True)

    def _describe_indexes_json(self) -> str:
        # The calling statement may read no table. An unfinished read keeps the catalog's queries in one snapshot.
        with (
            self.bypass_authorizer(),
            closing(self._connection.execute("SELECT count(*) FROM sqlite_schema")),
        ):
            indexes = catalog.describe_indexes(self._connection)
        reason = indexer_status_by_path.get(self._path, IndexerStatus()).stall_reason
        return msgspec.json.encode(
            [msgspec.structs.replace(one, stalled=reason) if one.building else one for one in indexes]
        ).decode()

    def _find_index_distance_metric(self, table: Value, column: Value) -> str | None:
        index = self._find_current_index_build(table, column) or self._find_pending_index_request(
            table, column
        )
        return index.metric if index else None

    def _find_pending_index_request(self, table: Value, column: Value) -> VectorIndexRequest | None:
        try:
            with self.bypass_authorizer():
                return catalog.find_index_request_for_column(self._connection, str(table), str(column))
        except apsw.SQLError:
            return None

    def _find_current_index_build(self, table: Value, column: Value) -> VectorIndexBuild | None:
        """Return the newest complete version of a column's vector index, or else the version that is being built."""
        if not (isinstance(table, str) and isinstance(column, str)):
            raise ParameterError("the names of the table and the column of a vector search must be text")
        try:
            with self.bypass_authorizer():
                found = catalog.read_index_builds_for_column(self._connection, table, column)
        except apsw.SQLError:
            return None
        return max(found, key=lambda one: (one.first_unindexed_rowid is None, one.id), default=None)

    def _find_nearest_candidate_rowids(
        self, table: Value, column: Value, query: Value, k: Value, effort: Value = 1
    ) -> str | None:
        """Return a JSON array of rowids that should include the `k` rows nearest to the vector `query`.

        Return None if the index cannot be used, so that the search must scan every row. `effort` scales how
        much of the index is searched.

        The array starts with the index's matches, nearest first, padded with nulls to at least
        `MIN_RERANK_CANDIDATES_PER_RESULT * k` elements. It ends with the rows that changed since the index was last
        updated.
        """
        if not (isinstance(k, int) and k > 0 and isinstance(effort, int | float) and 0 <= effort < math.inf):
            raise ParameterError(
                "a vector search needs a positive integer for k, and an effort of at least 0"
            )
        build = self._find_current_index_build(table, column)
        if build is None:
            return None
        _check_query_vector(query, build)
        if not (effort and build.training_row_count and build.first_unindexed_rowid is None):
            return None
        k = max(k, TOP_K_FOR_INDEX_TUNING)
        count = k * max(MIN_RERANK_CANDIDATES_PER_RESULT, build.rerank_candidates_per_result * effort)
        if count > limits.VECTOR_CANDIDATES:
            return None
        probes = math.ceil(
            build.buckets_per_search * effort * (k / TOP_K_FOR_INDEX_TUNING) ** _BUCKETS_PER_SEARCH_K_EXPONENT
        )
        try:
            with self.bypass_authorizer():
                pending = self._select_rowids(
                    f"{build.unindexed_rowids_table} LIMIT {limits.VECTOR_CANDIDATES}"
                )
                if len(pending) == limits.VECTOR_CANDIDATES:
                    return None
                nearest = self._select_rowids(
                    f"{build.vec1_table_name}(?, ?)", query, f"{{k:{int(count)},nprobe:{probes}}}"
                )
        except apsw.Error as error:
            if vec1.is_unreadable_index_error(error):  # for example, another version of vec1 wrote this state
                return None
            raise
        changed = set(pending)
        ranked = [one for one in nearest if one not in changed]
        padding = [None] * (MIN_RERANK_CANDIDATES_PER_RESULT * k - len(ranked))
        return msgspec.json.encode([*ranked, *padding, *pending]).decode()

    def _select_rowids(self, source: str, *params: Value) -> list[int]:
        """Return the rowids that `SELECT rowid FROM <source>` yields.

        They are fetched as one JSON text, which is cheaper than many rows, because each row releases the GIL.
        """
        sql = f"SELECT json_group_array(id) FROM (SELECT rowid AS id FROM {source})"
        [(found,)] = self._connection.execute(sql, params)
        return msgspec.json.decode(cast("str", found), type=list[int])

    def _check_written_vector(self, build_id: Value, kind: Value, size: Value, squared_norm: Value) -> None:
        """Raise a constraint error unless a written value is NULL or a valid vector. An index's triggers call this."""
        if kind == "null" or (isinstance(squared_norm, float) and squared_norm <= MAX_SQUARED_NORM):
            return
        with self.bypass_authorizer():
            found = catalog.read_index_builds(self._connection)
        for build in found:
            if build.id == build_id and isinstance(size, int):
                problem = describe_invalid_vector(str(kind), size, build.dimensions)
                error = apsw.ConstraintError(f"the vector for {build.table}.{build.column} {problem}")
                error.extendedresult = apsw.SQLITE_CONSTRAINT_TRIGGER  # type: ignore[attr-defined]
                raise error

    def _on_row_changed(self) -> None:
        self._changed_row_count += 1
        if self._changed_row_count % _CHANGED_ROWS_TO_WAKE_INDEXER == 0:
            self._on_indexing_backlog()


def _check_query_vector(query: Value, build: VectorIndexBuild) -> None:
    size = len(query) if isinstance(query, bytes) else 0
    fits = isinstance(query, bytes) and size == VECTOR_ELEMENT_BYTES * build.dimensions
    if fits and math.hypot(*array("f", cast("bytes", query))) ** 2 <= MAX_SQUARED_NORM:
        return
    problem = describe_invalid_vector(_SQLITE_TYPE_NAMES[type(query)], size, build.dimensions)
    raise ParameterError(f"the query vector for {build.table}.{build.column} {problem}")
