"""The names, requests and descriptions of vector indexes (docs/internals/vector-indexes.md)."""

from __future__ import annotations

from typing import Final

import msgspec

from raylite.protocol import limits
from raylite.protocol.json_encoding import make_json_encodable

VECTOR_SCHEMA_OBJECT_PREFIX: Final = "_raylite_vector_"
"""The name prefix of every table, index and trigger that belongs to a vector index."""
EXCLUDE_VECTOR_OBJECTS_SQL: Final = f"name NOT GLOB '{VECTOR_SCHEMA_OBJECT_PREFIX}*'"
"""An SQL condition that leaves the tables, indexes and triggers of vector indexes out of a listing of the schema."""
INDEX_DDL_REQUESTS_TABLE: Final = f"{VECTOR_SCHEMA_OBJECT_PREFIX}requests"
INDEX_DDL_REQUESTS_SCHEMA_SQL: Final = (
    f"CREATE TABLE IF NOT EXISTS {INDEX_DDL_REQUESTS_TABLE} (table_name TEXT "
    "COLLATE NOCASE, column_name TEXT COLLATE NOCASE, "
    "metric TEXT, dimensions INTEGER, trained_rows INTEGER, probes INTEGER, oversampling INTEGER, recall REAL, "
    "model BLOB, PRIMARY KEY (table_name, column_name))"
)
"""The SQL that creates the table into which clients insert their requests to create or drop vector indexes.

Clients write no other table of the vector indexes. Dumps contain this SQL, so it must never change.
"""
INSERT_INDEX_REQUEST_SQL: Final = (
    f"INSERT OR REPLACE INTO {INDEX_DDL_REQUESTS_TABLE} VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)"
)
"""The SQL that stores the fields of a `VectorIndexRequest`."""

DISTANCE_FUNCTIONS: Final = {"cosine": "vec1_cos_distance", "l2": "vec1_l2_distance"}
VECTOR_ELEMENT_BYTES: Final = 4
MAX_SQUARED_NORM: Final = 1e30
"""The largest squared length of an indexed vector. It keeps all distances finite in 32-bit arithmetic."""
TOP_K_FOR_INDEX_TUNING: Final = 10
"""The number of nearest neighbours that a vector index is tuned to find. A search for fewer does the same work."""
MIN_RERANK_CANDIDATES_PER_RESULT: Final = 10
"""The minimum number of candidates that a vector index returns for reranking, for each row that a search asks for."""
_RETRAINING_GROWTH_FACTOR: Final = 4


class VectorIndexRequest(msgspec.Struct, frozen=True):
    """A request that the primary create or drop the vector index of a column. It is stored as a row of a table.

    Attributes:
        dimensions: The number of elements in each vector, or 0 to drop the index.
        trained_rows: The number of vectors that the table had at training.
        buckets_per_search: The number of buckets that a search scans.
        rerank_candidates_per_result: The number of candidates that a search reranks for each row of its result.
        measured_recall: The recall that the client measured with these settings.
        trained_index_model: The result of `vec1_train`, or None for an index that searches exactly.
    """

    table: str
    column: str
    metric: str = "cosine"
    dimensions: int = 0
    trained_rows: int = 0
    buckets_per_search: int = 0
    rerank_candidates_per_result: int = 0
    measured_recall: float = 1.0
    trained_index_model: bytes | None = None

    def as_untrained_request(self) -> VectorIndexRequest:
        """Return a request for an untrained vector index on the same column, with no model or search settings."""
        return VectorIndexRequest(self.table, self.column, self.metric, self.dimensions)


@make_json_encodable
class VectorIndex(msgspec.Struct, frozen=True):
    """A vector index, returned by `Database.create_vector_index` and `Database.vector_indexes`.

    Attributes:
        table: The table's name.
        column: The name of the column that holds the vectors.
        metric: `"cosine"` or `"l2"`.
        dimensions: The number of elements in each vector.
        trained_rows: The number of vectors that the table had when the index was trained. It is 0 for an untrained
            index, whose searches are exact.
        recall: The share of the ten nearest rows that a search found in a test on the training sample.
        building: Whether the primary is still building the index. Searches use the previous index meanwhile, or are
            exact.
        problem: Why the index's model could not be used, or `""`. The index is then untrained.
        stalled: Why the build cannot continue, or `""`. The cause is a limit of the database, such as its size.
    """

    table: str
    column: str
    metric: str
    dimensions: int
    trained_rows: int
    recall: float
    building: bool = False
    problem: str = ""
    stalled: str = ""


def vector_index_needs_training(trained_rows: int, rows: int, dimensions: int) -> bool:
    """Return whether a vector index over `rows` vectors should be trained for approximate search.

    The table must be too large for exact search, and its vectors must have enough `dimensions`. It must
    also have grown by `_RETRAINING_GROWTH_FACTOR` from `trained_rows`, its size at the last training or 0.
    """
    is_large = rows >= limits.VECTOR_EXACT_ROWS and dimensions >= limits.MIN_VECTOR_DIMENSIONS_FOR_TRAINING
    return is_large and rows >= _RETRAINING_GROWTH_FACTOR * trained_rows


def is_vector_index_object(name: str) -> bool:
    """Return whether a table, index or trigger of this name belongs to a vector index."""
    return name[: len(VECTOR_SCHEMA_OBJECT_PREFIX)].lower() == VECTOR_SCHEMA_OBJECT_PREFIX


def squared_norm_sql(value: str, dimensions: int) -> str:
    """Return an SQL expression for the squared Euclidean norm of the vector `value`.

    The expression is NULL if `value` is not a BLOB of `dimensions` elements, or if it contains NaN.
    """
    size = VECTOR_ELEMENT_BYTES * dimensions
    return (
        f"CASE WHEN typeof({value}) = 'blob' AND length({value}) = {size} "
        f"THEN vec1_l2_distance({value}, zeroblob({size})) END"
    )


def valid_vector_condition_sql(value: str, dimensions: int) -> str:
    """Return an SQL condition, never NULL, for whether the expression `value` is a vector that can be indexed.

    That is a BLOB of `dimensions` float32 values, without NaN, within `MAX_SQUARED_NORM`.
    """
    return f"ifnull({squared_norm_sql(value, dimensions)} <= {MAX_SQUARED_NORM}, 0)"


def describe_invalid_vector(kind: str, size: int, dimensions: int) -> str:
    """Return why a value is not a valid vector. `kind` and `size` are the results of SQL's `typeof` and `length`."""
    if kind != "blob":
        return f"has the type {kind}, but must be a blob of {dimensions} float32 values"
    if size == VECTOR_ELEMENT_BYTES * dimensions:
        return "contains NaN, infinity or a value that is too large"
    if size % VECTOR_ELEMENT_BYTES:
        return f"has {size} bytes, but must have {dimensions} float32 values"
    wrong = f"has {size // VECTOR_ELEMENT_BYTES} float32 values, but must have {dimensions}"
    if size == 2 * VECTOR_ELEMENT_BYTES * dimensions:
        return f'{wrong}. If it is a float64 array, convert it with `astype("float32")`'
    return wrong
