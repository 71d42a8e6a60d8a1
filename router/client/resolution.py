"""Ask a primary to continue with its own history, after it reported data loss or a clone."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from raylite.actors.machine import boottime
from raylite.policies import limits
from raylite.policies.errors import NotPrimary, Unavailable, Unreachable
from raylite.policies.status import Overview
from raylite.policies.system import REGISTRY, REGISTRY_DATABASE, primary_name


async def resolve(call: Callable[..., Awaitable[Any]], name: str, *, take_cold_storage: bool) -> list[str]:
    """Resolve the conflicts of one database, and return what was done. After an error it is safe to call again.

    Args:
        call: Calls a method of a named actor, like `handles.call`.
        name: The database, or `_registry` for the catalogue.
        take_cold_storage: Also continue an archive that ends in another history.
    """
    actor = REGISTRY if name == REGISTRY_DATABASE else primary_name(name)
    if actor != REGISTRY:
        await call(REGISTRY, "wake", name)
    followers: tuple[str, ...] = ()
    with suppress(Unavailable):  # the catalogue itself may be the database that cannot open
        overview: Overview = await call(REGISTRY, "overview")
        followers = tuple(one for one in overview.actors if one.startswith("follower:"))

    async def ask(method: str, argument: object) -> list[str]:
        deadline = boottime() + limits.START_SECONDS
        while True:
            try:
                done: list[str] = await call(actor, method, argument, seconds=limits.RECOVERY_SECONDS)
            except (NotPrimary, Unreachable):  # the primary may be restarting
                if boottime() >= deadline:
                    raise
                await asyncio.sleep(limits.RETRY_SECONDS)
            else:
                return done

    return [*await ask("resolve_followers", followers), *await ask("resolve_cold_storage", take_cold_storage)]
