"""Gives the HTTP API access to the databases of a running cluster."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence

from raylite.client.admin import open_database_handle
from raylite.client.database import AsyncDatabase
from raylite.client.regions import node_region
from raylite.client.runtime import Runtime
from raylite.gateway.http.ports import TargetDatabase
from raylite.policies.placement.location import (
    ANYWHERE,
    LocationRequest,
    check_regions_allowed,
    jurisdiction_name,
)
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry, PageOfDatabaseEntries
from raylite.protocol.features.usage import UsageQuery, UsageRows
from raylite.protocol.system import REGION_OF_UNLABELLED_NODES
from raylite.router.query.router import Router
from raylite.runtime.ports.listing import fetch_database_page
from raylite.runtime.ports.rpc import outcome_unknown_if_unreachable


class GatewayDatabaseManager:
    """Finds and manages databases for the HTTP API, on one event loop and for one client region.

    Implements `DatabaseFinder` and `DatabaseManager`. The route of a database that is not hibernating
    is cached, so its queries need no call to the registry actor.
    """

    def __init__(self, runtime: Runtime, region: str) -> None:
        self._client_runtime, self._client_region = runtime, region
        self._transport, self._actors = runtime.transport_for_region(region), runtime.actor_client
        self._routers_by_database_id: OrderedDict[str, Router] = OrderedDict()

    # Databases

    async def find_query_target(self, name: str) -> TargetDatabase:
        """Return the router and id of the database with this name or id.

        The registry is asked only if the database's route is not cached.
        """
        known = self._client_runtime.routing_table_watcher.cached_route(
            name
        ) or await self._look_up_and_cache_route(name)
        return TargetDatabase(self._get_router(known.name, known.database_id), known.database_id)

    async def look_up_database_id(self, name: str) -> str:
        """Return the id of the database with this name or id.

        Raises `DatabaseNotFound` if there is none, or `Unreachable` if the registry does not respond.
        """
        return (
            self._client_runtime.routing_table_watcher.cached_route(name)
            or await self._look_up_and_cache_route(name)
        ).database_id

    async def _look_up_and_cache_route(self, name: str) -> DatabaseEntry:
        """Look up a database and keep its route, so that the query that follows needs no second lookup."""
        entry = await self.lookup(name)
        self._client_runtime.routing_table_watcher.cache_route_from_registry(entry)
        return entry

    def _get_router(self, name: str, database_id: str) -> Router:
        """Return the `Router` that sends queries to a database, and create it if necessary.

        The most recently used routers are cached, because a router remembers which statements are fast reads,
        and the newest bookmark that it has seen.
        """
        router = self._routers_by_database_id.pop(database_id, None)
        if router is None or router.name != name:
            router = Router(
                name,
                self._client_region,
                self._transport,
                self._transport,
                self._client_runtime.settings.config,
            )
        self._routers_by_database_id[database_id] = router
        if len(self._routers_by_database_id) > limits.MAX_GATEWAY_CACHED_ROUTERS:
            self._routers_by_database_id.popitem(last=False)
        return router

    # Management

    async def create(
        self, name: str, location_hint: str, replication: str, where: LocationRequest = ANYWHERE
    ) -> DatabaseEntry:
        """Create a database. See `DatabaseManager.create`."""
        with outcome_unknown_if_unreachable(name):
            return await self._actors.registry_proxy(limits.ACTOR_START_TIMEOUT_SECONDS).create(
                name, location_hint, self._client_region, replication, "", None, "", "auto", where
            )

    def jurisdiction_of(self, entry: DatabaseEntry) -> str:
        """Return the name of a database's jurisdiction, or ""."""
        return jurisdiction_name(entry, self._client_runtime.settings)

    def check_may_spool(self, entry: DatabaseEntry) -> None:
        """Raise `NotAllowed` if this gateway's disk may not hold the database's data."""
        if entry.allowed_regions:
            is_simulated = self._client_runtime.settings.simulated_region_names
            region = self._client_region if is_simulated else node_region(REGION_OF_UNLABELLED_NODES)
            advice = "Imports and exports use the gateway's disk, so use a gateway there."
            check_regions_allowed(entry.name, (region,), entry.allowed_regions, advice)

    async def list_page(self, pattern: str, offset: int, limit: int) -> PageOfDatabaseEntries:
        """Return one page of the list of databases. See `DatabaseManager.list_page`."""
        return await fetch_database_page(self._actors.call, pattern, offset=offset, limit=limit)

    async def lookup(self, name: str) -> DatabaseEntry:
        """Return a database's catalogue entry. See `DatabaseManager.lookup`."""
        return await self._actors.registry_proxy().lookup(name)

    async def open(self, name: str) -> AsyncDatabase:
        """Return a handle for a database. See `DatabaseManager.open`."""
        return open_database_handle(self._client_runtime, await self.lookup(name), self._client_region)

    async def set_read_replication(self, name: str, replication: str) -> DatabaseEntry:
        """Change a database's read replication. See `DatabaseManager.set_read_replication`."""
        known = await self.lookup(name)
        with outcome_unknown_if_unreachable(known.name):
            return await self._actors.registry_proxy(limits.ACTOR_START_TIMEOUT_SECONDS).replicate(
                known.name, replication, known.database_id
            )

    async def read_usage(self, queries: Sequence[UsageQuery]) -> list[UsageRows]:
        """Return the rows of each query of the databases' usage."""
        return await self._actors.registry_proxy(limits.ACTOR_START_TIMEOUT_SECONDS).read_usage(queries)

    async def delete(self, name: str) -> None:
        """Delete a database. See `DatabaseManager.delete`."""
        known = await self.lookup(name)
        with outcome_unknown_if_unreachable(known.name):
            await self._actors.registry_proxy(limits.ACTOR_START_TIMEOUT_SECONDS).delete(
                known.name, known.database_id
            )

    async def undelete(self, name: str, new_name: str) -> DatabaseEntry:
        """Recover a deleted database. See `DatabaseManager.undelete`."""
        seconds = limits.COLD_FLUSH_TIMEOUT_SECONDS + 2 * limits.ACTOR_START_TIMEOUT_SECONDS
        with outcome_unknown_if_unreachable(new_name or name):
            return await self._actors.registry_proxy(seconds).undelete(name, new_name)
