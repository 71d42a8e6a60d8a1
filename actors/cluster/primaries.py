"""Calls the primaries of many databases."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from typing import Any

from raylite.actors.host.uploads import MAX_CONCURRENT_PRIMARY_UPLOADS
from raylite.actors.primary.primary import Primary
from raylite.protocol import limits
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
    databases: Mapping[str, Mapping[str, str]],
    step: Callable[[Primary, str, str], Awaitable[None]],
    seconds: float,
) -> None:
    """Call `step` with the primary, the name and the id of each database. `step` must not raise.

    `databases` comes from `primaries_by_process`. `seconds` is the timeout of each call to a primary. Concurrency is
    limited per process, so that a host that hangs delays only the primaries that run in it.
    """

    async def work(process: str, queue: Iterator[tuple[str, str]]) -> None:
        located = partial(_call_in_last_known_process, call, process)
        for database_id, name in queue:
            await step(
                make_actor_proxy(Primary, located, primary_actor_name(name), seconds), name, database_id
            )

    workers: list[Awaitable[None]] = []
    for process, names in databases.items():
        queue = iter(names.items())
        workers += [work(process, queue) for _ in range(min(len(names), MAX_CONCURRENT_PRIMARY_UPLOADS))]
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
