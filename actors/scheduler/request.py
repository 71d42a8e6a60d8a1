"""A query's state at a primary or replica, and the queue in which it waits (docs/internals/architecture.md)."""

from __future__ import annotations

import asyncio
import enum
import math
from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Final, Generic, TypeVar

from raylite.actors.platform.machine import boottime
from raylite.actors.scheduler.cursors import Cursor
from raylite.policies import limits
from raylite.policies.query import Query

SEE_QUERIES_ADVICE: Final = "Run `raylite queries` to see what is blocking the database, then try again."


class RequestState(enum.IntEnum):
    """The state of a request. A REJECTED request changed nothing in the database. A FAILED write may have."""

    QUEUED = enum.auto()
    RUNNING = enum.auto()
    AWAITING_QUORUM = enum.auto()
    DONE = enum.auto()
    REJECTED = enum.auto()
    FAILED = enum.auto()


class Transition(enum.IntEnum):
    """An event that changes a request's state. REQUEUE is allowed only if the request has not changed the database."""

    START = enum.auto()
    REQUEUE = enum.auto()
    FINISH = enum.auto()
    RESPOND = enum.auto()
    FAIL = enum.auto()


TRANSITIONS: Final = {
    (RequestState.QUEUED, Transition.START): RequestState.RUNNING,
    (RequestState.QUEUED, Transition.FAIL): RequestState.REJECTED,
    (RequestState.RUNNING, Transition.REQUEUE): RequestState.QUEUED,
    (RequestState.RUNNING, Transition.FINISH): RequestState.AWAITING_QUORUM,
    (RequestState.RUNNING, Transition.FAIL): RequestState.FAILED,
    (RequestState.AWAITING_QUORUM, Transition.RESPOND): RequestState.DONE,
    (RequestState.AWAITING_QUORUM, Transition.FAIL): RequestState.FAILED,
}
_FINAL_STATES: Final = frozenset(RequestState) - {state for state, _ in TRANSITIONS}


class Request:
    """One attempt at a query, as a primary or replica queues and runs it. Only the event loop changes its state.

    Attributes:
        arrived: When the query reached this actor, on the clock of `boottime`.
        deadline: When the query times out.
        cursor: Takes the rows after the first batch, if the query asks for batches.
    """

    __slots__ = ("arrived", "cursor", "deadline", "query", "state")

    def __init__(self, query: Query, arrived: float, seconds: float) -> None:
        self.query, self.arrived, self.deadline = query, arrived, arrived + seconds
        self.state = RequestState.QUEUED
        self.cursor: Cursor | None = None

    def apply(self, transition: Transition) -> None:
        """Move the request to its next state. Raises `KeyError` for an event that the current state does not allow."""
        self.state = TRANSITIONS[self.state, transition]

    @property
    def is_final(self) -> bool:
        """Whether the request has finished, with a response or an error."""
        return self.state in _FINAL_STATES

    @property
    def start_deadline(self) -> float:
        """The time at which a queued request is rejected: early enough for the error to reach the client."""
        return self.deadline - min(limits.RESPONSE_GRACE_SECONDS, (self.deadline - self.arrived) / 10)


R = TypeVar("R", bound=Request)


class RequestQueue(Generic[R]):
    """A FIFO queue of requests. A request that is still queued at its `start_deadline` goes to the callback `expired`.

    One timer serves the whole queue.
    """

    def __init__(self, expired: Callable[[R], None]) -> None:
        self._on_expired = expired
        self._requests: OrderedDict[R, None] = OrderedDict()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf

    def __len__(self) -> int:
        return len(self._requests)

    def __iter__(self) -> Iterator[R]:
        return iter(self._requests)

    def push(self, request: R, *, front: bool = False) -> None:
        """Add a request at the back, or at the front."""
        self._requests[request] = None
        if front:
            self._requests.move_to_end(request, last=False)
        if request.start_deadline < self._timer_at:
            self._set_timer(request.start_deadline)

    def first(self) -> R | None:
        """Return the request at the front without removing it."""
        return next(iter(self._requests), None)

    def remove(self, request: R) -> bool:
        """Remove a request. Return whether it was in this queue."""
        return self._requests.pop(request, True) is None

    def drain(self) -> list[R]:
        """Remove and return all requests."""
        requests = [*self._requests]
        self._requests.clear()
        self._set_timer(math.inf)
        return requests

    def _set_timer(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_at = None, at
        if at < math.inf:  # at least a millisecond, which is the resolution of the loop's timers
            self._timer = asyncio.get_running_loop().call_later(max(0.001, at - boottime()), self._expire)

    def _expire(self) -> None:
        now = boottime()
        for request in [one for one in self._requests if one.start_deadline <= now]:
            if self.remove(request):
                self._on_expired(request)
        self._set_timer(min((one.start_deadline for one in self._requests), default=math.inf))
