"""The table-valued function `vector_top_k(index, vector, k)`, which returns the rowids of the nearest rows."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Self, cast

import apsw

from raylite.actors.features.vectors.libsql.functions import to_vector
from raylite.actors.features.vectors.libsql.names import read_named_indexes
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.internal_sql import InternalSqlRunner, mark_as_cacheable_internal_sql
from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded, StatementError
from raylite.protocol.features.vectors import DISTANCE_FUNCTIONS
from raylite.protocol.query import Value
from raylite.protocol.sql.tokens import quote_identifier

_ARGUMENT_COUNT: Final = 3
_CANDIDATES_SQL: Final = mark_as_cacheable_internal_sql(
    "SELECT raylite_vector_candidates(?1, ?2, ?3, ?4, raylite_vector_metric(?1, ?2) IS ?5 AND ?6)"
)


def register_top_k(engine: Engine) -> None:
    """Register the function. CREATE VIRTUAL TABLE cannot use it, because other programs could not read that table."""
    module: Any = _Table(engine.internal_sql_runner)
    cast("apsw.Connection", engine.connection).create_module(
        "vector_top_k", module, use_bestindex_object=True, eponymous_only=True, read_only=True
    )


def _find_nearest(internal: InternalSqlRunner, name: Value, vector: Value, k: Value) -> list[Value]:
    # JavaScript's drivers send every number as a float.
    if not isinstance(k, int | float) or k < 0 or k % 1:
        raise StatementError("the third argument of vector_top_k must be an integer of at least 0")
    found = read_named_indexes(internal, name) if isinstance(name, str) else []
    if not found:
        raise StatementError(f"no such vector index: {name!s:.80}")
    index, query, count = found[0], to_vector(vector), int(min(k, limits.VECTOR_CANDIDATES + 1))
    if not count:
        return []
    table = quote_identifier(index.table)
    column = f"{table}.{quote_identifier(index.column)}"

    def rank(condition: str, *params: Value) -> list[Value]:
        sql = (
            f"SELECT _rowid_ FROM {table} WHERE {column} IS NOT NULL AND ({condition}) "
            f"ORDER BY {DISTANCE_FUNCTIONS[index.metric]}({column}, ?1) NULLS LAST, 1 LIMIT ?2 + 0"
        )
        rows = internal.execute_with_params(mark_as_cacheable_internal_sql(sql), query, count, *params)
        return [rowid for (rowid,) in rows]

    [(candidates,)] = internal.execute_with_params(
        _CANDIDATES_SQL, index.table, index.column, query, count, index.metric, not index.condition
    )
    nearest = rank("_rowid_ IN (SELECT value FROM temp.json_each(?3))", candidates) if candidates else []
    if len(nearest) < count:
        nearest = rank(index.condition or "1")
    if len(nearest) > limits.VECTOR_CANDIDATES:
        raise LimitExceeded(
            "the result of vector_top_k", int(k), limits.VECTOR_CANDIDATES, "rows", "Lower k."
        )
    return nearest


class _Table:
    """The module and its only table. The hidden columns are the function's arguments."""

    def __init__(self, internal: InternalSqlRunner) -> None:
        self._internal_sql = internal

    def Connect(self, *_: object) -> tuple[str, Self]:
        return "CREATE TABLE x (idx HIDDEN, vector HIDDEN, k HIDDEN, id)", self

    def BestIndexObject(self, plan: apsw.IndexInfo) -> bool:
        """Ask for the arguments, and reject an order of joins in which one is not known yet."""
        constraints = [
            one
            for one in range(plan.nConstraint)
            if plan.get_aConstraint_op(one) == apsw.SQLITE_INDEX_CONSTRAINT_EQ
            and 0 <= plan.get_aConstraint_iColumn(one) < _ARGUMENT_COUNT
        ]
        if len(set(map(plan.get_aConstraint_iColumn, constraints))) < _ARGUMENT_COUNT:
            return True  # at the highest cost; `Filter` explains what is missing
        usable = {
            plan.get_aConstraint_iColumn(one): one for one in constraints if plan.get_aConstraint_usable(one)
        }
        for column, constraint in usable.items():
            plan.set_aConstraintUsage_argvIndex(constraint, column + 1)
            plan.set_aConstraintUsage_omit(constraint, True)
        # This makes the search the outer loop of a join, so it runs once and the rows keep its order.
        plan.estimatedCost, plan.estimatedRows = 1e9, 10
        return len(usable) == _ARGUMENT_COUNT

    def Open(self) -> _Cursor:
        return _Cursor(self._internal_sql)

    def Disconnect(self) -> None:
        pass


class _Cursor:
    def __init__(self, internal: InternalSqlRunner) -> None:
        self._internal_sql = internal
        self._arguments: Sequence[Value] = ()
        self._rowids: list[Value] = []
        self._position = 0

    def Filter(self, _plan_number: int, _plan_name: str | None, arguments: Sequence[Value]) -> None:
        if not arguments:
            raise StatementError("vector_top_k needs three arguments: the name of an index, a vector and k")
        if arguments != self._arguments:  # the inner loop of a LEFT JOIN repeats them for every row
            self._rowids = _find_nearest(self._internal_sql, *arguments)
            self._arguments = arguments
        self._position = 0

    def Eof(self) -> bool:
        return self._position == len(self._rowids)

    def Next(self) -> None:
        self._position += 1

    def Rowid(self) -> Value:
        return self._rowids[self._position]

    def Column(self, number: int) -> Value:
        return self._arguments[number] if 0 <= number < _ARGUMENT_COUNT else self.Rowid()

    def Close(self) -> None:
        pass
