"""Opens a database of the system that this process has joined."""

from __future__ import annotations

import warnings
from contextlib import suppress
from functools import partial

from raylite.client.admin.registry_calls import ask_registry
from raylite.client.database import AsyncDatabase
from raylite.client.handles import open_database_handle
from raylite.client.lifecycle import system_settings_async
from raylite.client.process import process
from raylite.client.regions import check_region_is_known, declared_region
from raylite.client.runtime import client_region
from raylite.policies.placement.location import (
    LocationRequest,
    describe_entry,
    jurisdiction_name,
    may_have_warning,
)
from raylite.protocol.catalogue import DatabaseState
from raylite.protocol.database_limits import LimitChanges
from raylite.protocol.errors import Unavailable
from raylite.protocol.hosting import PlacementMode
from raylite.runtime.ports.registry import GetLocation, GetOrCreateDatabase, LookUp


async def connect(
    name: str,
    region: str | None,
    *,
    create: bool,
    location_hint: str,
    placement: PlacementMode,
    where: LocationRequest,
    limits: LimitChanges | None,
) -> AsyncDatabase:
    """Return a handle. Join or start a system if necessary."""
    joined = await system_settings_async()
    here = region or client_region(joined)
    if region or declared_region():
        await check_region_is_known(joined, here)
    runtime = await process.runtime_for_running_loop(joined)
    request = (
        GetOrCreateDatabase(name, location_hint, here, placement, where, limits) if create else LookUp(name)
    )
    entry = await runtime.lookups.look_up(name, partial(ask_registry, runtime, request))
    where.check_is_met(entry.name, entry.allowed_regions, jurisdiction_name(entry, joined))
    database = open_database_handle(runtime, entry, here)
    if create and entry.state is DatabaseState.CREATING and may_have_warning(describe_entry(entry, joined)):
        with suppress(Unavailable):  # the database exists in any case
            _, status = await ask_registry(runtime, GetLocation(entry.name))
            if status.warning:
                warnings.warn(status.warning, RuntimeWarning, stacklevel=2)
    return database
