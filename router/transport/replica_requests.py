"""Asks the registry to start a hosted database's replica when a session read could use it."""

from __future__ import annotations

import asyncio
import contextlib
import math
from typing import Final

from raylite.protocol.catalogue import RouteEntry
from raylite.protocol.errors import Error
from raylite.protocol.lru import BoundedStringKeyCache
from raylite.protocol.regions import Regions
from raylite.protocol.routes import MAX_CACHED_ROUTES_PER_CLIENT, replicas_and_primary
from raylite.router.query.ports import DatabaseRoute
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.registry import RegistryClient, StartReplica
from raylite.runtime.ports.rpc import ActorMethodCaller

MAX_REPLICA_STARTS_IN_FLIGHT: Final = 16
"""The maximum number of concurrent requests to start on-demand replicas.

The next session read repeats a request that was dropped.
"""
REPLICA_START_RETRY_SECONDS: Final = 5.0
"""Time after which a replica that has not appeared is requested again."""


def on_demand_replica_region(entry: RouteEntry, region: str, regions: Regions) -> str:
    """Return the region in which a client in `region` should ask for a read replica to be started, or "".

    This is the client's own region if it is in `entry.on_demand_regions`. Otherwise it is the nearest of
    those regions, provided that it is nearer than the primary and every running replica.
    """
    if not entry.on_demand_regions or region in entry.on_demand_regions:
        return region if entry.on_demand_regions else ""

    def distance_ms(other: str) -> float:
        found = regions.round_trip_ms(region, other)
        return math.inf if found is None else found

    nearest = min(entry.on_demand_regions, key=distance_ms)
    return (
        nearest
        if distance_ms(nearest) < min(distance_ms(one.region) for one in replicas_and_primary(entry))
        else ""
    )


class ReplicaStartRequester:
    """Asks the registry to start on-demand replicas, in the background so that no query waits.

    Each replica is requested at most once in `REPLICA_START_RETRY_SECONDS`.
    """

    def __init__(self, call: ActorMethodCaller) -> None:
        self._registry = RegistryClient(call)
        self._loop = asyncio.get_running_loop()
        self._next_request_at: BoundedStringKeyCache[float] = BoundedStringKeyCache(
            MAX_CACHED_ROUTES_PER_CLIENT
        )
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._is_closed = False

    def request_replica_start(self, name: str, route: DatabaseRoute) -> None:
        """Ask the registry, in the background, to start a read replica in `route.on_demand_replica_region`.

        `name` is the database's name. Any thread may call this.
        """
        key = f"{route.database_id}:{route.on_demand_replica_region}"
        if (
            boottime() >= self._next_request_at.get(key, 0.0)
            and len(self._tasks) < MAX_REPLICA_STARTS_IN_FLIGHT
        ):
            self._next_request_at.put(key, boottime() + REPLICA_START_RETRY_SECONDS)
            with contextlib.suppress(RuntimeError):  # the event loop has closed
                self._loop.call_soon_threadsafe(
                    self._start_request_task, key, name, route.on_demand_replica_region
                )

    def _start_request_task(self, key: str, name: str, region: str) -> None:
        if len(self._tasks) >= MAX_REPLICA_STARTS_IN_FLIGHT:
            self._next_request_at.pop(key, None)
        elif key not in self._tasks and not self._is_closed:
            self._tasks[key] = self._loop.create_task(self._ask_registry_to_start_replica(name, region))
            self._tasks[key].add_done_callback(lambda _: self._tasks.pop(key))

    async def _ask_registry_to_start_replica(self, name: str, region: str) -> None:
        with contextlib.suppress(Error):
            await self._registry.perform(StartReplica(name, region))

    async def close(self) -> None:
        """Cancel the requests in flight."""
        self._is_closed = True
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)
