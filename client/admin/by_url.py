"""Implements `Admin` with a gateway's REST API. Import this module late, because the HTTP library is slow to import."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count
from typing import Any, Final, Self, TypeVar, cast
from urllib.parse import quote, urlencode

import msgspec

from raylite.protocol import limits
from raylite.protocol import operations as ops
from raylite.protocol.catalogue import DatabaseInfo, DatabasePage
from raylite.protocol.config import DEFAULT_CONFIG, Config
from raylite.protocol.errors import DatabaseNotFound
from raylite.protocol.errors.name_rules import is_database_id, violated_name_rule
from raylite.protocol.features.usage import Usage
from raylite.protocol.names import checked_database_name
from raylite.protocol.patterns import checked_token_pattern, name_matches_glob
from raylite.protocol.status import Restored
from raylite.protocol.tokens import Grant, NewToken
from raylite.router.remote.gateway import GatewayClient, retry_read
from raylite.router.remote.transport import GatewayRouter

ResultT = TypeVar("ResultT")

_REGISTRY_SECONDS: Final = limits.COLD_FLUSH_TIMEOUT_SECONDS + 2 * limits.ACTOR_START_TIMEOUT_SECONDS
_DETAILS: Final = {"details": "true"}


class _Summary(msgspec.Struct):
    """A database in D1's responses."""

    details: DatabaseInfo


class _Moment(msgspec.Struct):
    bookmark: str
    previous_bookmark: str = ""


def check_may_name_database(name: str) -> None:
    """Raise `DatabaseNotFound` for text that no database has as its name or id, and that could change a URL's path."""
    if violated_name_rule(name) and not is_database_id(name):
        raise DatabaseNotFound(name)


class GatewayAdmin:
    """An `Admin` for a client that has a URL. It retries only reads, and leaves other retries to the gateway.

    Args:
        gateway: The URL and the token.
        region: The gateway's region, for new handles.
        config: The system's limits, as far as the client knows them.
    """

    def __init__(self, gateway: GatewayClient, region: str = "", config: Config = DEFAULT_CONFIG) -> None:
        self._gateway = gateway
        self._region = region
        self._config = config

    async def open(self, name: str, database_id: str) -> tuple[GatewayRouter, Self]:
        return GatewayRouter(self._gateway, name, database_id, self._region, self._config), self

    async def send(self, operation: ops.AdminOperation[ResultT]) -> ResultT:
        if operation.rule.on_database or operation.database:
            check_may_name_database(operation.database)
        await self._gateway.check_protocol()
        return cast("ResultT", await self._perform(operation))

    async def _perform(self, operation: ops.AdminOperation[Any]) -> object:  # noqa: PLR0912 - one case each
        """Translate the operations that have their own endpoints. The JSON of all others follows from their classes."""
        call = partial(self._call, operation)
        match operation:
            case ops.CreateDatabase():
                return await self._create(operation)
            case ops.ListDatabases():
                return await self._list(operation)
            case ops.ListUsage():
                return await self._list_usage(operation)
            case ops.DeleteDatabase(force):
                await call(object, {"force": "true"} if force else {})
                return None
            case ops.UndeleteDatabase(new_name):
                return (await call(_Summary, _DETAILS, {"new_name": new_name})).details
            case ops.SetReadReplication(mode):
                return (await call(_Summary, _DETAILS, {"read_replication": {"mode": mode}})).details
            case ops.GetBookmark(time_us):
                moment = datetime.fromtimestamp(0, UTC) + timedelta(microseconds=time_us)
                return (await call(_Moment, {"timestamp": moment.isoformat()})).bookmark
            case ops.Restore(bookmark):
                restored = await call(_Moment, {"bookmark": bookmark})
                return Restored(restored.bookmark, restored.previous_bookmark)
            case ops.CreateToken(name, scope, days, replace):
                return await call(
                    NewToken, {}, {"name": name, "scope": scope, "days": days, "replace": replace}
                )
            case ops.ListTokens(after, limit):
                return await call(operation.result_type(), {"after": after, "limit": limit})
            case ops.RevokeToken(_, created_ms):
                return await call(type(None), {"created_ms": created_ms} if created_ms else {})
            case ops.GetAccess():
                return await self._call(ops.GetAccess(), Grant, {"database": operation.database})
        arguments = operation.arguments()
        is_get = operation.route.startswith("GET")
        query = {name: value for name, value in arguments.items() if value is not None} if is_get else {}
        body = None if is_get or not operation.argument_fields() else arguments
        if (kind := operation.result_type()) is type(None):
            await call(object, query, body)
            return None
        return await call(kind, query, body)

    async def _call(
        self,
        operation: ops.AdminOperation[Any],
        kind: type[ResultT],
        query: dict[str, Any],
        body: object = None,
    ) -> ResultT:
        method, _, path = operation.route.partition(" ")
        if operation.database_id:  # the path has the name, because a custom authorizer may know only names
            query = {**query, ops.EXPECTED_ID_PARAMETER: operation.database_id}
        base = f"/database/{quote(operation.database)}" if operation.database else operation.collection
        if isinstance(operation, ops.TokenOperation) and operation.pattern:
            base = f"/pattern/{quote(checked_token_pattern(operation.pattern))}"
        path = base + path.format_map(operation.arguments()) + (f"?{urlencode(query)}" if query else "")
        seconds = (
            self._config.max_query_seconds + _REGISTRY_SECONDS if operation.database_id else _REGISTRY_SECONDS
        )
        request = partial(self._gateway.rest, method, path, kind, seconds, body)
        return await (retry_read(request) if operation.effect is ops.Effect.READS else request())

    async def _create(self, operation: ops.CreateDatabase) -> DatabaseInfo:
        body = {name: value for name, value in operation.arguments().items() if value}
        body["name"] = checked_database_name(operation.name)
        body["primary_location_hint"] = body.pop("location_hint", None)
        return (await self._call(operation, _Summary, _DETAILS, body)).details

    async def _list(self, operation: ops.ListDatabases) -> DatabasePage:
        """D1's route selects only by a part of the name, so the client applies the other conditions."""
        pattern = operation.pattern or "*"
        query = {"name": re.split(r"[*?\[]", pattern)[0], "per_page": limits.HTTP_PAGE_MOST, **_DETAILS}
        matches: dict[str, DatabaseInfo] = {}
        for page in count(1):
            found = await self._call(operation, list[_Summary], {**query, "page": page})
            for one in (summary.details for summary in found):
                if name_matches_glob(one.name, pattern) and not (operation.awake and one.asleep):
                    matches[one.name] = one
            if len(found) < limits.HTTP_PAGE_MOST:
                break
        later = [one for name, one in sorted(matches.items()) if name > operation.after]
        return DatabasePage(tuple(later[operation.offset :][: operation.limit]), len(matches))

    async def _list_usage(self, operation: ops.ListUsage) -> list[Usage]:
        found = []
        for one in (await self.send(ops.ListDatabases(operation.pattern))).databases:
            with suppress(DatabaseNotFound):
                found.append(
                    await self.send(ops.GetUsage(operation.since, operation.until, database=one.name))
                )
        return found
