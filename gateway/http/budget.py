"""The budget of a gateway: what its clients share, and each client's part of it (docs/operations/gateways.md).

Work for a request takes its memory and slots from the pools here, and calls `Client.pause` between steps.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from contextlib import asynccontextmanager, suppress
from time import monotonic, thread_time
from typing import Any, Final, Protocol, Self, TypeVar

from starlette.types import Scope

from raylite.gateway.http.waiting import DelayedCalls
from raylite.policies.shares import Hold, Meter, Pool
from raylite.protocol import limits
from raylite.protocol.errors import Overloaded

ResultT = TypeVar("ResultT")

TICKET_KEY: Final = "raylite.ticket"
_RATE_BURST_SECONDS: Final = 1.0
"""An idle client may send as many requests at once as its rate allows in this time."""
_CPU_BURST_SECONDS: Final = 0.05
_SECONDS_PER_REJECTION: Final = 0.01
_REJECTION_BURST_SECONDS: Final = 0.5
_MAX_REJECTION_DELAY_SECONDS: Final = 10.0
_SHARE_OF_ONLY_CLIENT: Final = 0.9
"""The part of the event loop's time that a client gets while no other is active. In the rest, others can arrive."""
_ACTIVE_SECONDS: Final = 2.0
"""The time for which a client counts as active after the event loop has worked for it."""
_SLICE_SECONDS: Final = 0.001
"""The run time after which `Client.pause` lets other tasks run."""
_ITERATION_SECONDS: Final = 0.002
"""The time in one iteration of the event loop after which a client's steps queue, and start one in each iteration.

Every request needs many iterations, and so does the queue of new connections. The share of the CPU alone does not keep
them short, because a client never reaches its share if the gateway gets only a part of a core.
"""
_SMALL_RESERVATION_BYTES: Final = 1 << 20
_RESERVATION_RETRY_SECONDS: Final = 0.02
_RESERVATION_RETRIES: Final = 50
_ESTIMATE_TOLERANCE: Final = 1.5
THREAD_THRESHOLD_BYTES: Final = 64 << 10


class Budget:
    """The shared resources of one gateway. An instance belongs to one event loop.

    Args:
        rate: The maximum number of requests per second for each client, or 0.0 for no limit.
    """

    def __init__(self, rate: float = 0.0) -> None:
        self.seconds_per_request = 1 / rate if rate else 0.0
        self.requests = Pool("the gateway's requests in flight", limits.HTTP_REQUESTS, "requests")
        self.memory = Pool("the gateway's memory", limits.HTTP_MEMORY_BYTES, "bytes")
        self.blocked_writes = Pool(
            "the gateway's room for writes that wait for a transaction",
            limits.HTTP_MEMORY_BYTES // 2,
            "bytes",
        )
        self.event_streams = Pool("the gateway's event streams", limits.HTTP_STREAMS, "streams")
        self.hrana_streams = Pool("the gateway's libSQL connections", limits.HRANA_STREAMS, "connections")
        self.websockets = Pool("the gateway's memory for WebSockets", limits.WEBSOCKET_MEMORY_BYTES, "bytes")
        self.transfers = Pool("the gateway's imports and exports", limits.HTTP_TRANSFERS, "transfers")
        self.disk = Pool("the gateway's disk for imports and exports", limits.HTTP_SPOOL_BYTES, "bytes")
        self.disconnect_checks = DelayedCalls(limits.LONG_QUERY_SECONDS)
        self.paused_clients = 0
        self._clients: OrderedDict[str, Client] = OrderedDict()
        self._last_client: Client | None = None
        self._last_switch_at = -math.inf

    def client(self, name: str) -> Client:
        """Return the client with this name. Forgetting an old client forgives its debts, but not what it holds."""
        if (client := self._clients.get(name)) is None:
            client = self._clients[name] = Client(self, name)
            if len(self._clients) > limits.HTTP_CLIENTS:
                self._clients.popitem(last=False)
        self._clients.move_to_end(name)
        return client

    def blocked_write_bytes(self, memory_bytes: int) -> int:
        """Return what a write with this much memory takes of `blocked_writes`.

        Such writes thus hold at most half of the memory and half of the requests. The rest is left for the steps of the
        transactions that they wait for, which a gateway cannot recognize before it has admitted them.
        """
        room = self.blocked_writes.capacity
        return min(max(memory_bytes, 2 * room // max(2, self.requests.capacity)), room * 7 // 16)

    def cpu_share(self, client: Client, now: float) -> float:
        """Return the part of the event loop's time that a client may use, and note that the client is active."""
        if client is not self._last_client:
            self._last_client = client
            self._last_switch_at = now
        return _SHARE_OF_ONLY_CLIENT if self.is_alone(client, now) else 1 / (2 + self.paused_clients)

    def is_alone(self, client: Client, now: float) -> bool:
        """Return whether no other client is active."""
        return client is self._last_client and now - self._last_switch_at > _ACTIVE_SECONDS


class Client:
    """One client's use of time. A client that has used more than its share of the CPU waits, and nobody else does.

    Attributes:
        name: The client's key in the pools.
        exports: Limits the exports that run at a time. Their threads compete with the event loop for the GIL.
    """

    def __init__(self, budget: Budget, name: str) -> None:
        self.budget = budget
        self.name = name
        self.exports = asyncio.Semaphore(limits.HTTP_CLIENT_EXPORTS)
        self._cpu = Meter(_CPU_BURST_SECONDS)
        self._rate = Meter(max(0.0, _RATE_BURST_SECONDS - budget.seconds_per_request))
        self._rejections = Meter(_REJECTION_BURST_SECONDS)
        self._paused = asyncio.Lock()
        self._thread = asyncio.Lock()
        self._reserving = {budget.memory: asyncio.Lock(), budget.blocked_writes: asyncio.Lock()}
        self._slice_began = math.inf
        self._iteration_seconds = 0.0
        self._slice_clock = thread_time
        self._is_slice_admitted = False

    def count_request(self) -> float:
        """Count a request against the rate limit and return 0.0, or return the seconds until one is allowed."""
        if not self.budget.seconds_per_request:
            return 0.0
        now = monotonic()
        if not (wait := self._rate.wait_seconds(now)):
            self._rate.spend(now, self.budget.seconds_per_request)
        return wait

    def count_rejection(self) -> float:
        """Count a rejection, and return the seconds by which to delay it.

        Rejections take time too, and the delay slows down a client that sends its next request at once.
        """
        now = monotonic()
        if (wait := self._rejections.wait_seconds(now)) < _MAX_REJECTION_DELAY_SECONDS:
            self._rejections.spend(now, _SECONDS_PER_REJECTION)
        return wait

    def charge(self, seconds: float) -> None:
        """Count CPU time that the gateway has just used for this client."""
        now = monotonic()
        self._is_slice_admitted = False
        self._cpu.spend(now - seconds, seconds / self.budget.cpu_share(self, now))

    def metered(self, work: Coroutine[Any, Any, ResultT]) -> Coroutine[Any, Any, ResultT]:
        """Return a coroutine that runs `work`, and charges its time on the event loop to this client."""
        return _MeteredCoroutine(work, self)

    def has_turn(self) -> bool:
        """Return whether a step of the client may start now."""
        return not (
            self._iteration_seconds > _ITERATION_SECONDS
            or self._cpu.wait_seconds(monotonic())
            or self._paused.locked()
        )

    async def pause(self) -> None:
        """Let other tasks run if this one has run for long, and wait until the client is within its share of the CPU.

        Call this directly before a step that may take time. The client's waiting steps then start one at a time.
        Raise `Overloaded` if the wait takes too long.
        """
        if self._slice_clock() - self._slice_began > _SLICE_SECONDS:
            await asyncio.sleep(0)
        if self._is_slice_admitted:
            return
        if not self.has_turn():
            must_yield = self._iteration_seconds > _ITERATION_SECONDS
            async with _deadline_for_turn(), self._paused:
                if must_yield:
                    await asyncio.sleep(0)
                while seconds := self._cpu.wait_seconds(monotonic()):
                    self.budget.paused_clients += 1
                    try:
                        await asyncio.sleep(seconds)
                    finally:
                        self.budget.paused_clients -= 1
        self._is_slice_admitted = True

    async def reserve(self, memory: Hold, size_bytes: int) -> None:
        """Grow a hold, and wait in order until that fits. A small amount that fits now passes those that wait.

        A request that does not fit for a second goes to the end of the queue, because the memory that it needs may be
        waiting for a request behind it. Raise `LimitExceeded` if it could never fit, and the error of `pause`.
        """
        queue = self._reserving[memory.pool]
        if size_bytes <= _SMALL_RESERVATION_BYTES or not queue.locked():
            with suppress(Overloaded):
                memory.grow(size_bytes)
                return
        async with _deadline_for_turn("memory"):
            while True:
                async with queue:
                    for _ in range(_RESERVATION_RETRIES):
                        with suppress(Overloaded):
                            memory.grow(size_bytes)
                            return
                        await asyncio.sleep(_RESERVATION_RETRY_SECONDS)

    async def run(self, job: Callable[[], ResultT], size_bytes: int) -> ResultT:
        """Call `job`, which handles this many bytes. A large job runs on a thread. Raise the error of `pause`."""
        return job() if size_bytes <= THREAD_THRESHOLD_BYTES else await self.run_on_thread(job)

    async def run_on_thread(self, job: Callable[[], ResultT]) -> ResultT:
        """Call `job` on a thread, and charge its time. A client has one thread at a time. See `pause` for the error."""
        cpu_seconds = 0.0

        def measured() -> ResultT:
            nonlocal cpu_seconds
            began = thread_time()
            try:
                return job()
            finally:
                cpu_seconds = thread_time() - began

        def finish(_: object) -> None:
            self._thread.release()
            self.charge(cpu_seconds)

        async with _deadline_for_turn():
            await self._thread.acquire()
        try:
            await self.pause()
            running = asyncio.get_running_loop().run_in_executor(None, measured)
        except BaseException:
            self._thread.release()
            raise
        running.add_done_callback(finish)  # a cancellation does not stop the thread
        return await asyncio.shield(running)

    def run_slice(self, resume: Callable[..., ResultT], *arguments: object) -> ResultT:
        """Resume a coroutine, and charge its time.

        Wall time would charge a modest client for the time that others held the GIL or the core. CPU time costs
        system calls, so it is used only while there are others.
        """
        began = monotonic()
        if is_alone := self.budget.is_alone(self, began):
            self._slice_clock = monotonic
        else:
            self._slice_clock, began = thread_time, thread_time()
        self._slice_began = began
        try:
            return resume(*arguments)
        finally:
            seconds = self._slice_clock() - began
            self._slice_began = math.inf
            if is_alone:
                self._is_slice_admitted = False
                self._cpu.spend(began, seconds / _SHARE_OF_ONLY_CLIENT)
            else:
                self.charge(seconds)
                if not self._iteration_seconds:
                    asyncio.get_running_loop().call_soon(self._begin_iteration)
                self._iteration_seconds += seconds

    def _begin_iteration(self) -> None:
        self._iteration_seconds = 0.0


@asynccontextmanager
async def _deadline_for_turn(resource: str = "time") -> AsyncGenerator[None]:
    try:
        async with asyncio.timeout(limits.HTTP_TURN_SECONDS):
            yield
    except TimeoutError:
        what = f"this client waited {limits.HTTP_TURN_SECONDS:g} s for its share of the gateway's {resource}"
        raise Overloaded(what, 0, "Send fewer or smaller requests.") from None


class _MeteredCoroutine(Coroutine[Any, Any, ResultT]):
    """Times each slice of a coroutine, so that no code on a request's path runs for free."""

    def __init__(self, work: Coroutine[Any, Any, ResultT], client: Client) -> None:
        self._work = work
        self._run_slice = client.run_slice

    def __await__(self) -> Generator[Any, Any, ResultT]:
        return self

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return self._run_slice(self._work.send, None)

    def send(self, value: Any) -> Any:
        return self._run_slice(self._work.send, value)

    def throw(self, *error: Any) -> Any:
        return self._run_slice(self._work.throw, *error)

    def close(self) -> None:
        self._work.close()


class Backlog(Protocol):
    """The responses that wait for a connection which carries many requests."""

    @property
    def is_behind(self) -> bool:
        """Whether no further read may start."""

    async def wait_until_caught_up(self) -> None:
        """Wait in order until a read may start. Raise `Overloaded` if the connection has ended."""


class Ticket:
    """What one admitted request holds of its client's budget.

    Attributes:
        who: The authorizer's name for the client, or "" if it does not know the client.
        slot: The request's place among the requests in flight, or among the event streams.
        memory: The memory of the request's body and of its results.
        blocked: Counts the request again if it may wait for a transaction.
        backlog: The unsent responses of the request's WebSocket, or None over HTTP.
    """

    def __init__(self, client: Client, who: str, backlog: Backlog | None = None) -> None:
        self.backlog = backlog
        self.blocked = Hold(client.budget.blocked_writes, client.name)
        self.client = client
        self.who = who
        self.slot = Hold(client.budget.requests, client.name)
        self.memory = Hold(client.budget.memory, client.name)

    async def wait_for_client(self, work: Awaitable[None], seconds: float) -> None:
        """Limit a wait for the client to send or to read. Raise `TimeoutError` earlier if others need the memory."""
        is_evicted = False

        def evict(force: bool) -> bool:
            nonlocal is_evicted
            if force and not timeout.expired():
                is_evicted = True
                timeout.reschedule(0)
            return force

        async with asyncio.timeout(seconds) as timeout:
            self.memory.evict = evict
            try:
                await work
            finally:
                self.memory.evict = None
        if is_evicted:
            raise TimeoutError

    def count_as_blocked(self) -> None:
        """Count a decoded write that may wait for a transaction. Raise `Overloaded` if it does not fit.

        An estimate from before the body arrived may be a little too low, because a refusal now would waste the upload.
        """
        needed = self.client.budget.blocked_write_bytes(self.memory.amount)
        if needed > _ESTIMATE_TOLERANCE * self.blocked.amount:
            self.blocked.grow(needed - self.blocked.amount)
        else:
            self.blocked.add(needed - self.blocked.amount)

    def move_to(self, pool: Pool) -> None:
        """Count the request in another pool. Raise `Overloaded` if the client has no room there."""
        slot = pool.take(self.client.name)
        self.slot.release()
        self.slot = slot

    def pass_to(self, client: Client) -> None:
        """Count the request for another client, before it has used memory. Raise the error of `move_to`."""
        self.memory = Hold(client.budget.memory, client.name)
        self.client = client
        self.move_to(client.budget.requests)

    def close(self) -> None:
        """Release everything."""
        self.slot.release()
        self.memory.release()
        self.blocked.release()


def ticket_of(scope: Scope) -> Ticket:
    """Return the ticket that `AdmissionMiddleware` gave a request."""
    ticket: Ticket = scope[TICKET_KEY]
    return ticket
