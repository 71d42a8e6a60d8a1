"""Decides when an idle primary can hibernate."""

from __future__ import annotations

import asyncio
import contextlib

from raylite.actors.core.leader import Leader
from raylite.actors.idle_timer import IdleTimer
from raylite.actors.primary.archiving import Archiving
from raylite.actors.registry_client import Registrar
from raylite.policies import limits
from raylite.policies.errors import Error, Unreachable


async def ask_for_rest(idleness: IdleTimer, registrar: Registrar, database_id: str, seconds: float) -> None:
    """Ask the registry to hibernate the database each time it has been idle for `seconds`. Never returns.

    The first check is delayed, so that the client that woke the database has time to connect.
    """
    await asyncio.sleep(limits.WOKEN_SECONDS)
    while True:
        await asyncio.sleep(max(seconds - idleness.seconds, min(seconds, limits.SETTLED_SECONDS) / 4))
        if idleness.seconds >= seconds:
            with contextlib.suppress(Error):  # it says so again
                await registrar.rest(database_id)


async def is_settled(leader: Leader, archiving: Archiving | None) -> bool:
    """Whether all that a primary has confirmed is in cold storage, if there is any, and it has nothing else."""
    if leader.heals or leader.conflicts or leader.confirmation.unconfirmed:
        return False
    place = leader.confirmed
    if archiving is not None:
        try:
            async with asyncio.timeout(limits.SETTLE_SECONDS):
                await archiving.flush(place)
        except (TimeoutError, Unreachable):
            return False
    return not leader.confirmation.unconfirmed and leader.confirmed == place
