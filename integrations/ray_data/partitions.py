"""Split the result of one query into parts that tasks read in parallel at one bookmark (docs/guides/ray.md).

The partition column is the named one, or else the first whose values are all numbers or NULL. The interval from its
minimum to its maximum is divided into ranges of equal width. Rows with NULL belong to the first range. The ranges are
disjoint and cover every row, because SQLite compares numbers exactly.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Sequence
from itertools import pairwise

import msgspec

from raylite.client.sync import Database, Past, Session
from raylite.protocol import limits
from raylite.protocol.errors import ParameterError
from raylite.protocol.query import RayliteGeneratedSql, Value
from raylite.protocol.sql.tokens import quote_identifier

IntOrFloat = int | float
_COLUMNS_PER_TYPE_AND_RANGE_QUERY = 400
"""The number of columns that one statement summarizes, because a SQLite result has at most 2,000 columns."""
_HAS_REAL_FLAG = 1
_HAS_LARGE_INTEGER_FLAG = 2
"""Flags for a column that has REAL values, and for one with integers too large to convert to REAL exactly."""
_MIXED_COLUMN_TYPES_ADVICE = "Use CAST in the query to give the column a single type."


class ColumnKind(enum.StrEnum):
    """The common type of a column's values other than NULL."""

    NULL = "null"
    INTEGER = "integer"
    REAL = "real"
    TEXT = "text"
    BLOB = "blob"


class TypedResultColumn(msgspec.Struct, frozen=True):
    """A result column.

    `min_value` and `max_value` are the minimum and maximum of a numeric column, and otherwise None.
    """

    name: str
    kind: ColumnKind
    min_value: IntOrFloat | None = None
    max_value: IntOrFloat | None = None


class PartitionQuery(msgspec.Struct, frozen=True):
    """The query that reads one partition of a result.

    `region` is where to read it, or "" for the region nearest to the reader.
    """

    sql: str
    params: tuple[Value, ...]
    region: str


class PartitionedReadPlan(msgspec.Struct, frozen=True):
    """The queries that together read all rows of a result from one database.

    If several partitions were requested, all read the snapshot at `bookmark`, so that they are consistent.
    If only one was requested, it may read a later state.

    Attributes:
        columns: The result's columns and their types, or None if only one partition was requested.
    """

    database_name: str
    bookmark: str
    partitions: tuple[PartitionQuery, ...]
    columns: tuple[TypedResultColumn, ...] | None = None


def plan_partitioned_read(
    database: Database, sql: str, params: Sequence[Value], count: int, column: str, regions: Sequence[str]
) -> PartitionedReadPlan:
    """Split the current result of `sql` into at most `count` partitions, assigned to `regions` in rotation.

    `column` names the partition column, or is "" for the first numeric one. For several parts, the primary scans the
    whole result once to find the column types and ranges.

    Raises:
        ParameterError: The result cannot be partitioned.
        NotAllowed: Several parts are needed, and cold storage is disabled.
    """
    if not 1 <= count <= limits.BATCH_STATEMENTS:
        raise ParameterError(f"parallelism must be between 1 and {limits.BATCH_STATEMENTS:,}, not {count}")
    bookmark = _fetch_primary_bookmark(database)
    given = tuple(params)
    inner = f"SELECT * FROM (\n{sql.rstrip().rstrip(';')}\n)"
    if count == 1:
        return PartitionedReadPlan(
            database.name, bookmark, (PartitionQuery(inner, given, regions[0] if regions else ""),)
        )
    # The primary uploads this state to cold storage, where the replicas find it.
    columns = _query_column_types_and_ranges(database.at(bookmark), inner, given)
    parts = [
        PartitionQuery(f"{inner} {condition}".rstrip(), (*given, *bounds), regions[index % len(regions)])
        for index, (condition, bounds) in enumerate(
            partition_where_clauses(_choose_partition_column(columns, column), count)
        )
    ]
    return PartitionedReadPlan(database.name, bookmark, tuple(parts), columns)


def read_partition(
    plan: PartitionedReadPlan, part: PartitionQuery, database: Database
) -> list[tuple[Value, ...]]:
    """Read one partition from the nearest primary or replica. Return the column names, followed by the rows."""
    source: Session | Past = (
        database.with_session(plan.bookmark)
        if plan.columns is None
        else database.at(plan.bookmark, anywhere=True)
    )
    # Unlike the lists of `raw`, a million tuples cause no garbage collections.
    result = source.prepare(part.sql).bind(*part.params).all()
    return [result.columns, *result.rows]


def _fetch_primary_bookmark(database: Database) -> str:
    session = database.with_session("first-primary")
    session.prepare("SELECT 1").run()
    return session.bookmark


def _query_column_types_and_ranges(
    source: Past, inner: str, params: Sequence[Value]
) -> tuple[TypedResultColumn, ...]:
    """Return the columns of a query's result, with their types and their minimum and maximum values."""
    names = [str(one) for one in source.prepare(f"{inner} LIMIT 0").bind(*params).raw(column_names=True)[0]]
    found: list[TypedResultColumn] = []
    for start in range(0, len(names), _COLUMNS_PER_TYPE_AND_RANGE_QUERY):
        some = names[start : start + _COLUMNS_PER_TYPE_AND_RANGE_QUERY]
        facts = RayliteGeneratedSql(
            f"SELECT {', '.join(map(_column_type_and_range_sql, some))} FROM ({inner})"
        )
        row = source.prepare(facts).bind(*params).raw()[0]
        found += [
            _column_from_type_and_range(name, row[5 * index : 5 * index + 5])
            for index, name in enumerate(some)
        ]
    return tuple(found)


def _column_type_and_range_sql(name: str) -> str:
    """Return five SQL aggregates that summarize one column's types and numeric range.

    They are the type of its minimum, the type of its maximum, a bit mask of `_HAS_REAL_FLAG` and
    `_HAS_LARGE_INTEGER_FLAG`, its lowest number and its highest number.
    """
    it = quote_identifier(name)
    exact = 1 << 53
    number = f"CASE WHEN typeof({it}) IN ('integer', 'real') THEN {it} END"
    large = f"max(typeof({it}) = 'integer' AND {it} NOT BETWEEN -{exact} AND {exact})"
    kinds = f"max(typeof({it}) = 'real') * {_HAS_REAL_FLAG} + {large} * {_HAS_LARGE_INTEGER_FLAG}"
    return f"typeof(min({it})), typeof(max({it})), {kinds}, min({number}), max({number})"


def _column_from_type_and_range(name: str, facts: Sequence[Value]) -> TypedResultColumn:
    kinds = {str(facts[0]), str(facts[1])}
    low = facts[3]
    high = facts[4]
    if kinds <= {ColumnKind.INTEGER, ColumnKind.REAL}:
        assert isinstance(low, IntOrFloat), "its type says so"
        assert isinstance(high, IntOrFloat), "its type says so"
        if facts[2] == _HAS_REAL_FLAG + _HAS_LARGE_INTEGER_FLAG:
            raise ParameterError(
                f"column {name!r} mixes REAL values with integers that are too large to convert to REAL exactly",
                _MIXED_COLUMN_TYPES_ADVICE,
            )
        return TypedResultColumn(
            name, ColumnKind.REAL if facts[2] == _HAS_REAL_FLAG else ColumnKind.INTEGER, low, high
        )
    if len(kinds) == 1:
        return TypedResultColumn(name, ColumnKind(kinds.pop()))
    raise ParameterError(
        f"column {name!r} has values of several types ({' and '.join(sorted(kinds))})",
        _MIXED_COLUMN_TYPES_ADVICE,
    )


def _choose_partition_column(columns: Sequence[TypedResultColumn], name: str) -> TypedResultColumn:
    """Return the column by whose values to split a result: `name`, or the first numeric one if `name` is "".

    Raise `ParameterError` if there is no such column whose values are all finite numbers or NULL.
    """
    usable = [one for one in columns if one.kind in {ColumnKind.INTEGER, ColumnKind.REAL, ColumnKind.NULL}]
    usable = [
        one
        for one in usable
        if one.min_value is None or math.isfinite(float(one.max_value or 0) - float(one.min_value))
    ]
    found = [one for one in usable if name in {"", one.name}]
    if not found:
        wanted = f"column {name!r}" if name else "column"
        names = ", ".join(one.name for one in usable)
        remedy = f"Choose one of these columns: {names}" if usable else "Add a numeric column to the query"
        raise ParameterError(
            f"cannot split the query for parallel reads, because its result has no {wanted} "
            "that contains only finite numbers",
            f"{remedy}. Alternatively, use parallelism=1.",
        )
    return min(found, key=lambda one: one.min_value is None)


def partition_where_clauses(
    column: TypedResultColumn, count: int
) -> list[tuple[str, tuple[IntOrFloat, ...]]]:
    """Return the WHERE conditions, with their parameters, that split a result into at most `count` partitions.

    Each row meets exactly one of the conditions.
    """
    it = quote_identifier(column.name)
    cuts = _partition_boundaries(column, count)
    if not cuts:
        return [("", ())]
    between = [(f"WHERE {it} >= ? AND {it} < ?", pair) for pair in pairwise(cuts)]
    return [(f"WHERE {it} < ? OR {it} IS NULL", (cuts[0],)), *between, (f"WHERE {it} >= ?", (cuts[-1],))]


def _partition_boundaries(column: TypedResultColumn, count: int) -> list[IntOrFloat]:
    """Return the values, in ascending order, that divide a column's range into at most `count` equal partitions."""
    low = column.min_value
    high = column.max_value
    if low is None or high is None:
        return []
    if isinstance(low, int) and isinstance(high, int):
        return sorted({low + (high + 1 - low) * index // count for index in range(1, count)} - {low})
    width = high / count - low / count
    return sorted({low + width * index for index in range(1, count)} - {low})
