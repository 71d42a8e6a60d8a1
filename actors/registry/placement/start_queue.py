"""Limits how many processes of dedicated actors start at a time.

A start takes a second or more of CPU time. Many at once would take the time that followers and primaries need to keep
their leases, and would delay the one that a caller waits for.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Final

from raylite.actors.registry.placement.guests import TrackedGuest
from raylite.actors.service.service import ActorService
from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.runtime.platform.tasks import SpawnTaskCallback
from raylite.runtime.ports.cluster import Cluster

CONCURRENT_STARTS_PER_NODE: Final = 2
"""Number of dedicated actors that may start at a time for each node. A node with more CPUs allows one for each CPU."""


class ActorStartQueue:
    """Limits how many dedicated actors start at a time. Primaries go first, because callers wait for them.

    A primary waits only for other primaries. A replica waits for all starts, and for its own primary to open.

    Args:
        cluster: Calls the actors.
        retry: Called with the name of a database when one of its actors may take its turn.
        spawn: Starts a background task.
    """

    def __init__(self, cluster: Cluster, retry: Callable[[str], None], spawn: SpawnTaskCallback) -> None:
        self._cluster = cluster
        self._on_slot_available = retry
        self._spawn_task = spawn
        self._max_concurrent = 1
        self._waiting: dict[str, TrackedGuest] = {}
        self._starting: dict[str, TrackedGuest] = {}

    def try_acquire_start_slot(self, guest: TrackedGuest, max_starts: int) -> bool:
        """Take one of `max_starts` slots for starting a guest's process, and return whether the guest got one.

        A guest without a slot is queued. Free a slot with `release_slot_when_up` or `remove`.
        """
        self._max_concurrent = max_starts
        self._waiting[guest.process] = guest
        if guest not in self._guests_allowed_to_start():
            return False
        self._starting[guest.process] = self._waiting.pop(guest.process)
        return True

    def release_slot_when_up(self, process: str) -> None:
        """Wait in the background until a starting process is up, and then let the next one start."""
        guest = self._starting[process]

        async def wait() -> None:
            with contextlib.suppress(Error):
                await self._cluster.actor_proxy(
                    ActorService, process, seconds=limits.PROCESS_START_TIMEOUT_SECONDS
                ).wait_until_started()
            if self._starting.get(process) is guest:
                self.remove(process)

        self._spawn_task(wait())

    def remove(self, process: str) -> None:
        """Remove a waiting or starting process from the queue, so that the next one can start."""
        self._waiting.pop(process, None)
        self._starting.pop(process, None)
        for one in self._guests_allowed_to_start():
            self._on_slot_available(one.database)

    def _guests_allowed_to_start(self) -> list[TrackedGuest]:
        """Return the waiting guests that may start now without exceeding the limit on concurrent starts."""
        opening = {one.database for one in self._starting.values() if one.is_primary}
        primaries = [one for one in self._waiting.values() if one.is_primary]
        replicas = [one for one in self._waiting.values() if not (one.is_primary or one.database in opening)]
        free = self._max_concurrent - len(opening)
        spare = self._max_concurrent - len(self._starting) - len(primaries)
        return primaries[: max(0, free)] + replicas[: max(0, spare)]
