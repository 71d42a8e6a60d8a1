"""Opens a database through a gateway's URL, and pickles its handle."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import msgspec

from raylite.client import pickles
from raylite.client.admin.by_url import GatewayAdmin, check_may_name_database
from raylite.client.admin.doubt import repeat_while_in_doubt
from raylite.client.database import AsyncDatabase
from raylite.policies.placement.location import REGIONAL, LocationRequest, may_have_warning
from raylite.protocol import operations as ops
from raylite.protocol.catalogue import DatabaseInfo
from raylite.protocol.config import DEFAULT_CONFIG, config_with_overrides
from raylite.protocol.database_limits import LimitChanges
from raylite.protocol.errors import DatabaseExists, DatabaseNotFound, ParameterError, Unavailable
from raylite.protocol.hosting import PlacementMode
from raylite.protocol.hrana.extension import CLIENT_SETTINGS
from raylite.protocol.names import checked_database_name
from raylite.router.remote.address import DatabaseUrl
from raylite.router.remote.gateway import GatewayClient
from raylite.router.remote.transport import GatewayRouter, look_up


async def connect(
    url: str,
    token: str | None,
    *,
    create: bool,
    location_hint: str,
    placement: PlacementMode,
    where: LocationRequest,
    limits: LimitChanges | None,
) -> AsyncDatabase:
    """Return a handle. Only the creation of a missing database needs an `admin` token."""
    base, name = DatabaseUrl.parse_with_name(url)
    if create:
        checked_database_name(name)
    check_may_name_database(name)
    gateway = GatewayClient(base, token)
    try:
        return await _open(gateway, name, where)
    except DatabaseNotFound:
        if not create:
            raise
    admin = GatewayAdmin(gateway)
    operation = ops.CreateDatabase(
        name,
        location_hint,
        "auto",
        placement,
        where.durability,
        where.allowed_regions,
        where.jurisdiction,
        limits=limits,
    )
    # The first attempt alone can take `operation.seconds`.
    created = await repeat_while_in_doubt(lambda: _create_if_missing(admin, operation), 2 * operation.seconds)
    if created and (may_have_warning(created) or where.durability == REGIONAL):
        with suppress(Unavailable):  # the database exists in any case
            if warning := (await admin.send(ops.GetStatus(database=name))).warning:
                warnings.warn(warning, RuntimeWarning, stacklevel=2)
    return await _open(gateway, name, where)


async def _create_if_missing(admin: GatewayAdmin, operation: ops.CreateDatabase) -> DatabaseInfo | None:
    try:
        return await admin.send(operation)
    except DatabaseExists:
        return None


async def _open(gateway: GatewayClient, name: str, where: LocationRequest) -> AsyncDatabase:
    found = await look_up(gateway, name)
    config = DEFAULT_CONFIG
    with suppress(ParameterError):  # another release may have wider ranges, and enforces its own limits
        config = config_with_overrides(
            {key: found.settings[key] for key in CLIENT_SETTINGS if key in found.settings}
        )
    database = _database_on(
        GatewayRouter(gateway, name, found.database_id, found.region, config), found.database_id
    )
    if where.allowed_regions or where.jurisdiction:
        info = await database.info()
        where.check_is_met(name, info.allowed_regions, info.jurisdiction)
    return database


@pickles.database_on.register(GatewayRouter)
def _database_on(router: GatewayRouter, database_id: str, seconds: float | None = None) -> AsyncDatabase:
    admin = GatewayAdmin(router.gateway, router.region, router.config)
    return AsyncDatabase(router, database_id, admin, seconds)


def _load_router(
    gateway: GatewayClient, name: str, database_id: str, region: str, config: Mapping[str, Any]
) -> GatewayRouter:
    return GatewayRouter(gateway, name, database_id, region, pickles.load_config(config))


pickles.register("gateway", GatewayClient, lambda one: (one.url,), GatewayClient)  # never the token
pickles.register(
    "url",
    GatewayRouter,
    lambda one: (one.gateway, one.name, one.database_id, one.region, msgspec.structs.asdict(one.config)),
    _load_router,
)
