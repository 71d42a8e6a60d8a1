"""Calls the primaries of many databases."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import Any

from raylite.actors.host.uploads import MAX_CONCURRENT_PRIMARY_UPLOADS
from raylite.actors.primary.primary import Primary
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Unreachable
from raylite.protocol.system import primary_actor_name
from raylite.runtime.ports.rpc import (
    ActorMethodCaller,
    is_actor_not_running_error,
    make_actor_proxy,
    route_calls_through_process,
)


async def for_each_primary(
    call: ActorMethodCaller,
    entries: Iterable[DatabaseEntry],
    step: Callable[[Primary, DatabaseEntry], Awaitable[None]],
    seconds: float,
) -> None:
    """Run the async function `step` for the primary of each database in `entries`. `step` must not raise.

    `seconds` is the timeout of each call to a primary. Concurrency is limited per actor process, so that a host actor
    that hangs delays only the primaries that run in it.
    """
    by_process: dict[str, list[DatabaseEntry]] = {}
    for entry in entries:
        by_process.setdefault(entry.primary_process, []).append(entry)

    async def work(queue: Iterator[DatabaseEntry]) -> None:
        for entry in queue:
            located = partial(_call_in_last_known_process, call, entry.primary_process)
            await step(make_actor_proxy(Primary, located, primary_actor_name(entry.name), seconds), entry)

    workers: list[Awaitable[None]] = []
    for group in by_process.values():
        queue = iter(group)
        workers += [work(queue) for _ in range(min(len(group), MAX_CONCURRENT_PRIMARY_UPLOADS))]
    await asyncio.gather(*workers)


async def _call_in_last_known_process(
    call: ActorMethodCaller,
    process: str,
    actor: str,
    method: str,
    /,
    *arguments: object,
    seconds: float = limits.ACTOR_CALL_TIMEOUT_SECONDS,
) -> Any:
    """Call a method of the primary `actor` in the process in which it was last known to run.

    If the primary no longer runs there, look up its location and call it again.
    """
    try:
        return await route_calls_through_process(call, process)(actor, method, *arguments, seconds=seconds)
    except Unreachable as error:
        if not is_actor_not_running_error(error):
            raise
    return await call(actor, method, *arguments, seconds=seconds)
