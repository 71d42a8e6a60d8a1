"""Decides which databases of a host keep their SQLite connections and page caches."""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from typing import Final, Protocol

import apsw

from raylite.runtime.platform.machine import boottime

MIN_IDLE_SECONDS: Final = 2.0
"""Idle time before a database gives up memory. A neighbour's large query must not close the connections in use."""
_STEP_SECONDS: Final = 0.02
_RELEASES_PER_STEP: Final = 16
"""The most databases that one step handles on the event loop. Each takes about 0.3 ms."""


class ConnectionOwner(Protocol):
    """A database with connections. One that cannot comply with a call records a use instead. Neither call may raise."""

    def release_caches(self) -> None:
        """Free the page caches, but keep the parsed schema and the compiled statements."""

    def close_connections(self) -> None:
        """Close the connections. The next query opens what it needs."""


class ConnectionBudget:
    """Keeps connections open until there are too many or they take too much memory. The least recently used go first.

    Args:
        max_databases: The most databases with open connections.
        max_heap_bytes: The size of SQLite's heap above which idle databases free their caches, and then close.
        cache_seconds: The idle time after which a database frees its caches in any case.
    """

    def __init__(self, max_databases: int, max_heap_bytes: int, cache_seconds: float = math.inf) -> None:
        self._cache_seconds = cache_seconds
        self.max_databases = max_databases
        self.max_heap_bytes = max_heap_bytes
        self._loop = asyncio.get_running_loop()
        self._with_caches: OrderedDict[ConnectionOwner, float] = OrderedDict()
        self._without_caches: OrderedDict[ConnectionOwner, None] = OrderedDict()
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._with_caches) + len(self._without_caches)

    def __contains__(self, owner: ConnectionOwner) -> bool:
        return owner in self._with_caches or owner in self._without_caches

    def record_use(self, owner: ConnectionOwner) -> None:
        was_cached = self._with_caches.pop(owner, None) is not None
        self._with_caches[owner] = boottime()
        if not was_cached:
            self._without_caches.pop(owner, None)
            if len(self) == self.max_databases + 1:
                self._set_timer(_STEP_SECONDS)
        if self._timer is None:
            self._set_timer(MIN_IDLE_SECONDS)

    def remove(self, owner: ConnectionOwner) -> None:
        self._with_caches.pop(owner, None)
        self._without_caches.pop(owner, None)

    def stop(self) -> None:
        self._with_caches.clear()
        self._without_caches.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _set_timer(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(seconds, self._enforce)

    def _enforce(self) -> None:
        self._timer = None
        if all(self._release_one() for _ in range(_RELEASES_PER_STEP)):
            self._set_timer(_STEP_SECONDS)
        elif (self._with_caches and self._cache_seconds < math.inf) or (
            self and apsw.memory_used() > self.max_heap_bytes
        ):
            self._set_timer(MIN_IDLE_SECONDS)

    def _release_one(self) -> bool:
        """Take the next step towards the limits, and return whether there was one."""
        is_heap_full = apsw.memory_used() > self.max_heap_bytes
        idle_since = boottime() - (MIN_IDLE_SECONDS if is_heap_full else self._cache_seconds)
        if len(self) > self.max_databases:
            (self._without_caches or self._with_caches).popitem(last=False)[0].close_connections()
        elif self._with_caches and next(iter(self._with_caches.values())) <= idle_since:
            owner, _ = self._with_caches.popitem(last=False)
            self._without_caches[owner] = None
            owner.release_caches()
        elif self._without_caches and is_heap_full:
            self._without_caches.popitem(last=False)[0].close_connections()
        else:
            return False
        return True
