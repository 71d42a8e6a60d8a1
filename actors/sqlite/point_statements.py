"""Recognize point statements, whose SQLite program has no loop, trigger or function call.

Such a statement touches a fixed number of rows whatever its parameters are. It can therefore run on the event loop
although it cannot be restarted: interrupting a write would roll back the whole transaction.
"""

from __future__ import annotations

import enum
import re
from typing import Final

import apsw

from raylite.actors.sqlite.authorizer import may_use_statement_cache
from raylite.actors.sqlite.internal_sql import InternalSqlRunner
from raylite.actors.sqlite.schema_tracker import SchemaTracker
from raylite.protocol import limits
from raylite.protocol.lru import BoundedStringKeyCache
from raylite.protocol.query import Statement
from raylite.protocol.sql.validation import params_fit_statement_cache

_UNBOUNDED_WORK_OPCODE_PATTERN: Final = re.compile(
    r"Next|Prev|Program|Func|Gosub|Yield|RowSet|Sorter|Ephemeral|Autoindex|^Count|^Clear|^V[A-Z]"
)
_MAX_SQL_CHARACTERS_TO_EXPLAIN: Final = 1000


class _QueryPlanKind(enum.Enum):
    NOT_YET_INSPECTED = enum.auto()
    TOUCHES_FIXED_ROW_COUNT = enum.auto()
    MAY_TOUCH_UNBOUNDED_ROWS = enum.auto()


class PointStatementDetector:
    """Recognizes point statements, which touch a fixed number of rows, on one connection.

    Only the thread that is using the connection may call these methods.
    """

    def __init__(self, internal: InternalSqlRunner, schema: SchemaTracker) -> None:
        self._schema = schema
        self._internal_sql = internal
        self._plan_kinds_by_sql: BoundedStringKeyCache[_QueryPlanKind] = BoundedStringKeyCache(
            limits.SQL_CACHE_ENTRIES
        )
        self._schema_generation = schema.generation

    def is_point_statement(self, statement: Statement) -> bool:
        """Return whether the statement is known to touch only a fixed number of rows under the current schema."""
        if self._plan_kinds_by_sql.get(
            statement.sql
        ) is not _QueryPlanKind.TOUCHES_FIXED_ROW_COUNT or not params_fit_statement_cache(statement.params):
            return False
        try:
            return self._schema.is_ready() and not self._reset_if_schema_changed()
        except (apsw.Error, MemoryError):  # running the statement will report it
            return False

    def record_successful_run(self, statement: Statement) -> None:
        """Record that a statement ran successfully.

        Its bytecode is inspected only after the second execution, so one-off SQL costs nothing.
        """
        sql = statement.sql
        self._reset_if_schema_changed()
        plan = self._plan_kinds_by_sql.get(sql)
        if plan is None:
            if len(sql) <= _MAX_SQL_CHARACTERS_TO_EXPLAIN and may_use_statement_cache(sql):
                self._plan_kinds_by_sql.put(sql, _QueryPlanKind.NOT_YET_INSPECTED)
        elif plan is _QueryPlanKind.NOT_YET_INSPECTED:
            try:
                opcodes = self._internal_sql.explain_opcodes(sql, statement.params)
            except apsw.Error:
                return
            except UnicodeDecodeError:  # EXPLAIN shows a blob literal as text
                self._plan_kinds_by_sql.put(sql, _QueryPlanKind.MAY_TOUCH_UNBOUNDED_ROWS)
                return
            self._plan_kinds_by_sql.put(
                sql,
                _QueryPlanKind.MAY_TOUCH_UNBOUNDED_ROWS
                if any(map(_UNBOUNDED_WORK_OPCODE_PATTERN.search, opcodes))
                else _QueryPlanKind.TOUCHES_FIXED_ROW_COUNT,
            )

    def _reset_if_schema_changed(self) -> bool:
        if self._schema_generation == self._schema.generation:
            return False
        self._plan_kinds_by_sql = BoundedStringKeyCache(limits.SQL_CACHE_ENTRIES)
        self._schema_generation = self._schema.generation
        return True
