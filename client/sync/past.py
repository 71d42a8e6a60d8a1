"""The blocking API for a past state of a database."""

from __future__ import annotations

from collections.abc import Iterable

from raylite.client.execution.results import Result
from raylite.client.statements import AsyncPast
from raylite.client.sync.queries import BlockingQueryMethods
from raylite.client.sync.statement import Statement


class Past(BlockingQueryMethods):
    """A read-only view of a database at an earlier point in its history, created by `Database.at`.

    Attributes:
        bookmark: The bookmark of the state that the view shows.
    """

    def __init__(self, inner: AsyncPast, seconds: float) -> None:
        super().__init__(inner.executor, seconds)
        self._inner = inner
        self.bookmark = inner.bookmark

    def __repr__(self) -> str:
        return repr(self._inner)

    def prepare(self, sql: str) -> Statement:
        """Create a statement that reads the past state. A statement that writes raises `NotAllowed` when it runs.

        See `Database.prepare` for the arguments and errors.
        """
        return Statement(self._inner.prepare(sql), self._seconds)

    def batch(self, statements: Iterable[Statement | str], *, timeout: float | None = None) -> list[Result]:
        """Run several read-only statements on the past state, and return one result for each statement.

        See `Database.batch` for the arguments and errors.
        """
        return self._run_statement_batch(statements, timeout)
