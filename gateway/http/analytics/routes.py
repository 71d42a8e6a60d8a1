"""The GraphQL endpoint. It restricts each request to the databases that its token may read."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from itertools import count
from typing import Any, Final

import msgspec
from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from raylite.gateway.http.access import Rules
from raylite.gateway.http.budget import ticket_of
from raylite.gateway.http.endpoints import EndpointRegistry
from raylite.gateway.http.envelope import replace_unicode_surrogates
from raylite.gateway.http.guard import EndpointGuard
from raylite.gateway.http.models import GraphqlAnswer, GraphqlBody
from raylite.gateway.http.ports import Authorizer, DatabaseManager
from raylite.gateway.http.tokens import token_of
from raylite.protocol import limits
from raylite.protocol import operations as ops
from raylite.protocol.errors import DatabaseNotFound, Overloaded, ParameterError
from raylite.protocol.errors.name_rules import is_database_id
from raylite.protocol.features.usage import Comparison, Junction, UsageQuery, UsageRows

_MAX_NAMED_DATABASES: Final = 100


class GraphqlRoutes:
    """Runs GraphQL requests on threads, because building a large response would block the gateway's queries."""

    def __init__(self, management: DatabaseManager, guard: EndpointGuard, authorizer: Authorizer) -> None:
        self._management = management
        self._guard = guard
        self._authorizer = authorizer

    def register(self, endpoints: EndpointRegistry) -> None:
        endpoints.add(
            "POST",
            "/graphql",
            self.graphql,
            Rules.ANALYTICS,
            GraphqlAnswer,
            max_body_bytes=limits.MAX_GRAPHQL_BODY_BYTES,
        )

    async def graphql(self, request: Request, body: GraphqlBody) -> Response:
        """Query usage with Cloudflare's GraphQL Analytics API.

        The datasets are `d1AnalyticsAdaptiveGroups`, `d1QueriesAdaptiveGroups` and `d1StorageAdaptiveGroups`. Requires
        the `read` scope. A token for one database or a pattern sees only its databases.
        """
        loop = asyncio.get_running_loop()
        reads = count(1)
        deadline = loop.time() + limits.USAGE_READ_SECONDS

        def read(query: UsageQuery) -> UsageRows:
            if next(reads) > limits.GRAPHQL_DATASETS:
                raise ParameterError(f"a request can select at most {limits.GRAPHQL_DATASETS} datasets")
            reading = asyncio.run_coroutine_threadsafe(self._read_permitted(request, query), loop)
            return reading.result(deadline - loop.time())

        def run() -> tuple[dict[str, Any] | None, list[str]]:
            from raylite.gateway.http.analytics.execution import execute  # noqa: PLC0415 - it imports graphql-core

            return execute(body, read)

        try:
            async with asyncio.timeout_at(deadline):
                data, messages = await ticket_of(request.scope).client.run_on_thread(run)
        except TimeoutError:
            what = f"the analytics request did not finish within {limits.USAGE_READ_SECONDS:g} s"
            raise Overloaded(what, 0, "Try again with a shorter period.") from None
        errors = [{"message": replace_unicode_surrogates(one)} for one in messages]
        return Response(
            msgspec.json.encode({"data": data, "errors": errors or None}), media_type="application/json"
        )

    async def _read_permitted(self, request: Request, query: UsageQuery) -> UsageRows:
        """Read the databases that the filter names, or else all that the token covers."""
        named = {
            name
            for one in query.where.required("database_id")
            if one.operator in ("eq", "in")
            for name in (one.value if one.operator == "in" else [one.value])
        }
        if len(named) > _MAX_NAMED_DATABASES:
            raise ParameterError(f"a filter can name at most {_MAX_NAMED_DATABASES} databases")
        ids = {name: await self._permitted_id(request, name) for name in named}
        found = [*ids.values()] or await self._covered_ids(request)
        selected = None if "" in found else tuple(found)
        (rows,) = await self._management.read_usage(
            [replace(query, database_ids=selected, where=_with_ids(query.where, ids))]
        )
        return rows

    async def _covered_ids(self, request: Request) -> list[str]:
        """Return the ids of the token's databases, with "" for all."""
        token = token_of(request, self._authorizer)
        if token and token.is_for_pattern:
            page = await self._management.admin.send(ops.ListDatabases(token.pattern))
            return [one.database_id for one in page.databases]
        return [await self._permitted_id(request, token.database_id if token else "")]

    async def _permitted_id(self, request: Request, name: str) -> str:
        """Return the id of a database that the client may read, or "" for all. A deleted database keeps its usage."""
        admitted = (await self._guard.admit(request, ops.DESCRIBE, name)).database or name
        try:
            return admitted and (await self._management.lookup(admitted)).database_id
        except DatabaseNotFound:
            if is_database_id(admitted):
                return admitted
            raise


def _with_ids(where: Junction, ids: Mapping[str, str]) -> Junction:
    """Return a filter with current ids in place of names and former ids."""

    def resolve(part: Comparison | Junction) -> Comparison | Junction:
        if isinstance(part, Junction):
            return _with_ids(part, ids)
        if part.dimension != "database_id":
            return part
        if isinstance(part.value, list):
            return replace(part, value=[ids.get(one, one) for one in part.value])
        return replace(part, value=ids.get(part.value, part.value))

    return replace(where, parts=tuple(map(resolve, where.parts)))
