"""Suggest indexes for queries with the help of SQLite's query planner.

The planner tells a virtual table by which columns it wants to search or sort. An empty copy of the schema, made of
virtual tables, therefore reveals candidate indexes. A second empty copy shows whether SQLite would use a candidate.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

import apsw

from raylite.actors.sqlite.apsw_types import Connection, cast_to_typed_connection
from raylite.actors.sqlite.functions import register_sql_functions
from raylite.protocol.sql.description import null_for_each_parameter
from raylite.protocol.sql.tokens import quote_identifier

_EQUALITY_OPERATORS: Final = (apsw.SQLITE_INDEX_CONSTRAINT_EQ, apsw.SQLITE_INDEX_CONSTRAINT_IS)
_RANGE_OPERATORS: Final = (
    apsw.SQLITE_INDEX_CONSTRAINT_GT, apsw.SQLITE_INDEX_CONSTRAINT_GE,
    apsw.SQLITE_INDEX_CONSTRAINT_LT, apsw.SQLITE_INDEX_CONSTRAINT_LE,
)  # fmt: skip
_MAX_INDEX_COLUMNS: Final = 3
"""The most columns in a suggested index. More columns help little, and slow down every write."""


class _CandidateIndexRecorder:
    """A virtual table module that records the columns by which the query planner wants to search or sort."""

    def __init__(self) -> None:
        self.candidate_indexes: dict[tuple[str, tuple[str, ...]], None] = {}

    def Create(
        self, _connection: object, _module: str, _database: str, name: str, *columns: str
    ) -> tuple[str, Any]:
        """Create a virtual table that stands in for a real table during query planning. SQLite calls this method."""
        return f"CREATE TABLE x({', '.join(columns)})", _ConstraintRecordingVirtualTable(
            self, name, [one[1:-1] for one in columns]
        )

    Connect = Create


class _ConstraintRecordingVirtualTable:
    def __init__(self, module: _CandidateIndexRecorder, name: str, columns: list[str]) -> None:
        self._index_recorder = module
        self._name = name
        self._columns = columns

    def BestIndexObject(self, index_info: apsw.IndexInfo) -> bool:
        """Record as candidate indexes the columns by which SQLite's planner wants to search or sort this table."""
        usable = [
            (index_info.get_aConstraint_iColumn(one), index_info.get_aConstraint_op(one))
            for one in range(index_info.nConstraint)
            if index_info.get_aConstraint_usable(one)
        ]
        equal = sorted(
            {column for column, operator in usable if operator in _EQUALITY_OPERATORS and column >= 0}
        )
        ranges = [column for column, operator in usable if operator in _RANGE_OPERATORS and column >= 0][:1]
        ordered = [index_info.get_aOrderBy_iColumn(one) for one in range(index_info.nOrderBy)]
        for more in (ranges, ordered, []):
            columns = dict.fromkeys([*equal, *more])
            if columns and min(columns) >= 0:
                names = tuple([self._columns[one] for one in columns][:_MAX_INDEX_COLUMNS])
                self._index_recorder.candidate_indexes[self._name, names] = None
        return True

    def Disconnect(self) -> None:
        """Do nothing, because the virtual table holds no resources."""

    Destroy = Disconnect


def suggest_indexes(texts: Iterable[str], schema: Sequence[tuple[str, str]]) -> Iterator[str]:
    """Yield for each query a CREATE INDEX statement that SQLite would use, or "" if none is found.

    `schema` has the name and SQL of every schema object, in the order of creation.
    """
    module = _CandidateIndexRecorder()
    made = apsw.Connection(":memory:")
    made.create_module("asked", module, use_bestindex_object=True)  # type: ignore[arg-type]  # only to be planned for
    plain = cast_to_typed_connection(apsw.Connection(":memory:"))
    recording = cast_to_typed_connection(made)
    register_sql_functions(plain)
    register_sql_functions(recording)
    for name, sql in schema:
        with suppress(apsw.Error):  # a virtual table's shadow tables already exist
            plain.execute(sql)
            columns = [str(row[1]) for row in plain.execute("SELECT * FROM pragma_table_info(?)", (name,))]
            virtual = (
                f"CREATE VIRTUAL TABLE {quote_identifier(name)} USING "
                f"asked({', '.join(map(quote_identifier, columns))})"
            )
            recording.execute(virtual if " TABLE " in sql[:20].upper() else sql)
    for text in texts:
        module.candidate_indexes.clear()
        _explain_query_plan(recording, text)
        longest_first = sorted(module.candidate_indexes, key=lambda one: -len(one[1]))
        yield next(
            (one for one in map(_create_index_sql, longest_first) if _is_index_used(plain, text, one)), ""
        )


def _create_index_sql(candidates: tuple[str, tuple[str, ...]]) -> str:
    table, columns = candidates
    name = quote_identifier("_".join([table, *columns]))
    return f"CREATE INDEX {name} ON {quote_identifier(table)} ({', '.join(map(quote_identifier, columns))})"


def _is_index_used(plain: Connection, text: str, statement: str) -> bool:
    """Return whether the query's plan uses the index that `statement` creates."""
    name = statement.split(" ON ", maxsplit=1)[0].removeprefix("CREATE INDEX ")
    with suppress(apsw.Error):
        plain.execute(statement)
        try:
            return any(
                f"INDEX {name.strip(chr(34))} " in f"{step} " for step in _explain_query_plan(plain, text)
            )
        finally:
            plain.execute(f"DROP INDEX {name}")
    return False


def _explain_query_plan(connection: Connection, text: str) -> list[str]:
    with suppress(apsw.Error):
        rows = connection.execute(f"EXPLAIN QUERY PLAN {text}", null_for_each_parameter(text))
        return [str(row[-1]) for row in rows]
    return []
