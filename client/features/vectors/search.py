"""Build the one statement that runs a vector search. `BlockingQueryMethods.vector_search` documents the arguments."""

from __future__ import annotations

import array
import math
import operator
import reprlib
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, Final

from raylite.client.execution.parameters import Parameters, bind_statement
from raylite.protocol.errors import ParameterError, StatementError
from raylite.protocol.features.vectors import (
    DISTANCE_FUNCTIONS,
    MAX_SQUARED_NORM,
    MIN_RERANK_CANDIDATES_PER_RESULT,
    TOP_K_FOR_INDEX_TUNING,
    VECTOR_ELEMENT_BYTES,
)
from raylite.protocol.query import Statement, Value
from raylite.protocol.sql.tokens import TokenKind, quote_identifier, tokens_of_kinds

_FILTER_OVERFETCH_FACTOR: Final = 10
"""The factor by which a vector search with a filter increases the number of neighbours that it requests."""
_MIN_FILTERED_CANDIDATES_PER_RESULT: Final = 5
"""The number of index candidates that must pass the filter for each result row. With fewer, the candidates may miss
the nearest rows, so the search compares all matching rows instead."""


def build_search_statement(
    table: str,
    column: str,
    vector: object,
    k: int,
    where: str | None,
    params: Parameters,
    columns: Sequence[str] | None,
    metric: str | None,
    effort: float,
    exact: bool,
) -> Statement:
    """Validate the arguments of a vector search, and return the SQL statement that performs it."""
    check_table_and_column_names(table, column)
    check_distance_metric(metric)
    if isinstance(k, bool) or not hasattr(k, "__index__") or k < 1:
        raise ParameterError(f"k must be a positive integer, not {k!r}")
    if isinstance(effort, bool) or not isinstance(effort, int | float) or not 0 < effort < math.inf:
        raise ParameterError(f"the effort must be a positive number, not {effort!r}")
    names = None if columns is None else tuple(columns)
    if isinstance(columns, str) or not all(isinstance(one, str) for one in names or ()):
        raise ParameterError(f"`columns` must be a list of column names, not {columns!r}")
    k = operator.index(k)
    given = _bind_filter_parameters(where, params)
    tuned = max(k, TOP_K_FOR_INDEX_TUNING)
    neighbours = tuned if where is None else _FILTER_OVERFETCH_FACTOR * tuned
    own = (
        table,
        column,
        encode_query_vector(vector),
        neighbours,
        metric,
        0 if exact else effort,
        _MIN_FILTERED_CANDIDATES_PER_RESULT * tuned,
        k,
    )
    return bind_statement(_build_vector_search_sql(table, column, where, names), (*given, *own))


@lru_cache(64)
def _build_vector_search_sql(
    table: str, column: str, where: str | None, columns: tuple[str, ...] | None
) -> str:
    """Return the SQL of a nearest-neighbour search on a vector column.

    SQLite numbers named parameters by first use, so `build_search_statement` binds them in that order.
    LIMIT adds 0 to its parameter, because a bare one would make SQLite recompile for each search.
    """
    source = quote_identifier(table)
    indexed = "raylite_vector_metric(:_table, :_column)"
    distance = (
        f"CASE ifnull(:_metric, {indexed}) WHEN 'l2' THEN sqrt(vec1_l2_distance(m.vector, :_query)) "
        "ELSE max(vec1_cos_distance(m.vector, :_query), 0.0) END"
    )
    selected = "t.*, " if columns is None else "".join(f"t.{quote_identifier(one)}, " for one in columns)
    return f"""WITH
_matching AS NOT MATERIALIZED (
  SELECT {source}._rowid_ AS id, {source}.{quote_identifier(column)} AS vector FROM {source}
  WHERE {source}.{quote_identifier(column)} IS NOT NULL AND ({"1" if where is None else where}
)),
_candidates AS NOT MATERIALIZED (
  SELECT key AS place, value AS id FROM json_each(raylite_vector_candidates(:_table, :_column, :_query, :_neighbours,
    CASE WHEN :_metric IS NOT NULL AND :_metric != {indexed} THEN 0 ELSE :_effort END))),
_near AS MATERIALIZED (
  SELECT m.id, {distance} AS distance, c.place < {MIN_RERANK_CANDIDATES_PER_RESULT} * :_neighbours AS is_ranked
  FROM _candidates AS c CROSS JOIN _matching AS m ON m.id = c.id),
_plan AS MATERIALIZED (SELECT total(is_ranked) < :_needed AS is_exact FROM _near),
_best AS (
  SELECT id, distance FROM _plan CROSS JOIN _near WHERE NOT is_exact
  UNION ALL SELECT m.id, {distance} FROM _plan CROSS JOIN _matching AS m WHERE is_exact
  ORDER BY 2 NULLS LAST, 1 LIMIT :_k + 0)
SELECT {selected}b.distance AS distance FROM _best AS b CROSS JOIN {source} AS t ON t._rowid_ = b.id
WHERE b.distance IS NOT NULL ORDER BY b.distance, b.id"""


def _bind_filter_parameters(where: str | None, params: Parameters) -> tuple[Value, ...]:
    if where is not None and not (isinstance(where, str) and where.strip()):
        raise ParameterError(f"`where` must be an SQL condition, not {where!r}")
    given = bind_statement(where or "1", params).params
    count = 0
    names = set()
    for _, marker, _ in tokens_of_kinds(where or "", TokenKind.PARAMETER):
        if marker[1:].isdigit() and marker[0] == "?":
            count = max(count, int(marker[1:]))
        elif marker == "?" or marker not in names:
            count += 1
            names.add(marker)
    if count != len(given):
        raise ParameterError(f"`where` has {count} parameters, but `params` has {len(given)} values")
    return given


def encode_query_vector(vector: Any) -> bytes:
    """Encode a query vector as packed float32 values. A `bytes` argument is assumed to be packed already."""
    advice = "Pass one vector as a list of numbers or a one-dimensional array."
    if hasattr(vector, "__array__"):  # NumPy's protocol, which tensors and series have too
        try:
            vector = vector.__array__()
        except (TypeError, ValueError) as error:
            raise ParameterError(f"the query is not a vector: {error}", advice) from error
        if vector.ndim != 1:
            raise ParameterError(f"the query must be one vector, but has the shape {vector.shape}", advice)
        vector = vector.tobytes() if vector.dtype == "float32" else vector.tolist()
    if not isinstance(vector, Sequence) or not vector or isinstance(vector[0], str | bool):
        raise ParameterError(f"the query must hold real numbers, but is {reprlib.repr(vector)}", advice)
    try:
        packed = array.array("f", vector)
    except (TypeError, ValueError, OverflowError) as error:
        raise ParameterError(f"the query is not a vector: {error}", advice) from error
    limit = (MAX_SQUARED_NORM / len(packed)) ** 0.5
    # The norm is quick to compute, and no element exceeds it.
    if not (math.hypot(*packed) <= limit or all(abs(one) <= limit for one in packed)):
        raise ParameterError("the query vector contains NaN, infinity or a value that is too large")
    return packed.tobytes()


def check_table_and_column_names(table: object, column: object) -> None:
    """Raise `ParameterError` unless the table and the column are given as non-empty strings."""
    if not all(isinstance(one, str) and one for one in (table, column)):
        raise ParameterError(
            f"the table and the column must be given by name, not as {table!r} and {column!r}"
        )


def check_distance_metric(metric: object) -> None:
    """Raise `ParameterError` unless the metric is "cosine", "l2" or None."""
    if metric is not None and not (isinstance(metric, str) and metric in DISTANCE_FUNCTIONS):
        raise ParameterError(f"the metric must be 'cosine' or 'l2', not {metric!r}")


@contextmanager
def translate_vector_search_errors(table: str, column: str, vector: object) -> Generator[None]:
    """Translate SQLite's errors about the generated search SQL into errors about the caller's arguments."""
    try:
        yield
    except StatementError as error:
        if error.message.endswith("_distance: bad arguments"):
            dimensions = len(encode_query_vector(vector)) // VECTOR_ELEMENT_BYTES
            raise ParameterError(
                f"the query has {dimensions} dimensions, but a value in {table}.{column} is not a blob of "
                f"{dimensions} float32 values",
                'Store each vector as `array.astype("float32")`. `create_vector_index` finds the rows that differ.',
            ) from None
        if error.message.endswith("._rowid_"):
            raise ParameterError(
                f"cannot search {table!r}, because it is a view or a WITHOUT ROWID table"
            ) from None
        raise StatementError(error.message, error.code) from None
