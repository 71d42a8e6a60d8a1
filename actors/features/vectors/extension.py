"""Run the steps of the vector indexer on the write connection, and adapt the indexes to schema changes."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Generator
from typing import Final

from raylite.actors.features.files.table_load import TableEngine
from raylite.actors.features.vectors.indexer import VectorIndexer
from raylite.actors.sqlite.authorizer import changes_triggers
from raylite.actors.sqlite.errors import CAUGHT
from raylite.actors.sqlite.execution import Execution
from raylite.actors.sqlite.internal_sql import BEGIN, COMMIT
from raylite.policies.errors import Error
from raylite.policies.features.vectors import PREFIX
from raylite.policies.query import Mode, Query
from raylite.policies.sql.tokens import first_word

_MAY_AFFECT_INDEXES: Final = re.compile("ALTER|TRIGGER", re.IGNORECASE)


class VectorEngine(TableEngine):
    """A writer that also maintains vector indexes."""

    def _set_up(self) -> None:
        super()._set_up()
        self.find_vector_indexes()

    def find_vector_indexes(self) -> None:
        """Look for indexes in a database that was opened or replaced. Their build may be incomplete."""
        self._indexer = VectorIndexer(self._connection)
        try:
            with self.vectors.trusted():
                self.vectors.is_used = self.vectors.is_due = self._indexer.has_catalog()
        except CAUGHT:  # the first step looks again, and reports an error that persists
            self.vectors.is_due = True

    def index_vectors(self, seconds: float, refusal: Error | None) -> Execution:
        """Run one step in its own transaction. `vectors.is_due` then tells whether another step must follow."""
        if self._commits.lost:
            return Execution([], False, self._lost_commit_error())
        if refusal is not None:
            return Execution([], False, refusal)
        self._trace.start(Mode.BATCH, seconds)
        self._points.is_schema_checked = False
        problem, row_id = None, self._connection.last_insert_rowid()
        try:
            self._feed.refresh()  # this step could repeat the schema version of a migration that was rolled back
            self._internal.once(BEGIN)
            with self.vectors.trusted():
                has_worked, is_used = self._indexer.step(), self._indexer.has_catalog()
            self._internal.once(COMMIT)
            self.vectors.is_due, self.vectors.is_used = has_worked, is_used
        except CAUGHT as caught:
            problem = self._error(caught)
            self._clean_up()
        self._trace.end()
        self._connection.set_last_insert_rowid(row_id)
        return Execution([], self._commits.settle(), problem)

    def _run_script(self, sql: str) -> None:
        if (self.vectors.is_used or PREFIX in sql) and _MAY_AFFECT_INDEXES.search(sql):
            self._feed.refresh()
            self._run_watched_script(sql)
        else:
            super()._run_script(sql)

    def _watching(self, sql: str) -> contextlib.AbstractContextManager[None]:
        if self.vectors.is_used and _affects_indexes(sql):
            return self._following_schema(sql)
        return super()._watching(sql)

    @contextlib.contextmanager
    def _following_schema(self, sql: str) -> Generator[None]:
        """Adapt the indexes in the statement's transaction, so that no write meets outdated triggers."""
        with self._atomic(sql), super()._watching(sql):
            with self.vectors.trusted():
                requested = self._indexer.requested_columns()
            yield
            with self.vectors.trusted():
                self._indexer.follow_schema(requested)

    def _may_keep_a_part(self, query: Query) -> bool:
        """Adapting the indexes can fail after SQLite has run the statement."""
        return super()._may_keep_a_part(query) or (
            self.vectors.is_used and _affects_indexes(query.statements[0].sql)
        )


def _affects_indexes(sql: str) -> bool:
    return first_word(sql) == "ALTER" or changes_triggers(sql)
