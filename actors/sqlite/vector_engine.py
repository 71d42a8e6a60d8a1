"""Run the steps of the vector indexer on the write connection."""

from __future__ import annotations

from raylite.actors.sqlite.errors import CAUGHT
from raylite.actors.sqlite.execution import Execution
from raylite.actors.sqlite.internal_sql import BEGIN, COMMIT
from raylite.actors.sqlite.table_load import TableEngine
from raylite.actors.sqlite.vector_indexer import VectorIndexer
from raylite.policies.errors import Error
from raylite.policies.query import Mode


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
