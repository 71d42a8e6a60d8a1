"""Sends the queries of a function that `Database.call` runs to the primary, through a pipe."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import TypeVar, cast

from raylite.client.execution.parameters import resolve_timeout_seconds
from raylite.client.execution.results import TimedQueryResponse
from raylite.client.execution.session_order import last_rowid_and_changes_after_query
from raylite.client.execution.transactions import TransactionExecutor
from raylite.protocol.config import Config
from raylite.protocol.errors import ParameterError
from raylite.protocol.query import Answer, Failure, Mode, Query, Statement, error_from_failure
from raylite.router.query.router import Router
from raylite.router.query.write import RevocableWritePermit

ResultT = TypeVar("ResultT")
BlockingQuerySender = Callable[
    ["FunctionQueryExecutor", Mode, tuple[Statement, ...], float], Answer | Failure
]
"""A function that sends a query with its timeout to the primary, and blocks until the response arrives."""


class FunctionQueryExecutor(TransactionExecutor):
    """Runs the queries of a function that was passed to `Database.call`, inside that call's transaction.

    Queries block, so no coroutine here suspends.

    Attributes:
        requested_commit_or_rollback: `Mode.COMMIT` or `Mode.ROLLBACK` if the function has asked for one. It takes
            effect after the function.
        last_rowid_and_changes: The session's values of `last_insert_rowid()` and `changes()`.
    """

    def __init__(
        self,
        database_name: str,
        database_id: str,
        recalls: tuple[int, int],
        config: Config,
        exchange: BlockingQuerySender,
    ) -> None:
        self.database_name = database_name
        self.database_id = database_id
        self.config = config
        self.router = cast("Router", None)  # only cursors need one, and a function gets all rows at once
        self.last_rowid_and_changes = recalls
        self._send_to_primary = exchange
        self.requested_commit_or_rollback: Mode | None = None
        self.has_ended = False

    def try_read_on_calling_thread(
        self, mode: Mode, statements: tuple[Statement, ...], seconds: float
    ) -> TimedQueryResponse:
        """Send a query to the primary, block until it responds, and return the response.

        The name comes from `QueryExecutor`. This implementation also runs writes, and never returns None.
        """
        answer = self._send_to_primary(self, mode, statements, seconds)
        if isinstance(answer, Failure):
            raise error_from_failure(answer)
        if answer.wrote:
            self.last_rowid_and_changes = last_rowid_and_changes_after_query(
                Query("", mode, statements, "", 0.0), answer, self.last_rowid_and_changes
            )
        return TimedQueryResponse(answer, 1, 0.0, is_uncommitted=True)

    async def run_query(
        self,
        mode: Mode,
        statements: tuple[Statement, ...],
        seconds: float | None,
        permit: RevocableWritePermit | None = None,
    ) -> TimedQueryResponse:
        """Run a query without suspending the coroutine. See `QueryExecutor.run_query`."""
        return self.try_read_on_calling_thread(
            mode, statements, resolve_timeout_seconds(seconds, self.config.max_query_seconds, self.config)
        )

    def check_transaction_open(self) -> None:
        """Raise `ParameterError` if the transaction has already ended."""
        if self.has_ended:
            raise ParameterError(
                "a transaction cannot be used after its commit or rollback, or after its function has returned"
            )

    async def commit(self, seconds: float | None) -> None:
        """Reject further queries, and have the primary commit when the `Database.call` function ends."""
        self.check_transaction_open()
        self.requested_commit_or_rollback = Mode.COMMIT
        self.has_ended = True

    def roll_back(self) -> None:
        """Reject further queries, and have the primary roll back when the `Database.call` function ends."""
        if not self.has_ended:
            self.requested_commit_or_rollback = Mode.ROLLBACK
            self.has_ended = True


def run_without_event_loop(work: Coroutine[object, object, ResultT]) -> ResultT:
    """Run a coroutine to completion without an event loop, and return its result.

    The coroutine may await only the methods of `FunctionQueryExecutor`, which never suspend.
    """
    try:
        work.send(None)
    except StopIteration as stopped:
        return cast("ResultT", stopped.value)
    raise AssertionError("the queries of a function never suspend")
