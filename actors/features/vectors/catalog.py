"""Read the tables that describe a database's vector indexes."""

from __future__ import annotations

from typing import Final

import msgspec

from raylite.actors.sqlite.apsw_types import Connection, Row
from raylite.protocol import limits
from raylite.protocol.features.vectors import (
    DISTANCE_FUNCTIONS,
    INDEX_DDL_REQUESTS_TABLE,
    VECTOR_SCHEMA_OBJECT_PREFIX,
    VectorIndex,
    VectorIndexRequest,
)

INDEX_BUILDS_TABLE: Final = f"{VECTOR_SCHEMA_OBJECT_PREFIX}builds"
TRAINED_MODELS_TABLE: Final = f"{VECTOR_SCHEMA_OBJECT_PREFIX}models"
CREATE_CATALOG_SQL: Final = f"""
    CREATE TABLE IF NOT EXISTS {INDEX_BUILDS_TABLE} (id INTEGER PRIMARY KEY, metric TEXT, dimensions INTEGER,
        trained_rows INTEGER, probes INTEGER, oversampling INTEGER, recall REAL, next_rowid INTEGER, problem TEXT);
    CREATE TABLE IF NOT EXISTS {TRAINED_MODELS_TABLE} (id INTEGER PRIMARY KEY, model BLOB)"""
_INDEX_BUILD_SELECT_LIST_SQL: Final = (
    "b.id, metric, dimensions, trained_rows, probes, oversampling, recall, next_rowid, problem"
)
_RENAME_TRACKING_INDEX_NAME_SQL: Final = f"'{VECTOR_SCHEMA_OBJECT_PREFIX}' || b.id || '_anchor'"
_ALL_INDEX_BUILDS_SQL: Final = f"""
    SELECT {_INDEX_BUILD_SELECT_LIST_SQL}, ifnull(s.tbl_name, ''),
    ifnull((SELECT name FROM temp.pragma_index_info({_RENAME_TRACKING_INDEX_NAME_SQL})), '')
    FROM {INDEX_BUILDS_TABLE} AS b LEFT JOIN sqlite_schema AS s ON s.type = 'index'
    AND s.name = {_RENAME_TRACKING_INDEX_NAME_SQL} ORDER BY b.id"""
_INDEX_BUILDS_FOR_COLUMN_SQL: Final = f"""
    SELECT {_INDEX_BUILD_SELECT_LIST_SQL}, ?1, c.name
    FROM temp.pragma_index_list(?1) AS i CROSS JOIN {INDEX_BUILDS_TABLE} AS b
    CROSS JOIN temp.pragma_index_info(i.name) AS c
    WHERE i.name = {_RENAME_TRACKING_INDEX_NAME_SQL} AND c.name = ?2 COLLATE NOCASE ORDER BY b.id"""
_INDEX_REQUEST_COLUMNS_SQL: Final = """CAST(table_name AS BLOB), CAST(column_name AS BLOB), CAST(metric AS BLOB),
    dimensions + 0, trained_rows + 0, probes + 0, oversampling + 0, recall + 0.0"""
"""The SQL that selects an index request's columns. The casts avoid the decoding of text that is not UTF-8."""
_INDEX_REQUEST_FOR_COLUMN_SQL: Final = (
    f"SELECT {_INDEX_REQUEST_COLUMNS_SQL}, NULL FROM {INDEX_DDL_REQUESTS_TABLE} "
    "WHERE table_name = ? AND column_name = ?"
)
INDEX_REQUEST_ORDER_SQL: Final = "ORDER BY dimensions IS NOT 0, rowid"
"""Drops come first, because a build that does not fit into the database must not block them."""
_TABLE_EXISTS_SQL: Final = "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name = ?"


class VectorIndexBuild(msgspec.Struct, frozen=True):
    """One version of a column's vector index. A column has two versions while the newer one is being built.

    The names of the table and the column come from an empty SQLite index on the column, called the anchor. They
    therefore follow a rename, and are empty once the table has been dropped.

    Attributes:
        first_unindexed_rowid: The rows from this one on are not indexed yet. None once the build is complete.
    """

    id: int
    metric: str
    dimensions: int
    training_row_count: int
    buckets_per_search: int
    rerank_candidates_per_result: int
    recall: float
    first_unindexed_rowid: int | None
    unusable_reason: str
    table: str
    column: str

    @property
    def vec1_table_name(self) -> str:
        """The name of this index version's vec1 virtual table. It is also the prefix of its other schema objects."""
        return f"{VECTOR_SCHEMA_OBJECT_PREFIX}{self.id}"

    @property
    def unindexed_rowids_table(self) -> str:
        """The name of the table with the rowids whose entries in the vec1 table are out of date."""
        return f"{self.vec1_table_name}_pending"


def has_table(connection: Connection, name: str) -> bool:
    """Return whether a table of exactly this name exists."""
    return bool(list(connection.execute(_TABLE_EXISTS_SQL, (name,), can_cache=False)))


def read_index_builds(connection: Connection) -> list[VectorIndexBuild]:
    """Return all versions of all vector indexes, the oldest first."""
    if not has_table(connection, INDEX_BUILDS_TABLE):
        return []
    return [_index_build_from_row(row) for row in connection.execute(_ALL_INDEX_BUILDS_SQL, can_cache=False)]


def read_index_builds_for_column(connection: Connection, table: str, column: str) -> list[VectorIndexBuild]:
    """Return the versions of a column's vector index, the oldest first.

    Raise `apsw.SQLError` if the database has no vector index.
    """
    return [
        _index_build_from_row(row)
        for row in connection.execute(_INDEX_BUILDS_FOR_COLUMN_SQL, (table, column))
    ]


def _index_build_from_row(row: Row) -> VectorIndexBuild:
    return msgspec.convert(dict(zip(VectorIndexBuild.__struct_fields__, row, strict=True)), VectorIndexBuild)


def index_request_from_build(connection: Connection, build: VectorIndexBuild) -> VectorIndexRequest:
    """Return a `VectorIndexRequest` that would create the same vector index as `build`."""
    models = connection.execute(f"SELECT model FROM {TRAINED_MODELS_TABLE} WHERE id = ?", (build.id,))
    model = next((one for (one,) in list(models) if isinstance(one, bytes)), None)
    return VectorIndexRequest(
        build.table, build.column, build.metric, build.dimensions, build.training_row_count, build.buckets_per_search,
        build.rerank_candidates_per_result, build.recall, model,
    )  # fmt: skip


def read_index_requests(
    connection: Connection, *, with_models: bool = True, limit: int = -1
) -> list[VectorIndexRequest | None]:
    """Return the queued requests to create or drop vector indexes, in the order in which they are carried out.

    Any client that can write can add a request, so it may be malformed. Such a request is returned as None.
    """
    if not has_table(connection, INDEX_DDL_REQUESTS_TABLE):
        return []
    model = "CAST(model AS BLOB)" if with_models else "NULL"
    sql = (
        f"SELECT {_INDEX_REQUEST_COLUMNS_SQL}, {model} FROM {INDEX_DDL_REQUESTS_TABLE} "
        f"{INDEX_REQUEST_ORDER_SQL} LIMIT {limit}"
    )
    return [_index_request_from_row(row) for row in connection.execute(sql, can_cache=False)]


def find_index_request_for_column(
    connection: Connection, table: str, column: str
) -> VectorIndexRequest | None:
    """Return the queued request to create a column's vector index, without its trained model.

    Raises:
        apsw.SQLError: The database has no table of requests.
    """
    found = [
        _index_request_from_row(row)
        for row in connection.execute(_INDEX_REQUEST_FOR_COLUMN_SQL, (table, column))
    ]
    return next((one for one in found if one is not None and one.dimensions), None)


def _index_request_from_row(row: Row) -> VectorIndexRequest | None:
    try:
        texts = [one.decode() if isinstance(one, bytes) else one for one in row[:3]]
        fields = dict(zip(VectorIndexRequest.__struct_fields__, (*texts, *row[3:]), strict=True))
        request = msgspec.convert(fields, VectorIndexRequest)
    except (UnicodeDecodeError, msgspec.ValidationError):
        return None
    is_valid = request.metric in DISTANCE_FUNCTIONS and 0 <= request.dimensions <= limits.VECTOR_DIMENSIONS
    return request if is_valid and 0 <= request.measured_recall <= 1 else None


def case_folded_column_key(one: VectorIndexBuild | VectorIndexRequest | VectorIndex) -> tuple[bytes, bytes]:
    """Return the names of the table and the column in the form in which SQLite compares them."""
    return one.table.encode().lower(), one.column.encode().lower()


def describe_indexes(connection: Connection) -> list[VectorIndex]:
    """Describe the newest version of each vector index. An index that is only requested counts as being built."""
    found = {
        case_folded_column_key(one): VectorIndex(
            one.table, one.column, one.metric, one.dimensions, one.training_row_count, one.recall,
            one.first_unindexed_rowid is not None, one.unusable_reason
        )
        for one in read_index_builds(connection)
        if one.table
    }  # fmt: skip
    for one in filter(None, read_index_requests(connection, with_models=False)):
        if one.dimensions:
            found[case_folded_column_key(one)] = VectorIndex(
                one.table,
                one.column,
                one.metric,
                one.dimensions,
                one.trained_rows,
                one.measured_recall,
                building=True,
            )
        elif (dropped := found.get(case_folded_column_key(one))) is not None:
            found[case_folded_column_key(one)] = msgspec.structs.replace(dropped, building=True)
    return [found[key] for key in sorted(found)]
