"""Limits how many processes of dedicated actors start at a time.

A start takes a second or more of CPU time. Many at once would take the time that followers and primaries need to keep
their leases, and would delay the one that a caller waits for.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Final

from raylite.actors.service.service import ActorService
from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.system import database_of_actor, primary_actor_name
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
        self._waiting: dict[str, None] = {}
        self._starting: dict[str, object] = {}

    def try_acquire_start_slot(self, actor: str, max_starts: int) -> bool:
        """Take one of `max_starts` slots for starting an actor, and return whether the actor got one.

        An actor without a slot is queued. Free a slot with `release_slot_when_up` or `remove`.
        """
        self._max_concurrent = max_starts
        self._waiting[actor] = None
        if actor not in self._actors_allowed_to_start():
            return False
        del self._waiting[actor]
        self._starting[actor] = object()
        return True

    def release_slot_when_up(self, actor: str) -> None:
        """Wait in the background until a starting actor is up, and then let the next one start."""
        turn = self._starting[actor]

        async def wait() -> None:
            with contextlib.suppress(Error):
                await self._cluster.actor_proxy(
                    ActorService, actor, seconds=limits.PROCESS_START_TIMEOUT_SECONDS
                ).wait_until_started()
            if self._starting.get(actor) is turn:
                self.remove(actor)

        self._spawn_task(wait())

    def remove(self, actor: str) -> None:
        """Remove a waiting or starting actor from the queue, so that the next actor can start."""
        self._waiting.pop(actor, None)
        self._starting.pop(actor, None)
        for one in self._actors_allowed_to_start():
            self._on_slot_available(database_of_actor(one))

    def _actors_allowed_to_start(self) -> list[str]:
        """Return the waiting actors that may start now without exceeding the limit on concurrent starts."""
        free = self._max_concurrent - sum(map(_is_primary, self._starting))
        primaries = [one for one in self._waiting if _is_primary(one)]
        replicas = [
            one
            for one in self._waiting
            if not _is_primary(one) and primary_actor_name(database_of_actor(one)) not in self._starting
        ]
        spare = self._max_concurrent - len(self._starting) - len(primaries)
        return primaries[: max(0, free)] + replicas[: max(0, spare)]


def _is_primary(actor: str) -> bool:
    return actor == primary_actor_name(database_of_actor(actor))
