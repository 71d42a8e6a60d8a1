"""Lists and cancels the queries that primaries and replicas are running."""

from __future__ import annotations

import asyncio
from operator import attrgetter

from raylite.protocol import limits
from raylite.protocol.errors import QueryNotFound
from raylite.protocol.hosting import HOST_ACTOR_NAME_PREFIX, is_primary_or_replica
from raylite.protocol.patterns import name_matches_glob
from raylite.protocol.status import QueryInFlight
from raylite.protocol.system import REGISTRY_ACTOR_NAME, database_of_actor
from raylite.runtime.ports.actors import QueryServerMethods, RegistryMethods
from raylite.runtime.ports.rpc import ActorMethodCaller, make_actor_proxy


async def fetch_running_queries(call: ActorMethodCaller, pattern: str = "") -> list[QueryInFlight]:
    """Return the running queries of the matching databases, longest-running first. Each is listed once."""
    registry = make_actor_proxy(
        RegistryMethods, call, REGISTRY_ACTOR_NAME, limits.ACTOR_START_TIMEOUT_SECONDS
    )
    asked = [
        make_actor_proxy(
            QueryServerMethods, call, one, limits.ACTOR_STATUS_TIMEOUT_SECONDS
        ).list_running_queries()
        for one in (await registry.overview()).actors
        if is_primary_or_replica(one) or one.startswith(HOST_ACTOR_NAME_PREFIX)
    ]
    answers = await asyncio.gather(*asked, return_exceptions=True)
    found = [one for answer in answers if not isinstance(answer, BaseException) for one in answer]
    # A forwarded query is listed twice. Keep the entry of the actor that runs it, which is the younger one.
    runs = {one.query_id or id(one): one for one in sorted(found, key=attrgetter("seconds"), reverse=True)}
    return [one for one in runs.values() if name_matches_glob(database_of_actor(one.actor), pattern or "*")]


async def cancel_query(call: ActorMethodCaller, number: int, pattern: str = "") -> QueryInFlight:
    """Cancel a query and return its description. Raise `QueryNotFound` unless a matching database is running it."""
    for one in await fetch_running_queries(call, pattern):
        if one.query_id == number:
            await make_actor_proxy(QueryServerMethods, call, one.actor).cancel_query(number)
            return one
    raise QueryNotFound(f"{number:x}")
