"""Decides whether the registry actor has failed. Its callers and its standby do that, since nothing supervises it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from raylite.actors.registry.supervision.liveness import ActorFailure, FailureDetector
from raylite.protocol.errors import Error
from raylite.protocol.quorum import Member, Members, has_quorum_without
from raylite.protocol.replication import messages as m
from raylite.protocol.restarts import RestartCause
from raylite.protocol.system import REGISTRY_ACTOR_NAME

FetchMemberLogStatus = Callable[[Member], Awaitable[object]]
"""Returns the state of a member's log, or raises an `Error`."""

FOLLOWER_PROBE_TIMEOUT_SECONDS: Final = 2.0
"""Time that a follower has to answer a probe. It does not depend on the length of a lease."""


async def detect_registry_failure(
    detector: FailureDetector,
    responds: Callable[[], Awaitable[object]],
    members: Members,
    inspect: FetchMemberLogStatus,
) -> ActorFailure | None:
    """Check whether an unresponsive registry actor must be replaced. Return its failure if so, or else None.

    It must be replaced if it hangs or its node is unreachable, and its leader lease has certainly expired.
    """
    failure = await detector.wait_for_failure_or_recovery(REGISTRY_ACTOR_NAME, responds)
    if failure is None or failure.cause is RestartCause.CRASH:  # its next caller starts it
        return None
    return (
        failure if await has_primary_lease_expired(members, inspect, FOLLOWER_PROBE_TIMEOUT_SECONDS) else None
    )


async def has_primary_lease_expired(members: Members, inspect: FetchMemberLogStatus, seconds: float) -> bool:
    """Return whether the primary's lease has certainly expired, because no quorum of followers grants it.

    An unresponsive follower is assumed to still grant the lease.
    """
    free: list[Member] = []

    async def ask(member: Member) -> None:
        with contextlib.suppress(Error):
            if _follower_grants_no_lease(await inspect(member)):
                free.append(member)
            if not has_quorum_without(members, free):
                for task in tasks:
                    task.cancel()

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds), asyncio.TaskGroup() as group:
            tasks = [group.create_task(ask(member)) for member in members.all_members]
    return not has_quorum_without(members, free)


def _follower_grants_no_lease(answer: object) -> bool:
    """Return whether a follower's reply shows that it grants the primary no leader lease.

    That is so if the lease has expired, or the follower has no log of the database.
    """
    return isinstance(answer, m.NoSuchLog) or (
        isinstance(answer, m.LogStatusReply) and answer.lease_seconds_left <= 0
    )
