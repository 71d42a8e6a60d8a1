"""Starts actors anew that are missed where Ray does not notice: they hang, or their machine is cut off.

Safety never rests on this: epochs fence a process that comes back. It is about not ending what works, and about two
callers that miss an actor at once and must not end each other's new process.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from raylite.actors.core import messages as m
from raylite.actors.machine import boottime
from raylite.actors.registry.ports import Cluster, Whereabouts
from raylite.actors.service import Service
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.config import DEFAULT_CONFIG, Config, extra_takeover_seconds
from raylite.policies.errors import Error
from raylite.policies.quorum import Member, Members, may_agree
from raylite.policies.status import BLOCKED
from raylite.policies.system import PrimaryConfig, primary_name, replica_name

ConfigOf = Callable[[DatabaseEntry], PrimaryConfig]
Inspect = Callable[[str, Member], Awaitable[object]]
"""Asks a follower what it holds of a database, by its id."""
Answers = Callable[[str], Awaitable[bool]]
"""Whether anything on this node answers."""
Unchanged = Callable[[DatabaseEntry], AbstractAsyncContextManager[DatabaseEntry]]
"""While it is entered this database is not deleted, nor its name given away; raises `DatabaseNotFound` if it was."""
Clock = Callable[[], float]
Found = Callable[[DatabaseEntry], Awaitable[None]]
"""Tells a database's followers who the first members are; raises an `Error`."""
Start = Callable[[str, bool], Awaitable[None]]

PROBE_SECONDS = 2.0
"""Time that a follower has to answer a probe. It does not depend on the length of a lease."""
REPLACE_LEASES = 3
"""Number of lease lengths for which an actor that was just replaced is left alone."""
SETTLED = ("open", "over")
"""States of a primary that is on its way to nothing else."""


class Supervision:
    """Replaces actors, each once in a while at most, however many miss it.

    If nothing on its node answers, the new one starts on any other; else on another node of its region if there is
    one. Whatever is being started on a node that answers is left alone: many that start at once take their time, and
    ending them would make it longer. What they know of a database may be old by the time that they act: a name that
    was given to another database meanwhile is never touched.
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
        self._looked_at: dict[str, float] = {}
        self._starting: dict[str, tuple[float, float]] = {}

    async def primary_missed(self, entry: DatabaseEntry) -> bool:
        """Replaces this database's primary unless a quorum may still give it a lease; returns whether it did.

        Safety does not rest on it: epochs fence whoever comes back. Raises `DatabaseNotFound` if it is deleted by now.
        """
        actor = primary_name(entry.name)
        if entry.members is None or not self._is_due(actor):
            return False
        with contextlib.suppress(Error):  # a follower that missed it can promise a primary nothing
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
        """Replaces a replica that nobody has heard of for long; returns whether it did. Raises as `primary_missed`."""
        actor = replica_name(entry.name, region)
        return await self._state(actor) is None and await self._replace(
            entry,
            actor,
            lambda avoid, strictly: self._cluster.start_replica(entry, region, avoid, strictly=strictly),
        )

    def _is_due(self, actor: str) -> bool:
        return self._clock() - self._looked_at.get(actor, -self._replace_seconds) >= self._replace_seconds

    async def _replace(self, entry: DatabaseEntry, actor: str, start: Start) -> bool:
        """Ends the actor and starts another, unless it is starting. Two that miss it at once have that done once."""
        if not self._is_due(actor):
            return False
        now = self._clock()
        self._looked_at = {
            name: at for name, at in self._looked_at.items() if now - at < self._replace_seconds
        }
        self._looked_at[actor] = now
        there = await self._cluster.whereabouts(actor)
        node_answers = not there.node or await self._node_answers(there.node)
        if node_answers and await self._is_on_its_way(actor, there):
            return False
        self._starting.pop(actor, None)
        async with self._unchanged(entry) as found:
            if found.asleep or found.host:  # it has hibernated or moved meanwhile
                return False
            await self._cluster.kill(actor)
            await start(there.node, not node_answers)
        return True

    async def _is_on_its_way(self, actor: str, there: Whereabouts) -> bool:
        """Whether it is being started, or has yet to open, and that for less than a start may take.

        A blocked primary has no time limit. Its node may hold the only evidence of a missing write, and a primary on
        another node would open the database without that write.
        """
        if not there.starting:
            state = await self._state(actor)
            if state in (*SETTLED, BLOCKED, None):
                self._starting.pop(actor, None)
                return state == BLOCKED
        now = self._clock()
        since, seen = self._starting.get(actor, (now, now))
        if now - seen > self._start_seconds:  # that was an earlier start
            since = now
        self._starting[actor] = since, now
        return now - since < self._start_seconds

    async def _state(self, actor: str) -> str | None:
        """What it says of itself, None if it says nothing."""
        try:
            return (await self._cluster.actor(Service, actor, seconds=limits.REGISTRY_SECONDS).status()).state
        except Error:
            return None


AskMember = Callable[[Member], Awaitable[object]]
"""Asks a follower what it holds of the database: its answer, or an `Error`."""


class Suspect(Protocol):
    """One process of an actor, as it was found by its name: never whoever has that name later."""

    async def answers(self) -> bool:
        """Whether it says anything at all, in whatever state it is, within a few seconds."""
        ...

    async def is_running(self) -> bool:
        """Whether Ray takes it for running; what Ray knows to be dead or starting, Ray brings up."""
        ...

    async def replace(self) -> None:
        """End it for good and start another of its name, unless somebody else just did."""
        ...


async def replace_if_hung(suspect: Suspect, members: Members, inspect: AskMember, seconds: float) -> bool:
    """Replaces a primary that is silent, is not being restarted, and surely has no lease; returns whether it did."""
    if await suspect.answers() or not await suspect.is_running():
        return False
    if not await lease_is_over(members, inspect, seconds):  # asked last: meanwhile it has run out
        return False
    await suspect.replace()
    return True


async def lease_is_over(members: Members, inspect: AskMember, seconds: float) -> bool:
    """Whether it is certain that no quorum gives anybody a lease. A follower that does not answer in time might."""
    everyone = members.everyone
    answers = await asyncio.gather(*(_answer(inspect(member), seconds) for member in everyone))
    free = [
        member
        for member, answer in zip(everyone, answers, strict=True)
        if answer is not None and _is_free(answer)
    ]
    return not may_agree(members, free)


async def _answer(asked: Awaitable[object], seconds: float) -> object | None:
    try:
        return await asyncio.wait_for(asked, seconds)
    except (Error, TimeoutError):
        return None


def _is_free(answer: object) -> bool:
    """A follower that does not hold the database gives no lease either."""
    return isinstance(answer, m.Unknown) or (isinstance(answer, m.Holding) and answer.lease_seconds <= 0)
