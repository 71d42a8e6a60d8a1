"""Gives the HTTP API access to the databases of a running cluster."""

from __future__ import annotations

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from typing import Final

from raylite.client.admin.by_registry import RegistryAdmin
from raylite.client.admin.registry_calls import ask_registry
from raylite.client.database import AsyncDatabase
from raylite.client.handles import open_database_handle
from raylite.client.regions import node_region
from raylite.client.runtime import Runtime
from raylite.gateway.attempts.transport import QueueingTransport
from raylite.gateway.http.ports import TargetDatabase
from raylite.policies.placement.location import check_regions_allowed, describe_entry
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry, DatabaseInfo, RouteEntry
from raylite.protocol.errors import DatabaseNotFound, NoQuorum, NotPrimary, Unreachable
from raylite.protocol.features.usage import UsageQuery, UsageRows
from raylite.protocol.lru import BoundedStringKeyCache
from raylite.protocol.system import REGION_OF_UNLABELLED_NODES
from raylite.router.query.router import Router
from raylite.router.transport.routing_table import HIBERNATING_NAME_SECONDS
from raylite.runtime.platform.retry import retry
from raylite.runtime.ports.registry import LookUp, ReadUsage

REGISTRY_PATIENCE: Final[Mapping[type[Exception], float]] = dict.fromkeys(
    (Unreachable, NotPrimary, NoQuorum), limits.ACTOR_CALL_TIMEOUT_SECONDS
)
"""The errors of a registry that is being replaced, and the seconds for which a request is repeated after them."""


class GatewayDatabaseManager:
    """Finds and manages databases for the HTTP API, on one event loop and for one client region.

    Implements `DatabaseFinder` and `DatabaseManager`. The route of a database that is not hibernating
    is cached, so its queries need no call to the registry actor.
    """

    def __init__(self, runtime: Runtime, region: str) -> None:
        self._runtime = runtime
        self._region = region
        self._transport = runtime.transport_for_region(region)
        self._attempts = QueueingTransport(self._transport, runtime.settings.config.transaction_idle_seconds)
        self.open_work = self._attempts.open_work
        self._actors = runtime.actor_client
        self._routers: OrderedDict[str, Router] = OrderedDict()
        self._ids_by_former_id = BoundedStringKeyCache[str](limits.MAX_GATEWAY_CACHED_ROUTERS)
        self._lookups: dict[str, asyncio.Task[DatabaseEntry]] = {}
        self.admin = RegistryAdmin(self._get_runtime, region)

    async def _get_runtime(self) -> Runtime:
        return self._runtime

    # Databases

    async def find_query_target(
        self, name: str, max_age_seconds: float = HIBERNATING_NAME_SECONDS
    ) -> TargetDatabase:
        """Return the router and id of the database with this name or id.

        The registry is asked only if the database's route is not cached.
        """
        known = self._runtime.routing_table_watcher.known_database(
            name, max_age_seconds
        ) or await self._look_up_and_cache_route(name)
        return TargetDatabase(self._get_router(known.name, known.database_id), known.database_id)

    async def look_up_database_id(self, name: str) -> str:
        """Return the id of the database with this name or id.

        Raises `DatabaseNotFound` if there is none, or `Unreachable` if the registry does not respond.
        """
        return (
            self._runtime.routing_table_watcher.known_database(name)
            or await self._look_up_and_cache_route(name)
        ).database_id

    async def _look_up_and_cache_route(self, name: str) -> DatabaseEntry | RouteEntry:
        """Look up a database and keep its route, so that the query that follows needs no second lookup."""
        watcher = self._runtime.routing_table_watcher
        if (current := self._ids_by_former_id.get(name)) and (route := watcher.cached_route(current)):
            return route
        return await retry(lambda: self._share_lookup(name), REGISTRY_PATIENCE)

    async def _share_lookup(self, name: str) -> DatabaseEntry | RouteEntry:
        """Ask the registry together with the other requests for this name, which pile up while it is late.

        A lookup that began before this request may have missed the database's creation. Its result therefore counts
        only if it has become a cached route, which the routing actor keeps current.
        """
        if earlier := self._lookups.get(name):
            with contextlib.suppress(DatabaseNotFound):
                await asyncio.shield(earlier)
            if route := self._runtime.routing_table_watcher.cached_route(name):
                return route
        if name not in self._lookups:
            self._lookups[name] = asyncio.create_task(self._fetch_route(name))
            # Every request may have left before an error arrives.
            self._lookups[name].add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(self._lookups[name])

    async def _fetch_route(self, name: str) -> DatabaseEntry:
        try:
            entry = await self._actors.registry.perform(LookUp(name))
        finally:
            del self._lookups[name]
        if name not in (entry.name, entry.database_id):  # a token keeps the id from before an undelete
            self._ids_by_former_id.put(name, entry.database_id)
        self._runtime.routing_table_watcher.cache_route_from_registry(entry)
        return entry

    def _get_router(self, name: str, database_id: str) -> Router:
        """Return the `Router` that sends queries to a database, and create it if necessary.

        The most recently used routers are cached, because a router remembers which statements are fast reads,
        and the newest bookmark that it has seen.
        """
        router = self._routers.pop(database_id, None)
        if router is None or router.name != name:
            router = Router(
                name, self._region, self._attempts, self._transport, self._runtime.settings.config
            )
        self._routers[database_id] = router
        if len(self._routers) > limits.MAX_GATEWAY_CACHED_ROUTERS:
            self._routers.popitem(last=False)
        return router

    # Management

    def describe(self, entry: DatabaseEntry) -> DatabaseInfo:
        return describe_entry(entry, self._runtime.settings)

    def check_may_spool(self, entry: DatabaseEntry) -> None:
        if entry.allowed_regions:
            is_simulated = self._runtime.settings.simulated_region_names
            region = self._region if is_simulated else node_region(REGION_OF_UNLABELLED_NODES)
            advice = "Imports and exports use the gateway's disk, so use a gateway there."
            check_regions_allowed(entry.name, (region,), entry.allowed_regions, advice)

    async def lookup(self, name: str) -> DatabaseEntry:
        return await ask_registry(self._runtime, LookUp(name))

    async def open(self, name: str) -> AsyncDatabase:
        return open_database_handle(self._runtime, await self.lookup(name), self._region)

    async def read_usage(self, queries: Sequence[UsageQuery]) -> list[UsageRows]:
        return await self._actors.registry.perform(ReadUsage(tuple(queries)))
