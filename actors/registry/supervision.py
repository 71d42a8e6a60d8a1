"""Replaces dedicated actors whose failure Ray does not detect, because they hang or their node is cut off.

Safety does not depend on this module, because epochs fence a process that returns. Its job is to leave working actors
alone, and to keep two concurrent reports from killing each other's replacement.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from raylite.actors.core import messages as m
from raylite.actors.machine import boottime
from raylite.actors.registry import restarts
from raylite.actors.registry.ports import Cluster, Whereabouts
from raylite.actors.service import Service
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.config import DEFAULT_CONFIG, Config, extra_takeover_seconds
from raylite.policies.errors import Error
from raylite.policies.quorum import Member, Members, may_agree
from raylite.policies.restarts import Cause
from raylite.policies.status import BLOCKED
from raylite.policies.system import PrimaryConfig, primary_name, replica_name

ConfigOf = Callable[[DatabaseEntry], PrimaryConfig]
Inspect = Callable[[str, Member], Awaitable[object]]
"""Returns the state of a member's log, given the database's id."""
Answers = Callable[[str], Awaitable[bool]]
"""Returns whether a node responds."""
Unchanged = Callable[[DatabaseEntry], AbstractAsyncContextManager[DatabaseEntry]]
"""See `Databases.unchanged`."""
Clock = Callable[[], float]
Found = Callable[[DatabaseEntry], Awaitable[None]]
"""See `Enlistment.found`."""
Start = Callable[[str, bool], Awaitable[None]]

PROBE_SECONDS = 2.0
"""Time that a follower has to answer a probe. It does not depend on the length of a lease."""
REPLACE_LEASES = 3
"""Number of lease lengths for which an actor that was just replaced is left alone."""
_STABLE_STATES = ("open", "over")
"""States of a primary that is no longer starting."""


class Supervision:
    """Replaces an actor at most once in `REPLACE_LEASES` leases, however many reports arrive.

    If the actor's node does not respond, the replacement starts on any other node. Otherwise it starts on another node
    of the same region, if there is one. An actor that is starting on a responsive node is left alone, because many
    concurrent starts are slow and a restart would slow them further. A report can be stale, so the actors of a
    database that has since taken the same name are never touched.
    """

    def __init__(
        self,
        cluster: Cluster,
        config_of: ConfigOf,
        inspect: Inspect,
        node_answers: Answers,
        unchanged: Unchanged,
        found: Found,
        clock: Clock = boottime,
        config: Config = DEFAULT_CONFIG,
    ) -> None:
        self._replace_seconds = REPLACE_LEASES * config.lease_seconds
        # A takeover waits out the previous primary's lease. Allow time for a second attempt.
        self._start_seconds = limits.START_SECONDS + 2 * extra_takeover_seconds(config)
        self._cluster, self._config_of, self._clock = cluster, config_of, clock
        self._inspect, self._node_answers, self._unchanged = inspect, node_answers, unchanged
        self._found = found
        self._checked_at: dict[str, float] = {}
        self._starting: dict[str, tuple[float, float]] = {}

    async def primary_missed(self, entry: DatabaseEntry) -> bool:
        """Replace a database's primary unless it may still have a lease. Return whether it was replaced.

        Raises:
            DatabaseNotFound: The database has been deleted.
        """
        actor = primary_name(entry.name)
        if entry.members is None or not self._is_due(actor):
            return False
        with contextlib.suppress(Error):  # a follower without the log cannot vote
            await self._found(entry)
        if not await lease_is_over(
            entry.members, lambda member: self._inspect(entry.database_id, member), PROBE_SECONDS
        ):
            return False
        config = self._config_of(entry)
        return await self._replace(
            entry,
            actor,
            lambda avoid, strictly: self._cluster.start_primary(config, avoid, strictly=strictly),
        )

    async def replica_lost(self, entry: DatabaseEntry, region: str) -> bool:
        """Replace an unresponsive replica, and return whether it was replaced. Raises `DatabaseNotFound`."""
        actor = replica_name(entry.name, region)
        return await self._state(actor) is None and await self._replace(
            entry,
            actor,
            lambda avoid, strictly: self._cluster.start_replica(entry, region, avoid, strictly=strictly),
        )

    def _is_due(self, actor: str) -> bool:
        return self._clock() - self._checked_at.get(actor, -self._replace_seconds) >= self._replace_seconds

    async def _replace(self, entry: DatabaseEntry, actor: str, start: Start) -> bool:
        """Kill the actor and start another, unless it is starting. Concurrent calls replace it only once."""
        if not self._is_due(actor):
            return False
        now = self._clock()
        self._checked_at = {
            name: at for name, at in self._checked_at.items() if now - at < self._replace_seconds
        }
        self._checked_at[actor] = now
        location = await self._cluster.whereabouts(actor)
        node_answers = not location.node or await self._node_answers(location.node)
        if node_answers and await self._is_starting(actor, location):
            return False
        self._starting.pop(actor, None)
        async with self._unchanged(entry) as found:
            if found.asleep or found.host:  # it has hibernated or moved meanwhile
                return False
            await self._cluster.kill(actor)
            if not location.node:
                restarts.report(actor, Cause.CRASH, "the actor had no process")
            else:
                restarts.report(actor, Cause.HUNG if node_answers else Cause.NODE_LOST)
            await start(location.node, not node_answers)
        return True

    async def _is_starting(self, actor: str, location: Whereabouts) -> bool:
        """Return whether the actor is starting or opening, and has not exceeded the time limit for that.

        A blocked primary has no time limit. Its node may hold the only evidence of a missing write, and a primary on
        another node would open the database without that write.
        """
        if not location.starting:
            state = await self._state(actor)
            if state in (*_STABLE_STATES, BLOCKED, None):
                self._starting.pop(actor, None)
                return state == BLOCKED
        now = self._clock()
        since, seen = self._starting.get(actor, (now, now))
        if now - seen > self._start_seconds:  # that was an earlier start
            since = now
        self._starting[actor] = since, now
        return now - since < self._start_seconds

    async def _state(self, actor: str) -> str | None:
        """Return the state that the actor reports, or None if it does not respond."""
        try:
            return (await self._cluster.actor(Service, actor, seconds=limits.REGISTRY_SECONDS).status()).state
        except Error:
            return None


AskMember = Callable[[Member], Awaitable[object]]
"""Returns the state of a member's log, or raises an `Error`."""


class Suspect(Protocol):
    """One process of an actor. It never refers to a later process with the same name."""

    async def answers(self) -> bool:
        """Return whether the process responds within a few seconds, in any state."""
        ...

    async def is_running(self) -> bool:
        """Return whether Ray considers the process running. Ray itself restarts one that it knows to be dead."""
        ...

    async def replace(self) -> None:
        """Kill the process and start another with its name, unless another caller has just done so."""
        ...


async def replace_if_hung(suspect: Suspect, members: Members, inspect: AskMember, seconds: float) -> bool:
    """Replace a primary that is running, unresponsive and certainly without a lease. Return whether it was."""
    if await suspect.answers() or not await suspect.is_running():
        return False
    if not await lease_is_over(members, inspect, seconds):  # checked last, to let the lease expire
        return False
    await suspect.replace()
    return True


async def lease_is_over(members: Members, inspect: AskMember, seconds: float) -> bool:
    """Return whether it is certain that no quorum grants a lease. An unresponsive follower may grant one."""
    everyone = members.everyone
    answers = await asyncio.gather(*(_response(inspect(member), seconds) for member in everyone))
    free = [
        member
        for member, answer in zip(everyone, answers, strict=True)
        if answer is not None and _grants_no_lease(answer)
    ]
    return not may_agree(members, free)


async def _response(request: Awaitable[object], seconds: float) -> object | None:
    try:
        return await asyncio.wait_for(request, seconds)
    except (Error, TimeoutError):
        return None


def _grants_no_lease(answer: object) -> bool:
    """Return whether the follower's lease has expired, or the follower lacks the database."""
    return isinstance(answer, m.Unknown) or (isinstance(answer, m.Holding) and answer.lease_seconds <= 0)
