"""Sends the requests of an export or import, and restarts one that a move or failover interrupts."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable
from typing import Final, TypeVar

from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.protocol.errors import CursorLost, Error, Interrupted, NoQuorum, NoReply, NotPrimary, Unreachable
from raylite.protocol.features.transfer import CloseTransferRequest, TransferReply, TransferRequest
from raylite.protocol.query import Failure, Mode, Query, Statement, error_from_failure
from raylite.router.query.router import Router
from raylite.runtime.platform.retry import back_off
from raylite.runtime.platform.stop import CancellationToken

ResultT = TypeVar("ResultT")

_CLOSE_TRANSFER_TIMEOUT_SECONDS: Final = 2.0
_MAX_TRANSFER_RESTARTS: Final = 8
"""The maximum number of times that an export or import is restarted.

Each move or failover of the database's primary causes one restart.
"""
_TRANSFER_RESTART_BACKOFF: Final = Backoff(0.02, 1.0)


class TransferRequestSender:
    """Sends the requests of one export or import to one primary or replica, until the transfer's deadline."""

    def __init__(self, router: Router, target_actor_name: str, stop: CancellationToken) -> None:
        self.router = router
        self.target_actor_name = target_actor_name
        self.cancellation_token = stop

    async def send_read_only_request(self, request: TransferRequest, kind: type[ResultT]) -> ResultT:
        """Send a request that changes no data, and return the response.

        Raise `Unreachable` if no response of the type `kind` arrives.
        """
        try:
            reply = await self.send(request)
        except NoReply as error:
            raise Unreachable(
                f"the file transfer with {self.target_actor_name} failed", error.reason
            ) from error
        if not isinstance(reply, kind):
            reason = f"unexpected response {type(reply).__name__} to the request {type(request).__name__}"
            raise Unreachable(self.target_actor_name, reason)
        return reply

    async def send(self, request: TransferRequest, seconds: float | None = None) -> TransferReply | None:
        """Send an export or import request, and return the response without checking its type.

        Raise `NoReply` if no response arrives within `seconds`. The default is
        `TRANSFER_PART_TIMEOUT_SECONDS` or the time until the transfer's deadline, whichever is shorter.
        """
        self.cancellation_token.raise_if_cancelled_or_expired()
        given = (
            min(limits.TRANSFER_PART_TIMEOUT_SECONDS, self.cancellation_token.seconds_left)
            if seconds is None
            else seconds
        )
        return await self.router.send_transfer_request(self.target_actor_name, request, given)


async def run_transfer_with_restarts(
    router: Router, database_id: str, stop: CancellationToken, transfer: Callable[[], Awaitable[ResultT]]
) -> ResultT:
    """Run an export or import, and restart it if it is rejected or interrupted before it has applied anything.

    Between attempts, a `SELECT 1` waits until the primary is available. A transfer therefore survives the same moves,
    failovers and hibernations as a query, and fails with the same errors.
    """
    for failures in range(_MAX_TRANSFER_RESTARTS):
        with contextlib.suppress(Unreachable, NotPrimary, NoQuorum, Interrupted, CursorLost):
            return await transfer()
        await back_off(_TRANSFER_RESTART_BACKOFF, failures)
        stop.raise_if_cancelled_or_expired()
        seconds = min(stop.seconds_left, router.config.query_seconds)
        reply = await router.run_query(
            Query(database_id, Mode.RUN, (Statement("SELECT 1", ()),), "", seconds, True)
        )
        if isinstance(reply.answer, Failure):
            raise error_from_failure(reply.answer)
    return await transfer()


@contextlib.asynccontextmanager
async def close_transfer_on_exit(peer: TransferRequestSender, transfer: str) -> AsyncGenerator[None]:
    """Tell the primary or replica to release the export or import with the id `transfer` when the block ends.

    The request is sent even after an error or a cancellation.
    """
    try:
        yield
    finally:
        request = peer.router.send_transfer_request(
            peer.target_actor_name, CloseTransferRequest(transfer), _CLOSE_TRANSFER_TIMEOUT_SECONDS
        )
        with contextlib.suppress(Error):  # the actor abandons an idle transfer by itself
            await asyncio.shield(request)


async def run_with_bounded_concurrency(jobs: Iterable[Coroutine[object, object, None]]) -> None:
    """Run the coroutines, at most `MAX_TRANSFER_PARTS_IN_FLIGHT` at a time, starting them in order.

    The first failure cancels the others and is raised.
    """
    running: set[asyncio.Task[None]] = set()
    loop = asyncio.get_running_loop()
    try:
        for job in jobs:
            running.add(loop.create_task(job))
            if len(running) >= limits.MAX_TRANSFER_PARTS_IN_FLIGHT:
                running = await _wait_for_any_task_to_end(running)
        while running:
            running = await _wait_for_any_task_to_end(running)
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)


async def _wait_for_any_task_to_end(running: set[asyncio.Task[None]]) -> set[asyncio.Task[None]]:
    """Wait until a task ends, and return the others. If the task failed, cancel them and raise its error."""
    done, waiting = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
    try:
        for task in done:
            task.result()
    except BaseException:  # includes a cancellation, and is raised again
        for task in waiting:
            task.cancel()
        await asyncio.gather(*done, *waiting, return_exceptions=True)
        raise
    return waiting
