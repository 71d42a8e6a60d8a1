"""Run the steps of the vector indexer on the write connection, and adapt the indexes to schema changes."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Generator, Sequence
from typing import Final

import apsw

from raylite.actors.features.vectors.catalog import describe_indexes
from raylite.actors.features.vectors.functions import VectorSqlFunctions
from raylite.actors.features.vectors.indexer import VectorIndexer
from raylite.actors.sqlite.authorizer import creates_or_drops_trigger
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.errors import QUERY_ERRORS
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.sqlite.extension import EngineExtension
from raylite.actors.sqlite.table_drops import dropped_table
from raylite.protocol.errors import Error, NotAllowed
from raylite.protocol.features.vectors import (
    INDEX_DDL_REQUESTS_SCHEMA_SQL,
    INSERT_INDEX_REQUEST_SQL,
    VECTOR_SCHEMA_OBJECT_PREFIX,
)
from raylite.protocol.query import Statement
from raylite.protocol.sql.tokens import first_word

_ALTER_OR_TRIGGER_PATTERN: Final = re.compile("ALTER|TRIGGER", re.IGNORECASE)


class VectorExtension(EngineExtension):
    """Adds vector search to the write connection: registers its SQL functions, and keeps the vector indexes up to date.

    Attributes:
        has_indexing_work: Whether the indexer may have work. The event loop reads it between the writer's jobs.
        has_new_request: Set when a client may have asked to create or drop an index. The event loop clears it.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._bypass_authorizer = VectorSqlFunctions(engine, self._request_indexing).bypass_authorizer
        self.has_indexing_work = self.has_new_request = self._may_have_indexes = False

    def run_index_maintenance_step(self, seconds: float, refusal: Error | None) -> ExecutionResult:
        """Run one step of the indexer in its own transaction. Set `has_indexing_work` if more work remains."""
        connection = self._engine.connection
        state = (self.has_indexing_work, self._may_have_indexes)

        def step() -> None:
            nonlocal state
            row_id = connection.last_insert_rowid()
            try:
                with self._bypass_authorizer():
                    state = self._indexer.run_maintenance_step(), self._indexer.has_catalog_tables()
            finally:
                connection.set_last_insert_rowid(row_id)

        execution = self._engine.call_in_write_transaction(step, seconds, refusal)
        if execution.error is None:
            self.has_indexing_work, self._may_have_indexes = state
        return execution

    @contextlib.contextmanager
    def use_indexer(self) -> Generator[VectorIndexer]:
        """Return a context manager in which a client's statement creates or drops an index in its own transaction."""
        row_id = self._engine.connection.last_insert_rowid()
        self._may_have_indexes = self.has_indexing_work = True
        try:
            with self._bypass_authorizer():
                yield self._indexer
        finally:
            self._engine.connection.set_last_insert_rowid(row_id)

    def on_database_opened(self) -> None:
        """Schedule the indexer if the database has vector indexes, because a build may be incomplete."""
        self._indexer = VectorIndexer(self._engine.connection)
        try:
            with self._bypass_authorizer():
                self._may_have_indexes = self.has_indexing_work = self._indexer.has_catalog_tables()
        except QUERY_ERRORS:  # the first step looks again, and reports an error that persists
            self.has_indexing_work = True

    def on_statement_compiled(self, sql: str, cursor: apsw.Cursor) -> None:
        """Schedule the indexer if the statement requests a vector index, or is a schema change that can affect one."""
        if self._may_have_indexes and (table := dropped_table(sql)) is not None:
            self._check_drop_keeps_metric(table)
        if VECTOR_SCHEMA_OBJECT_PREFIX not in sql.lower():
            self.has_indexing_work = self.has_indexing_work or self._may_have_indexes
        elif not cursor.is_readonly:
            self._may_have_indexes = self.has_indexing_work = self.has_new_request = True

    def is_deletion(self, statements: Sequence[Statement]) -> bool:
        """Return whether the statements store a request to drop an index, which has no dimensions and no model."""
        is_request = [one.sql for one in statements] == [
            INDEX_DDL_REQUESTS_SCHEMA_SQL,
            INSERT_INDEX_REQUEST_SQL,
        ]
        return is_request and statements[1].params[3:4] == (0,) and statements[1].params[8:] == (None,)

    def should_wrap_statement(self, sql: str) -> bool:
        """Return whether the statement is a schema change after which a vector index's triggers may need recreating."""
        return self._may_have_indexes and (first_word(sql) == "ALTER" or creates_or_drops_trigger(sql))

    def should_wrap_script_statements(self, sql: str) -> bool:
        """Return whether the SQL script may alter a table or a trigger while the database has a vector index."""
        return (
            self._may_have_indexes or VECTOR_SCHEMA_OBJECT_PREFIX in sql
        ) and _ALTER_OR_TRIGGER_PATTERN.search(sql) is not None

    @contextlib.contextmanager
    def wrap_statement(self, sql: str) -> Generator[None]:
        """Adapt the vector indexes to a schema statement, in the same transaction.

        No write therefore runs with outdated index triggers.
        """
        with self._bypass_authorizer():
            requested = self._indexer.read_columns_awaiting_index()
        yield
        with self._bypass_authorizer():
            self._indexer.adapt_to_schema_change(requested)

    def _check_drop_keeps_metric(self, table: str) -> None:
        """Refuse to drop a table whose index gives its searches a metric. After a rebuild they would use cosine."""
        with self._bypass_authorizer():
            indexes = describe_indexes(self._engine.connection)
        for index in indexes:
            if index.metric != "cosine" and index.table.encode().lower() == table.encode().lower():
                raise NotAllowed(
                    f"dropping the table {index.table!r}, which has a vector index with the metric {index.metric}",
                    f"Without the index on {index.column!r}, searches would rank by cosine. Drop it first, with "
                    "`drop_vector_index` or libSQL's DROP INDEX, and create it again after a table rebuild.",
                )

    def _request_indexing(self) -> None:
        self.has_indexing_work = True
