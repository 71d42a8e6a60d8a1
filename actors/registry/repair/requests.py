"""The `rebalance` and `replace-follower` commands that wait for the `FollowerReconciler`."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Final

from raylite.protocol.errors import Error, Overloaded
from raylite.protocol.status import FollowerRepairProgress
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.tasks import wait_for_event

_MAX_REQUESTS: Final = 64
_POLL_SECONDS: Final = 1.0
_ABANDONED_AFTER_SECONDS: Final = 30.0
"""Time without a poll after which a request is dropped, because its command has ended."""


@dataclass(eq=False)
class RepairRequest:
    """A request to replace `follower` with `other`, or to spread the followers if `follower` is ""."""

    follower: str
    other: str
    polled_at: float
    new_followers: dict[str, list[str]] = field(default_factory=dict)
    error: Error | None = None
    finished: asyncio.Event = field(default_factory=asyncio.Event)

    def finish(self, error: Error | None) -> None:
        self.error = error
        self.finished.set()


class RepairRequests:
    """The requests by id. They are not durable: a command's next poll repeats its request to a new registry.

    Attributes:
        databases_left: The number of databases that are known to await a replacement.
    """

    def __init__(self) -> None:
        self._by_id: dict[str, RepairRequest] = {}
        self.databases_left = 0

    def __contains__(self, request_id: str) -> bool:
        return request_id in self._by_id

    def add(self, request_id: str, follower: str, other: str) -> None:
        """Add a request, or raise `Overloaded`."""
        if len(self.pending()) >= _MAX_REQUESTS:
            raise Overloaded(f"{_MAX_REQUESTS} commands are already moving followers.", _MAX_REQUESTS)
        self._by_id.setdefault(request_id, RepairRequest(follower, other, boottime()))

    def pending(self) -> tuple[RepairRequest, ...]:
        """Drop the abandoned requests, and return the unfinished ones."""
        oldest = boottime() - _ABANDONED_AFTER_SECONDS
        self._by_id = {key: one for key, one in self._by_id.items() if one.polled_at > oldest}
        return tuple(one for one in self._by_id.values() if not one.finished.is_set())

    def record_replacement(self, database: str, former: str, newcomer: str) -> None:
        for request in self.pending():
            if request.follower in ("", former):
                request.new_followers.setdefault(database, []).append(newcomer)

    async def poll(self, request_id: str) -> FollowerRepairProgress:
        """Wait briefly for a request to finish, and return its progress."""
        request = self._by_id[request_id]
        request.polled_at = boottime()
        await wait_for_event(request.finished, _POLL_SECONDS)
        done = len(request.new_followers)
        if not request.finished.is_set():
            return FollowerRepairProgress(done, done + self.databases_left)
        result = {name: ", ".join(added) for name, added in sorted(request.new_followers.items())}
        return FollowerRepairProgress(done, done, result, request.error)
