"""Lets a replica await the reads that it has given to its read pool."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raylite.actors.read_transactions import ReadTransactions
from raylite.actors.scheduler.read_pool import PinnedRead, ReadPool, ReadResultWithLogPosition
from raylite.actors.scheduler.request import RequestEvent, ScheduledRequest
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Error


class PendingReads:
    """Lets a replica await reads in its read pool. Implements `read_pool.ReadOutcomeHandler`.

    The `restart` callback ends the replica if a read is stuck. The replica sets `transactions` once it is open.
    """

    transactions: ReadTransactions | None = None

    def __init__(self, restart: Callable[[Error], None]) -> None:
        self._restart_replica: Callable[[Error], None] | None = restart
        self._result_futures: dict[ScheduledRequest, asyncio.Future[ReadResultWithLogPosition]] = {}

    async def run_read_in_pool(self, pool: ReadPool, request: ScheduledRequest) -> ReadResultWithLogPosition:
        """Run a read in the pool and return its result.

        Raises `Overloaded` if the process has reached its limit of queries in flight.
        """
        if not request.query.step:
            pool.admission_control.raise_if_too_many_queries(pool.database_name, len(self._result_futures))
        result: asyncio.Future[ReadResultWithLogPosition] = asyncio.get_running_loop().create_future()
        self._result_futures[request] = result
        pool.admission_control.queries_in_flight += 1
        try:
            if self.transactions and isinstance(request, PinnedRead):
                self.transactions.submit(request)
            else:
                pool.submit(request)
            return await result
        finally:
            pool.admission_control.queries_in_flight -= 1

    def on_read_finished(
        self, request: ScheduledRequest, execution: ExecutionResult, position: Bookmark
    ) -> None:
        """Pass a finished read's result to its waiting caller at once, because a replica shows only committed data."""
        if self.transactions and isinstance(request, PinnedRead):
            position = (
                self.transactions.on_query_ended(request, None if execution.error else position) or position
            )
        request.apply_event(RequestEvent.FINISH_EXECUTION)
        request.apply_event(RequestEvent.SEND_RESPONSE)
        if not (result := self._result_futures.pop(request)).done():
            result.set_result((execution, position))

    def fail_request(self, request: ScheduledRequest, error: Error) -> None:
        """Fail a read with `error`, unless the read already has its result."""
        if request.is_finished:
            return
        request.apply_event(RequestEvent.FAIL)
        if self.transactions and isinstance(request, PinnedRead):
            self.transactions.on_query_ended(request, None)
        if not (result := self._result_futures.pop(request)).done():
            result.set_exception(error)

    def on_statement_stuck(self, error: Error) -> None:
        """Crash the replica so that it restarts, because a read is stuck and cannot be interrupted.

        Later calls do nothing.
        """
        restart = self._restart_replica
        self._restart_replica = None
        if restart is not None:
            restart(error)
