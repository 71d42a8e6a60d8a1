"""Runs the operations of the blocking API on the background event loop."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import TypeVar

from raylite.client.execution.executors import QueryExecutor
from raylite.client.execution.parameters import resolve_timeout_seconds, validate_batch_size
from raylite.client.execution.results import TimedQueryResponse
from raylite.client.execution.transactions import TransactionExecutor
from raylite.client.features.calls.query_executor import FunctionQueryExecutor, run_without_event_loop
from raylite.protocol import limits
from raylite.protocol.errors import Invalid, OutcomeUnknown, TransactionLost, Unreachable
from raylite.protocol.query import Mode
from raylite.protocol.query import Statement as SqlStatement
from raylite.router.background import background
from raylite.router.query.calling_thread import call_soon_unless_closed
from raylite.router.query.write import RevocableWritePermit
from raylite.runtime.platform.signals import reraise_if_from_signal_handler

ResultT = TypeVar("ResultT")
MIN_TIMEOUT_SECONDS = 0.001
"""The timeout that the background loop gets if a blocking read has used up the whole timeout."""


class BlockingHandle:
    """The base class of the synchronous API's objects, such as `Database` and `Statement`.

    Their queries start on the calling thread, and move to the background event loop if they need it.
    `seconds` is the default timeout.
    """

    def __init__(self, executor: QueryExecutor, seconds: float) -> None:
        self._executor = executor
        self._seconds = seconds

    def _resolve_timeout(self, timeout: float | None) -> float:
        return resolve_timeout_seconds(timeout, self._seconds, self._executor.config)

    def _run_blocking(
        self,
        ask: Callable[[float, RevocableWritePermit], Coroutine[object, object, ResultT]],
        timeout: float | None,
    ) -> ResultT:
        """Run the coroutine function `ask`, which sends a query other than COMMIT, and block for its result.

        If a shutdown or a blocked event loop cuts the query off, one of these errors is raised.

        Raises:
            TransactionLost: The query was part of a transaction, which is rolled back.
            Unreachable: There was no transaction, and no write was sent.
            OutcomeUnknown: There was no transaction, and a write was sent.
        """
        seconds = self._resolve_timeout(timeout)
        permit = RevocableWritePermit()
        if isinstance(self._executor, FunctionQueryExecutor):
            return run_without_event_loop(ask(seconds, permit))
        try:
            return background.run(
                ask(seconds, permit), seconds + limits.SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS, eager=True
            )
        except Invalid as error:  # the frames of the event loop say nothing about a mistake in the query
            raise error.with_traceback(None) from error.__cause__
        except OutcomeUnknown as error:
            reraise_if_from_signal_handler(error)
            if isinstance(self._executor, TransactionExecutor):
                call_soon_in_background(partial(self._executor.abort, error.reason))
                raise TransactionLost(self._executor.database_name, error.reason) from None
            if permit.revoke():
                raise Unreachable(error.database, error.reason) from None
            raise

    async def _run_query_async(
        self, mode: Mode, texts: Sequence[SqlStatement], seconds: float, permit: RevocableWritePermit
    ) -> TimedQueryResponse:
        return await self._executor.run_query(mode, validate_batch_size(texts), seconds, permit)


def call_soon_in_background(callback: Callable[[], None]) -> None:
    """Schedule a callback on the background event loop. Do nothing if that loop is not running.

    Callers use this only to roll back transactions. Skipping such a callback is safe, because a
    transaction ends when its event loop does.
    """
    if (loop := background.loop_if_started) is not None:
        call_soon_unless_closed(loop, callback)
