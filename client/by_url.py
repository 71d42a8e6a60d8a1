"""Opens, creates, lists and administers databases through a gateway's URL.

This module is imported on first use, because the HTTP library is slow to import.
"""

from __future__ import annotations

import re
import warnings
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count
from typing import Any, Final, TypeVar
from urllib.parse import urlencode

import msgspec

from raylite.client import pickles
from raylite.client.database import AsyncDatabase, DatabaseInfo
from raylite.client.features.usage.report import Usage
from raylite.client.moments import format_time_us
from raylite.policies.placement.location import ANYWHERE, LocationRequest
from raylite.protocol import limits
from raylite.protocol.config import DEFAULT_CONFIG, config_with_overrides
from raylite.protocol.database_limits import DatabaseLimits, LimitChanges
from raylite.protocol.errors import DatabaseExists, DatabaseNotFound, ParameterError
from raylite.protocol.errors.name_rules import is_database_id, violated_name_rule
from raylite.protocol.hosting import PlacementMode
from raylite.protocol.hrana.extension import CLIENT_SETTINGS
from raylite.protocol.names import checked_database_name
from raylite.protocol.patterns import name_matches_glob
from raylite.protocol.status import Restored, TimeSpan, Verified
from raylite.router.remote.address import DatabaseUrl
from raylite.router.remote.gateway import GatewayClient, retry_read
from raylite.router.remote.transport import GatewayRouter, look_up

ResultT = TypeVar("ResultT")

pickles.register_url_kinds()

_ADMIN_SECONDS: Final = limits.COLD_FLUSH_TIMEOUT_SECONDS + 2 * limits.ACTOR_START_TIMEOUT_SECONDS


async def connect(
    url: str,
    token: str | None,
    *,
    create: bool,
    location_hint: str | None,
    placement: PlacementMode,
    where: LocationRequest = ANYWHERE,
) -> AsyncDatabase:
    """Return a handle. Only the creation of a missing database needs an `admin` token."""
    if create and (wanted := DatabaseUrl.parse(url).name):
        checked_database_name(wanted)
    gateway, name = _gateway_and_name(url, token)
    try:
        return await _open(gateway, name, where)
    except DatabaseNotFound:
        if not create:
            raise
    with suppress(DatabaseExists):
        body = {key: value for key, value in msgspec.structs.asdict(where).items() if value}
        created = await gateway.rest(
            "POST",
            "",
            dict[str, Any],
            _ADMIN_SECONDS,
            {"name": name, "primary_location_hint": location_hint, **body},
        )
        if "warning" in created:
            warnings.warn(created["warning"], RuntimeWarning, stacklevel=2)
        if placement is not PlacementMode.AUTO:
            await gateway.rest(
                "PUT", f"/{name}/placement", object, _ADMIN_SECONDS, {"placement": placement.value}
            )
    return await _open(gateway, name, where)


async def list_databases(url: str, token: str | None) -> list[str]:
    """Return the sorted names that match the URL's pattern, or all names if it has none."""
    base, pattern = DatabaseUrl.parse(url)
    gateway, names, prefix = GatewayClient(base, token), set[str](), re.split(r"[*?\[]", pattern)[0]
    for page in count(1):
        path = "?" + urlencode({"name": prefix, "page": page, "per_page": limits.HTTP_PAGE_MOST})
        found = await retry_read(partial(gateway.rest, "GET", path, list[dict[str, Any]], _ADMIN_SECONDS))
        names.update(one["name"] for one in found if name_matches_glob(one["name"], pattern or "*"))
        if len(found) < limits.HTTP_PAGE_MOST:
            break
    return sorted(names)


async def delete_database(url: str, token: str | None) -> None:
    """Delete the URL's database."""
    gateway, name = _gateway_and_name(url, token)
    await gateway.rest("DELETE", f"/{name}", object, _ADMIN_SECONDS)


async def find_usage(
    url: str, token: str | None, name: str, since_us: int | None, until_us: int | None
) -> Usage | None:
    """Return the usage of the database `name` at the URL's gateway, or None if the database does not exist."""
    gateway, path = (
        GatewayClient(DatabaseUrl.parse(url)[0], token),
        f"/{name}/{_usage_path(since_us, until_us)}",
    )
    with suppress(DatabaseNotFound):
        return await retry_read(partial(gateway.rest, "GET", path, Usage, _ADMIN_SECONDS))
    return None


def _usage_path(since_us: int | None, until_us: int | None) -> str:
    period = {"since": since_us, "until": until_us}
    return "usage?" + urlencode(
        {name: format_time_us(one) for name, one in period.items() if one is not None}
    )


def _gateway_and_name(url: str, token: str | None) -> tuple[GatewayClient, str]:
    base, name = DatabaseUrl.parse(url)
    if not name:
        raise ParameterError(f"the URL {base} names no database", "End it with /db/NAME.")
    if violated_name_rule(name) and not is_database_id(name):
        raise DatabaseNotFound(name)
    return GatewayClient(base, token), name


async def _open(gateway: GatewayClient, name: str, where: LocationRequest) -> AsyncDatabase:
    found, config = await look_up(gateway, name), DEFAULT_CONFIG
    with suppress(ParameterError):  # another release may have wider ranges, and enforces its own limits
        config = config_with_overrides(
            {key: found.settings[key] for key in CLIENT_SETTINGS if key in found.settings}
        )
    router = GatewayRouter(gateway, name, found.database_id, found.region, config)
    database = AsyncDatabase(router, found.database_id, GatewayAdmin(router))
    if where.allowed_regions or where.jurisdiction:
        info = await database.info()
        where.check_is_met(name, info.allowed_regions, info.jurisdiction)
    return database


class GatewayAdmin:
    """Implements `AdminOperations` with the REST API."""

    def __init__(self, router: GatewayRouter) -> None:
        self._router = router

    async def fetch_database_info(self) -> DatabaseInfo:
        """Return the database's regions and the status of its actors."""
        return await retry_read(partial(self._call, "GET", "status", DatabaseInfo))

    async def set_placement(self, mode: PlacementMode) -> None:
        """Choose where the database runs."""
        await self._call("PUT", "placement", object, {"placement": mode.value})

    async def set_limits(self, changes: LimitChanges) -> DatabaseLimits:
        """Change some of the database's limits."""
        return await self._call("PATCH", "limits", DatabaseLimits, changes)

    async def usage(self, since_us: int | None, until_us: int | None) -> Usage:
        """Return the database's usage between two Unix times in microseconds."""
        return await retry_read(partial(self._call, "GET", _usage_path(since_us, until_us), Usage))

    async def relocate(self, region: str, durability: str) -> None:
        """Start a move or a change of durability."""
        await self._call(
            "PUT", "location", object, {"region": region or None, "durability": durability or None}
        )

    async def bookmark_at_time(self, time_us: int) -> str:
        """Return the bookmark of the last write at or before a Unix time in microseconds."""
        moment = datetime.fromtimestamp(0, UTC) + timedelta(microseconds=time_us)
        path = "time_travel/bookmark?" + urlencode({"timestamp": moment.isoformat()})
        return str((await retry_read(partial(self._call, "GET", path, dict[str, Any])))["bookmark"])

    async def restore(self, bookmark: str) -> Restored:
        """Restore the database to a bookmark."""
        result = await self._call("POST", f"time_travel/restore?bookmark={bookmark}", dict[str, Any])
        return Restored(result["bookmark"], result["previous_bookmark"])

    async def fork(self, name: str, bookmark: str, mode: PlacementMode) -> AsyncDatabase:
        """Create a fork, and return a handle that has the same gateway and token."""
        body = {"name": checked_database_name(name), "bookmark": bookmark, "placement": mode.value}
        database_id = (await self._call("POST", "fork", dict[str, Any], body))["uuid"].replace("-", "")
        router = GatewayRouter(
            self._router.gateway, name, database_id, self._router.region, self._router.config
        )
        return AsyncDatabase(router, database_id, GatewayAdmin(router))

    async def verify(self) -> Verified:
        """Compare the database with a copy that is rebuilt from cold storage."""
        return await retry_read(partial(self._call, "POST", "verify", Verified))

    async def span(self) -> TimeSpan:
        """Return the range of history that is available for time travel."""
        return await retry_read(partial(self._call, "GET", "time_travel/span", TimeSpan))

    async def _call(self, method: str, path: str, kind: type[ResultT], body: object = None) -> ResultT:
        router = self._router
        await router.look_up()
        seconds = router.config.max_query_seconds + _ADMIN_SECONDS
        return await router.gateway.rest(method, f"/{router.name}/{path}", kind, seconds, body)
