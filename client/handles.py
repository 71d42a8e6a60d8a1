"""Builds database handles."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from raylite.client.admin.by_registry import RegistryAdmin
from raylite.client.database import AsyncDatabase
from raylite.client.handle_router import HandleRouter, attached_router
from raylite.client.runtime import Runtime
from raylite.protocol.catalogue import DatabaseEntry
from raylite.router.query.router import Router

if TYPE_CHECKING:
    from raylite.router.remote.transport import GatewayRouter


def open_database_handle(runtime: Runtime, entry: DatabaseEntry, region: str) -> AsyncDatabase:
    """Return a handle for a client in `region`. It sends its queries through the connections of `runtime`."""
    router = attached_router(runtime, entry.name, region)
    runtime.routing_table_watcher.cache_route_from_registry(entry)
    return database_on(router, entry.database_id)


def database_on(router: Router, database_id: str, seconds: float | None = None) -> AsyncDatabase:
    """Return a handle that sends its administrative operations the way that `router` sends its queries."""
    if isinstance(router, HandleRouter):
        return AsyncDatabase(router, database_id, RegistryAdmin.of(router), seconds)
    from raylite.client.admin.by_url import GatewayAdmin  # noqa: PLC0415 - it imports the HTTP library

    admin = GatewayAdmin(cast("GatewayRouter", router).gateway, router.region, router.config)
    return AsyncDatabase(router, database_id, admin, seconds)
