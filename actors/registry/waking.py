"""Databases that are asleep: they are woken when they are asked for, or when they need new followers."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Mapping, Sequence
from itertools import islice
from typing import Final

from raylite.actors.core import messages as m
from raylite.actors.machine import boottime
from raylite.actors.registry.catalogue import Catalogue
from raylite.actors.registry.databases import Databases
from raylite.actors.registry.ports import Cluster
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.errors import Error, Unreachable
from raylite.policies.system import primary_name, replica_name

_WAIT_SECONDS: Final = limits.CALL_SECONDS / 2
"""Whoever waits for his turn hears of it before his own call ends."""
_PARTS: Final = 12
"""Of very many sleeping databases so many parts are looked at in the time in which few are looked at once."""


class Waking:
    """Wakes databases, a few at a time: processes that start take the processor from all others.

    A hundred that started at once on one machine would take from followers and registry what these need to keep their
    leases, and the hundred themselves would all be late. announce: tells routers who is awake; hold: keeps what goes on
    when a call has ended.
    """

    def __init__(
        self,
        catalogue: Catalogue,
        databases: Databases,
        cluster: Cluster,
        announce: Callable[[str], Awaitable[None]],
        hold: Callable[[Coroutine[object, object, None]], object],
    ) -> None:
        self._catalogue, self._databases, self._cluster = catalogue, databases, cluster
        self._announce, self._hold = announce, hold
        self._busy = 0
        self._turn = asyncio.Condition()

    async def wake(self, name: str) -> DatabaseEntry:
        """See `Registry.wake`."""
        entry = await self._catalogue.get(name)
        if not entry.asleep and entry.members is not None:
            return entry
        woken: asyncio.Future[DatabaseEntry] = asyncio.get_running_loop().create_future()
        self._hold(self._start(name, woken))
        return await woken

    async def width(self) -> int:
        """How many may be woken at once."""
        return limits.WOKEN_AT_ONCE * max(1, len(await self._cluster.nodes()))

    async def _start(self, name: str, woken: asyncio.Future[DatabaseEntry]) -> None:
        """Starts the primary, which ends the call that asked for it; the replicas once that is up, as another turn."""
        try:
            async with self._turned(primary_name(name), _WAIT_SECONDS):
                entry = await self._databases.wake(name)
                _answer(woken, entry)
                await self._announce(name)
                await self._until_up(limits.START_SECONDS / 2, primary_name(name))
        except Error as error:
            if not woken.done():  # whoever asked may have given up
                woken.set_exception(error)
        else:
            await self._start_replicas(entry)

    async def _start_replicas(self, entry: DatabaseEntry) -> None:
        try:
            async with self._turned(f"database {entry.name!r}", limits.START_SECONDS):
                await self._databases.finish_one(entry.name)
                replicas = (replica_name(entry.name, one) for one in entry.replicas)
                await self._until_up(limits.CALL_SECONDS, *replicas)
        except Unreachable as error:
            self._databases.unfinished[entry.name] = error.summary

    async def _until_up(self, seconds: float, *actors: str) -> None:
        waits = (self._cluster.wait_for(one, seconds) for one in actors)
        await asyncio.gather(*waits, return_exceptions=True)

    @contextlib.asynccontextmanager
    async def _turned(self, what: str, seconds: float) -> AsyncGenerator[None]:
        """While this lasts, few others are started; raises `Unreachable` if its turn does not come within `seconds`."""
        width = await self.width()
        async with self._turn:
            try:
                async with asyncio.timeout(seconds):
                    await self._turn.wait_for(lambda: self._busy < width)
            except TimeoutError:
                reason = (
                    f"timed out after {seconds:g} s waiting for other databases to wake from hibernation "
                    f"({self._busy} in progress)"
                )
                raise Unreachable(what, reason) from None
            self._busy += 1
        try:
            yield
        finally:
            self._busy -= 1
            async with self._turn:
                self._turn.notify_all()


def _answer(woken: asyncio.Future[DatabaseEntry], entry: DatabaseEntry) -> None:
    if not woken.done():
        woken.set_result(entry)


Ask = Callable[[str, m.Check], Awaitable[object]]
"""The answer of the follower of this name; raises an `Error`."""
Heal = Callable[[DatabaseEntry, str], Awaitable[object]]
"""Wakes this database, whose primary then has this follower join anew, or replaces it; raises an `Error`."""


async def lacking(ask: Ask, asleep: Sequence[DatabaseEntry]) -> Mapping[str, set[str] | None]:
    """For each follower that should hold some of these databases, by id those that it does not; None: it is silent."""
    expected: dict[str, list[tuple[str, str]]] = {}
    for entry in asleep:
        for one in entry.members.current if entry.members else ():
            expected.setdefault(one.follower, []).append((entry.database_id, one.incarnation))

    async def look(follower: str, holdings: list[tuple[str, str]]) -> set[str] | None:
        found, left = set[str](), iter(holdings)
        while part := tuple(islice(left, limits.CHECKED_DATABASES)):
            try:
                answer = await ask(follower, m.Check("", part))
            except Error:
                return None
            if not isinstance(answer, m.Lacking):
                return None
            found.update(answer.databases)
        return found

    answers = await asyncio.gather(*(look(*one) for one in expected.items()))
    return dict(zip(expected, answers, strict=True))


class Sleepers:
    """Looks after the followers of databases that are asleep, which have no primary to do so, and wakes those that need
    one.

    A follower that lost its disk, or a log to damage, is noticed by asking it; one that is gone is replaced when it has
    been silent for long. Without this three disks that are lost weeks apart would be three of five. asleep: the next
    databases that are, behind a name; present: followers on nodes that live; width: how many may be awake for this at
    once; behind: databases, by id, of which a follower has what others have trimmed.
    """

    def __init__(
        self,
        asleep: Callable[[str], Awaitable[Sequence[DatabaseEntry]]],
        present: Callable[[], Awaitable[set[str]]],
        ask: Ask,
        heal: Heal,
        width: Callable[[], Awaitable[int]],
        clock: Callable[[], float] = boottime,
    ) -> None:
        self._asleep, self._present, self._ask, self._heal, self._clock = asleep, present, ask, heal, clock
        self._width = width
        self._after = ""
        self._silent: dict[str, float] = {}
        self._tried: dict[str, float] = {}
        self.behind: set[str] = set()

    async def run(self) -> None:
        """Looks again and again, until it is cancelled; where there are very many, at some of them each time."""
        while True:
            await asyncio.sleep(limits.SLEEPERS_SECONDS / (_PARTS if self._after else 1))
            with contextlib.suppress(Error):
                while not await self.look():
                    pass

    async def look(self) -> bool:
        """Has those woken that have lost followers, a few at a time: first who has lost most, or was tried longest ago.

        Whether that is all: after a while others may be worse off, and it has to be looked again.
        """
        asleep = await self._asleep(self._after)
        found, now = await lacking(self._ask, asleep), self._clock()
        answering = {one for one, lost in found.items() if lost is not None}
        self._silent = dict.fromkeys(found, now) | self._silent
        self._silent = {one: since for one, since in self._silent.items() if one not in answering}
        gone = {one for one, since in self._silent.items() if now - since >= limits.FOLLOWER_GONE_SECONDS}
        present = await self._present() if gone else set[str]()
        room, until = asyncio.Semaphore(await self._width()), now + limits.SLEEPERS_SECONDS

        def lost(entry: DatabaseEntry) -> list[str]:
            members = [one.follower for one in entry.members.current] if entry.members else []
            away = [one for one in members if one in gone and present - gone - set(members)]
            return [*away, *(one for one in members if entry.database_id in (found.get(one) or ()))]

        async def heal(entry: DatabaseEntry, away: str) -> bool:
            async with room:
                if self._clock() >= until:
                    return False
                self.behind.discard(entry.database_id)
                self._tried[entry.database_id] = self._clock()
                with contextlib.suppress(Error):  # it is looked at again
                    await self._heal(entry, away)
                return True

        ill = [(entry, some) for entry in asleep if (some := lost(entry)) or entry.database_id in self.behind]
        self._tried = {one.database_id: self._tried.get(one.database_id, 0.0) for one, _ in ill}
        ill.sort(key=lambda one: (-len(one[1]), self._tried[one[0].database_id]))
        healed = all(
            await asyncio.gather(
                *(heal(entry, next((one for one in some if one in gone), "")) for entry, some in ill)
            )
        )
        if healed:
            self._after = asleep[-1].name if len(asleep) == limits.CATALOGUE_PART else ""
        return healed


async def is_idle(cluster: Cluster, entry: DatabaseEntry, seconds: float) -> bool:
    """Whether nobody has asked any copy for anything for so long; one that says nothing serves nobody."""
    actors = (primary_name(entry.name), *(replica_name(entry.name, one) for one in entry.replicas))
    found = await asyncio.gather(*(_idle_seconds(cluster, one) for one in actors))
    return min(found) >= seconds


async def _idle_seconds(cluster: Cluster, actor: str) -> float:
    try:
        return (await cluster.status(actor)).idle_seconds
    except Error:
        return float("inf")
