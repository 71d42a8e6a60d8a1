"""Lists and cancels the queries that primaries and replicas are running."""

from __future__ import annotations

import asyncio
from operator import attrgetter

from raylite.client.runtime import Runtime
from raylite.protocol import limits
from raylite.protocol.errors import QueryNotFound
from raylite.protocol.hosting import PROCESS_NAME_PREFIXES
from raylite.protocol.operations import CancelQuery, ListQueries
from raylite.protocol.patterns import name_matches_glob
from raylite.protocol.status import QueryInFlight, RunningQueries
from raylite.protocol.system import database_of_actor
from raylite.runtime.ports.actors import QueryServerMethods
from raylite.runtime.ports.registry import GetOverview, RegistryClient
from raylite.runtime.ports.rpc import ActorMethodCaller, make_actor_proxy


async def fetch_running_queries(call: ActorMethodCaller, pattern: str = "") -> list[QueryInFlight]:
    """Return the running queries of the matching databases, longest-running first. Each is listed once."""
    asked = [
        make_actor_proxy(
            QueryServerMethods, call, one, limits.ACTOR_STATUS_TIMEOUT_SECONDS
        ).list_running_queries()
        for one in (await RegistryClient(call).perform(GetOverview())).actors
        if one.startswith(PROCESS_NAME_PREFIXES)
    ]
    answers = await asyncio.gather(*asked, return_exceptions=True)
    found = [one for answer in answers if not isinstance(answer, BaseException) for one in answer]
    # A forwarded query is listed twice. Keep the entry of the actor that runs it, which is the younger one.
    runs = {one.query_id or id(one): one for one in sorted(found, key=attrgetter("seconds"), reverse=True)}
    return [one for one in runs.values() if name_matches_glob(database_of_actor(one.actor), pattern or "*")]


async def list_queries(runtime: Runtime, operation: ListQueries) -> RunningQueries:
    """Return the running queries of the matching databases."""
    return RunningQueries(await fetch_running_queries(runtime.actor_client.call, operation.pattern))


async def cancel_query(runtime: Runtime, operation: CancelQuery) -> QueryInFlight:
    """Cancel a query and return its description. Raise `QueryNotFound` unless a matching database is running it."""
    call, number = runtime.actor_client.call, operation.query_id
    for one in await fetch_running_queries(call, operation.pattern):
        if one.query_id == number:
            await make_actor_proxy(QueryServerMethods, call, one.actor).cancel_query(number)
            return one
    raise QueryNotFound(f"{number:x}")
