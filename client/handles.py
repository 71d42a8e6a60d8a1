"""Builds and pickles the handles of databases that were opened by name."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from raylite.client import pickles
from raylite.client.admin.by_registry import RegistryAdmin
from raylite.client.database import AsyncDatabase
from raylite.client.handle_router import HandleRouter, SystemReference, attached_router
from raylite.client.runtime import Runtime
from raylite.protocol.catalogue import DatabaseEntry


def open_database_handle(runtime: Runtime, entry: DatabaseEntry, region: str) -> AsyncDatabase:
    """Return a handle for a client in `region`. It sends its queries through the connections of `runtime`."""
    router = attached_router(runtime, entry.name, region)
    runtime.routing_table_watcher.cache_route_from_registry(entry)
    return _database_on(router, entry.database_id)


@pickles.database_on.register(HandleRouter)
def _database_on(router: HandleRouter, database_id: str, seconds: float | None = None) -> AsyncDatabase:
    return AsyncDatabase(router, database_id, RegistryAdmin.of(router), seconds)


def _dump_router(router: HandleRouter) -> tuple[object, ...]:
    system = router.system
    return (
        router.name,
        system.system_id,
        system.data_dir,
        msgspec.structs.asdict(system.config),
        system.default_region,
    )


def _load_router(
    name: str, system_id: str, data_dir: str, config: Mapping[str, Any], region: str
) -> HandleRouter:
    return HandleRouter(name, SystemReference(system_id, data_dir, pickles.load_config(config), region))


pickles.register("system", HandleRouter, _dump_router, _load_router)
