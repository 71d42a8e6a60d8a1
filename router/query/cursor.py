"""Fetches the batches of a server-side cursor, one batch ahead of the program, and keeps the cursor from expiring."""

from __future__ import annotations

import asyncio
import contextlib
from itertools import count
from typing import Final

from raylite.protocol import limits
from raylite.protocol.cursor import (
    CloseCursorRequest,
    CursorBatch,
    CursorKeepaliveRequest,
    CursorRequest,
    FetchCursorBatchRequest,
)
from raylite.protocol.errors import CursorLost, Error, LimitExceeded, OutcomeUnknown, Unavailable
from raylite.protocol.query import error_from_failure
from raylite.router.query.request import CLIENT_SHUTDOWN_MESSAGE
from raylite.router.query.router import Router
from raylite.runtime.platform.tasks import wait_for_event

_RENEWALS_PER_CURSOR_LEASE_PERIOD: Final = 4
_running_fetch_and_close_tasks: Final[set[asyncio.Task[None]]] = set()
"""References to the running tasks of all cursors, because an event loop holds its tasks only weakly."""


class CursorBatchFetcher:
    """Prefetches the row batches of one server-side cursor, and renews the cursor's lease.

    All methods must be called on the router's event loop.

    Args:
        router: The database's router.
        actor: The primary or replica that holds the cursor.
        cursor: The cursor's id.

    Attributes:
        was_read_since_lease_renewal: Set by any thread when the program reads a row. The lease is no longer renewed
            after `CURSOR_IDLE_SECONDS` without a read.
    """

    def __init__(self, router: Router, actor: str, cursor: str) -> None:
        self._database_name = router.name
        self._actor = actor
        self._id = cursor
        self._transport, self._route_directory = router.transport_and_route_directory()
        self.was_read_since_lease_renewal = False
        self._prefetched: CursorBatch | None = None
        self._terminal_error: Error | None = None
        self._arrived = asyncio.Event()
        self._taken = asyncio.Event()
        self._fetch_task: asyncio.Task[None] | None = None
        self._close_task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to fetch in the background, unless the cursor is already closed."""
        if self._terminal_error is None:
            self._fetch_task = _keep_task_referenced(
                asyncio.get_running_loop().create_task(self._run_fetch_loop())
            )

    async def take_next_batch(self, seconds: float) -> CursorBatch:
        """Wait for the next batch of rows, and return it. Do not call this after the last one.

        Raises:
            CursorLost: The cursor no longer exists.
            LimitExceeded: The batch did not arrive within `seconds`.
            Error: The statement failed.
        """
        if self._prefetched is None and self._terminal_error is None:
            try:
                async with asyncio.timeout(seconds):
                    await self._arrived.wait()
            except TimeoutError:
                advice = (
                    "Add an index or set a longer timeout. "
                    "If the query is usually fast, run `raylite status` on a cluster node."
                )
                what = "the wait for the cursor's next rows"
                raise LimitExceeded(what, seconds, seconds, "seconds or more", advice) from None
        batch = self._prefetched
        self._prefetched = None
        if batch is None:
            raise self._terminal_error or CursorLost(self._database_name, "the cursor was closed")
        self._arrived.clear()
        self._taken.set()
        return batch

    def close(self) -> asyncio.Task[None]:
        """Stop fetching, and return the task that closes the cursor on the server.

        The task never fails. Calling this method again is safe.
        """
        self._prefetched = None
        self._set_error_and_wake_reader(CursorLost(self._database_name, "the cursor was closed"))
        if self._fetch_task is not None:
            self._fetch_task.cancel()
        return self._start_close_task()

    def _set_error_and_wake_reader(self, error: Error) -> None:
        self._terminal_error = self._terminal_error or error
        self._arrived.set()

    def _start_close_task(self) -> asyncio.Task[None]:
        if self._close_task is None:
            self._close_task = _keep_task_referenced(
                asyncio.get_running_loop().create_task(self._send_close_cursor_request())
            )
        return self._close_task

    async def _send_cursor_request(self, request: CursorRequest, seconds: float) -> object:
        self._route_directory.cached_route(self._database_name)  # raises if the client has shut down
        return await self._transport.send_transfer_request(self._actor, request, seconds)

    async def _send_close_cursor_request(self) -> None:
        with contextlib.suppress(Error):  # the cursor then expires
            await self._send_cursor_request(
                CloseCursorRequest(self._id), limits.CONNECTION_CLOSE_TIMEOUT_SECONDS
            )

    async def _run_fetch_loop(self) -> None:
        try:
            for number in count():
                self._prefetched = batch = await self._fetch_batch(number)
                self._taken.clear()
                self._arrived.set()
                if batch.is_last:
                    break
                await self._renew_lease_until_batch_taken()
        except Error as error:
            self._set_error_and_wake_reader(error)
        except BaseException:  # the event loop is ending, or `close` has set its own error
            self._set_error_and_wake_reader(CursorLost(self._database_name, CLIENT_SHUTDOWN_MESSAGE))
            raise
        self._start_close_task()

    async def _fetch_batch(self, number: int) -> CursorBatch:
        """Fetch the cursor's batch of rows with this sequence number.

        A broken connection loses no rows, so retry for `CURSOR_RECONNECT_TIMEOUT_SECONDS`, and only then
        raise `CursorLost`.
        """
        loop = asyncio.get_running_loop()
        request = FetchCursorBatchRequest(self._id, number)
        give_up_at = None
        while True:
            try:
                reply = await self._send_cursor_request(request, limits.TRANSFER_PART_TIMEOUT_SECONDS)
            except CursorLost:
                raise
            except (Unavailable, OutcomeUnknown) as error:
                give_up_at = give_up_at or loop.time() + limits.CURSOR_RECONNECT_TIMEOUT_SECONDS
                if loop.time() >= give_up_at:
                    raise CursorLost(self._database_name, error.summary) from None
                await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
                continue
            if isinstance(reply, CursorBatch):
                if reply.error is not None:
                    raise error_from_failure(reply.error)
                return reply
            give_up_at = None

    async def _renew_lease_until_batch_taken(self) -> None:
        interval = limits.CURSOR_LEASE_SECONDS / _RENEWALS_PER_CURSOR_LEASE_PERIOD
        idle = 0.0
        while not await wait_for_event(self._taken, interval):
            idle = 0.0 if self.was_read_since_lease_renewal else idle + interval
            self.was_read_since_lease_renewal = False
            if idle >= limits.CURSOR_IDLE_SECONDS:
                reason = f"the program read no row from it for {limits.CURSOR_IDLE_SECONDS:g} s"
                raise CursorLost(self._database_name, reason)
            with contextlib.suppress(Error):  # the next fetch reports a lost cursor
                await self._send_cursor_request(
                    CursorKeepaliveRequest(self._id), limits.CONNECT_TIMEOUT_SECONDS
                )


def _keep_task_referenced(task: asyncio.Task[None]) -> asyncio.Task[None]:
    _running_fetch_and_close_tasks.add(task)
    task.add_done_callback(_running_fetch_and_close_tasks.discard)
    return task
