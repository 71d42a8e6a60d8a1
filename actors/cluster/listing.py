"""Reads the catalogue in pages, and calls the primaries of many databases."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final

from raylite.actors.cluster.locations import through_host
from raylite.actors.host.uploads import FLUSHES_AT_ONCE
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.registry import Registry
from raylite.actors.service.rpc import Call, is_not_running, remote
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry, DatabasePage
from raylite.policies.errors import Unreachable
from raylite.policies.system import REGISTRY, primary_name

PAGE_ENTRIES: Final = 500
"""Databases that one call fetches, so that a long list does not stall the registry."""


async def list_databases(
    call: Call, pattern: str = "", *, awake: bool = False, seconds: float = limits.CALL_SECONDS
) -> list[DatabaseEntry]:
    """Return all databases that match. See `fetch_page`."""
    return [*(await fetch_page(call, pattern, awake=awake, seconds=seconds)).entries]


async def fetch_page(
    call: Call,
    pattern: str = "",
    *,
    after: str = "",
    limit: int | None = None,
    offset: int = 0,
    awake: bool = False,
    seconds: float = limits.CALL_SECONDS,
) -> DatabasePage:
    """As `Registry.page`, with as many calls as the limit needs. Each call may take `seconds`.

    The result is not a snapshot: a database that is created or deleted meanwhile may or may not be in it.
    """
    registry = remote(Registry, call, REGISTRY, seconds)
    entries: list[DatabaseEntry] = []
    while True:
        count = PAGE_ENTRIES if limit is None else min(PAGE_ENTRIES, limit - len(entries))
        page = await registry.page(pattern, after, count, offset, awake)
        entries += page.entries
        if len(page.entries) < count or len(entries) == limit:
            return DatabasePage(tuple(entries), page.total)
        after, offset = entries[-1].name, 0


async def for_each_primary(
    call: Call,
    entries: Iterable[DatabaseEntry],
    step: Callable[[Primary, DatabaseEntry], Awaitable[None]],
    seconds: float,
) -> None:
    """Run `step`, which must not raise, for the primary of each database. Each call of a primary may take `seconds`.

    Concurrency is limited for each process, so that a host that hangs delays only its own guests.
    """
    by_process: dict[str, list[DatabaseEntry]] = {}
    for entry in entries:
        primary = entry.route.primary
        by_process.setdefault(primary.host or primary.actor, []).append(entry)

    async def work(queue: Iterator[DatabaseEntry]) -> None:
        for entry in queue:
            located = partial(_call_at, call, entry.route.primary.host)
            await step(remote(Primary, located, primary_name(entry.name), seconds), entry)

    workers: list[Awaitable[None]] = []
    for group in by_process.values():
        queue = iter(group)
        workers += [work(queue) for _ in range(min(len(group), FLUSHES_AT_ONCE))]
    await asyncio.gather(*workers)


async def _call_at(
    call: Call,
    host: str,
    actor: str,
    method: str,
    /,
    *arguments: object,
    seconds: float = limits.CALL_SECONDS,
) -> Any:
    """Call an actor in the host that the catalogue named, and look for it only if it has moved since."""
    try:
        return await through_host(call, host)(actor, method, *arguments, seconds=seconds)
    except Unreachable as error:
        if not (host and is_not_running(error)):
            raise
    return await call(actor, method, *arguments, seconds=seconds)
