"""A write whose first attempt runs on the calling thread. Retries are those of any other write."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from raylite.protocol import limits
from raylite.protocol.errors import Error, NoReply
from raylite.protocol.query import Answer, Failure, Mode, Query
from raylite.router.query import calling_thread
from raylite.router.query.ports import BlockingSocket, DatabaseRoute, QueryReply
from raylite.router.query.request import DatabaseRoutingState
from raylite.router.query.write import RevocableWritePermit, WriteRequest
from raylite.runtime.platform.executor import run_in_daemon_thread
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.signals import is_from_signal_handler

BLOCKING_WRITE_MODES: Final = frozenset((Mode.RUN, Mode.BATCH, Mode.COMMIT))
"""The kinds of query that are usually short, and whose outcome can be resolved after an interrupt."""


class BlockingWriteRequest(WriteRequest):
    """Sends the first attempt over a blocking socket. The event loop takes over if the attempt fails or is slow."""

    def __init__(
        self,
        query: Query,
        destination: DatabaseRoutingState,
        permit: RevocableWritePermit | None,
        route: DatabaseRoute,
        socket: BlockingSocket,
    ) -> None:
        super().__init__(query, destination, permit)
        self._route = route
        self._primary = route.primary
        self._socket = socket

    async def begin(self) -> QueryReply | None:
        """Send the write, and return its reply if it succeeds soon. See `QueryRequest.begin`."""
        self._claim_permit()
        self._start_clock_and_span()
        query = self._query
        self._attempt_count = 1
        outcome: Answer | Failure | Error | None
        try:
            try:
                self._socket.send(query, query.seconds)
                outcome = self._socket.receive(min(query.seconds, limits.BLOCKING_WRITE_WAIT_SECONDS))
            except Error as error:
                if is_from_signal_handler(error):
                    raise calling_thread.Interrupt(error) from None
                outcome = error
            if isinstance(outcome, Answer):
                self._on_attempt_ended()
                if self._span is not None:
                    self._span.end()
                return self._build_reply(outcome)
            await calling_thread.move_to_event_loop()
        except BaseException:  # the caller was interrupted
            self._socket.release()
            calling_thread.call_on_event_loop(self._cancel_on_server_later)
            raise
        self._create_reply_future(boottime() - self._started_at_boottime)
        attempt = self._loop.create_task(self._finish_first_attempt(outcome))
        attempt.add_done_callback(lambda _: self._on_attempt_ended())
        self._watch_first_attempt(attempt)
        return None

    def release_connection(self) -> None:
        """Return the socket to its pool. See `QueryRequest.release_connection`."""
        self._socket.release()

    async def _finish_first_attempt(self, outcome: Answer | Failure | Error | None) -> Answer | Failure:
        if isinstance(outcome, Error):
            raise outcome
        if outcome is None:
            # The request's own deadline comes first, and cancels this task.
            wait = partial(
                self._socket.receive, self._seconds_left() + limits.SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS
            )
            outcome = await run_in_daemon_thread(wait)
        if outcome is None:
            raise NoReply(self._primary, f"no response within {self._query.seconds:g} s")
        return outcome

    def _on_attempt_ended(self) -> None:
        if not self._query.transaction or self._query.step:
            self._socket.release()

    def _cancel_on_server_later(self) -> None:
        cancel = self._routing_state.transport.cancel_query
        asyncio.get_running_loop().call_later(
            limits.LONG_QUERY_SECONDS, cancel, [self._primary], self._query.number
        )
