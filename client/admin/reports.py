"""Describes databases, from the registry's records and from the status of their actors."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from raylite.client.admin.primaries import fetch_actor_statuses
from raylite.client.admin.registry_calls import ask_registry, check_id, look_up, patience
from raylite.client.features.usage.report import fetch_usage
from raylite.client.moments import parse_period_us
from raylite.client.runtime import Runtime
from raylite.policies.placement.location import describe_entry
from raylite.protocol import operations as ops
from raylite.protocol.catalogue import DatabaseInfo, DatabasePage, describe_database
from raylite.protocol.features.usage import Usage, UsageQuery, UsageRows
from raylite.runtime.platform.retry import retry
from raylite.runtime.ports.listing import fetch_database_page
from raylite.runtime.ports.registry import GetLocation, ReadUsage

_USAGES_PER_REQUEST: Final = 50


async def get_status(runtime: Runtime, operation: ops.GetStatus) -> DatabaseInfo:
    """Describe a database, with the status of those of its actors that respond."""
    entry, where = await ask_registry(runtime, GetLocation(operation.database))
    check_id(operation, entry)
    placements = () if entry.is_hibernating else (entry.route.primary, *entry.route.replicas)
    for one in placements:
        runtime.actor_client.cache_process_of(one.actor, one.process)
    actors = await fetch_actor_statuses([one.actor for one in placements], runtime.actor_client.call)
    return describe_database(entry, where, actors)


async def list_databases(runtime: Runtime, operation: ops.ListDatabases) -> DatabasePage:
    """Describe the matching databases, which the registry lists in pages."""
    fetch = partial(
        fetch_database_page,
        runtime.actor_client.call,
        operation.pattern,
        after=operation.after,
        limit=operation.limit,
        offset=operation.offset,
        awake=operation.awake,
        seconds=operation.seconds,
    )
    page = await retry(fetch, patience(runtime))
    return DatabasePage(
        tuple(describe_entry(one, runtime.settings) for one in page.entries), page.total_matches
    )


async def _read_usage(
    runtime: Runtime, names_by_id: Mapping[str, str], since: str, until: str
) -> list[Usage]:
    async def read(queries: Sequence[UsageQuery]) -> list[UsageRows]:
        return await ask_registry(runtime, ReadUsage(tuple(queries)))

    return await fetch_usage(read, names_by_id, *parse_period_us(since or None, until or None))


async def get_usage(runtime: Runtime, operation: ops.GetUsage) -> Usage:
    """Return the usage of one database."""
    entry = await look_up(runtime, operation)
    return (await _read_usage(runtime, {entry.database_id: entry.name}, operation.since, operation.until))[0]


async def list_usage(runtime: Runtime, operation: ops.ListUsage) -> list[Usage]:
    """Return the usage of each matching database."""
    found: list[Usage] = []
    while True:
        listing = ops.ListDatabases(
            operation.pattern, found[-1].database if found else "", _USAGES_PER_REQUEST
        )
        names_by_id = {
            one.database_id: one.name for one in (await list_databases(runtime, listing)).databases
        }
        if not names_by_id:
            return found
        found += await _read_usage(runtime, names_by_id, operation.since, operation.until)
