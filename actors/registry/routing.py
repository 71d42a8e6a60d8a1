"""The routing actor: keeps the table of who serves which database and how they are, and tells routers of changes.

The registry gives it newer tables by a `Publication`; how the copies are it asks them itself, on behalf of all routers.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from raylite.actors.machine import boottime, token_hex
from raylite.actors.registry.ports import Statuses
from raylite.policies import limits
from raylite.policies.catalogue import RouteEntry, RoutingTable
from raylite.policies.errors import Error
from raylite.policies.freshness import Health, Trail
from raylite.policies.limits import WATCH_SECONDS
from raylite.policies.status import ActorStatus

_ALL: Final = "*"
_NONE: Final = "-"
"""No databases' names: for who waits for any change, and for who uses no database yet, but a routing policy."""


class Routing:
    """Who serves which database, and how they are. The registry says so, routers wait for it; it is on no query's path.

    Versions of the registry order what the registry says; routers see versions of this process's own, which rise with
    every change. No clock orders the tables of two processes: that of the later one may be behind.

    `_changed_at`: the version in which a database's part last changed, by name; `_all_at`: the same of all of them;
    `_waiting`: who waits for a change, by the name of each database that he uses.
    """

    def __init__(self, statuses: Statuses) -> None:
        self._said, self._policy = RoutingTable(0, {}), b""
        self._source, self._version, self._all_at = token_hex(8), 0, 0
        self._changed_at: dict[str, int] = {}
        self._waiting: defaultdict[str, set[asyncio.Future[None]]] = defaultdict(set)
        self._health = HealthWatch(statuses, self._change)
        self._statuses = statuses
        loop = asyncio.get_running_loop()
        self._recalled, self._watch = loop.create_task(self._recall()), loop.create_task(self._health.run())
        for task in (self._recalled, self._watch):
            task.add_done_callback(lambda task: _crash(task, statuses))

    def __repr__(self) -> str:
        return "routing"

    async def publish(self, table: RoutingTable) -> None:
        """Takes what the registry says, if it made this later; a policy set by a driver stays, and health."""
        before, self._said = self._said, self._said.followed_by(table)
        if self._said is before:
            return
        self._health.follow(self._said.routes)
        names = {*table.routes, *table.gone} if table.since else before.routes.keys() | table.routes.keys()
        if not before.version:
            self._change_all()
        elif changed := [one for one in names if before.routes.get(one) != self._said.routes.get(one)]:
            self._change(changed)

    async def published(self) -> int:
        """The version of what the registry said last, 0 before any."""
        return self._said.version

    async def set_policy(self, policy: bytes) -> None:
        """Hands a pickled routing policy (b"": the default) to every router; it outlives this process."""
        await asyncio.shield(self._recalled)
        await self._statuses.keep_policy(policy)
        self._use_policy(policy)

    async def _recall(self) -> None:
        policy = await self._statuses.kept_policy()
        if policy:
            self._use_policy(policy)

    def _use_policy(self, policy: bytes) -> None:
        self._policy = policy
        self._change_all()

    async def pid(self) -> int:
        """The id of its process."""
        return os.getpid()

    async def watch(
        self, version: int, source: str = "", names: Collection[str] | None = None
    ) -> RoutingTable:
        """What is known of these databases, all unless given, once that is newer than this version, or after a while.

        source: the process that gave that version.
        """
        await asyncio.shield(self._recalled)
        known = version if source == self._source else 0
        if not self._is_newer(known, names):
            await self._wait((_ALL,) if names is None else (_NONE, *names))
        return self._told(names)

    async def stop(self) -> None:
        """Ends what runs in the background."""
        self._watch.cancel()
        self._recalled.cancel()
        await asyncio.gather(self._watch, self._recalled, return_exceptions=True)

    async def _wait(self, names: Collection[str]) -> None:
        changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        for one in names:
            self._waiting[one].add(changed)
        try:
            await asyncio.wait([changed], timeout=WATCH_SECONDS)
        finally:
            for one in names:
                self._waiting[one].discard(changed)
                if not self._waiting[one]:
                    del self._waiting[one]

    def _is_newer(self, known: int, names: Collection[str] | None) -> bool:
        if names is None:
            return self._version > known
        return self._all_at > known or any(self._changed_at.get(one, 0) > known for one in names)

    def _told(self, names: Collection[str] | None) -> RoutingTable:
        said, health = self._said.routes, self._health.health
        routes = dict(said) if names is None else {one: said[one] for one in names if one in said}
        actors = [one.actor for route in routes.values() for one in (route.primary, *route.replicas)]
        known = {one: health[one] for one in actors if one in health}
        return RoutingTable(self._version, routes, self._policy, known, self._source)

    def _change(self, names: Collection[str]) -> None:
        """What is known of these databases has changed."""
        if len(self._changed_at) > limits.CATALOGUE_PART + 2 * len(self._said.routes):
            self._change_all()  # most of them are gone
        self._version += 1
        self._changed_at.update(dict.fromkeys(names, self._version))
        self._tell([self._waiting.get(one, ()) for one in (_ALL, *names)])

    def _change_all(self) -> None:
        """Everybody is to hear what is known now."""
        self._version += 1
        self._all_at = self._version
        self._changed_at.clear()
        self._tell(self._waiting.values())

    def _tell(self, waiting: Iterable[Collection[asyncio.Future[None]]]) -> None:
        for one in {one for some in waiting for one in some if not one.done()}:
            one.set_result(None)


def _crash(task: asyncio.Task[None], statuses: Statuses) -> None:
    error = None if task.cancelled() else task.exception()
    if error is not None:
        statuses.crash(error)


Clock = Callable[[], float]
Tell = Callable[[Collection[str]], None]
"""Called with the name of a database whenever what is known of its copies has changed."""


class HealthWatch:
    """Asks every copy how it is, a few databases at a time, the primary of each before its replicas.

    In that order a replica that is not behind shows at least what its primary had. A replica that stays silent is
    reported as lost, every few times; primaries are missed by others, who hear from them all the time.
    """

    def __init__(self, statuses: Statuses, tell: Tell, clock: Clock = boottime) -> None:
        self._statuses, self._tell, self._clock = statuses, tell, clock
        self._routes: Mapping[str, RouteEntry] = {}
        self._trails: dict[str, Trail] = {}
        self._silences: Counter[str] = Counter()
        self.health: dict[str, Health] = {}

    def follow(self, routes: Mapping[str, RouteEntry]) -> None:
        """These databases from here on, and no others."""
        self._routes = routes

    def _forget_others(self) -> None:
        routes = self._routes.values()
        actors = {one.actor for route in routes for one in (route.primary, *route.replicas)}
        self.health = {actor: health for actor, health in self.health.items() if actor in actors}
        self._silences = Counter({actor: n for actor, n in self._silences.items() if actor in actors})
        self._trails = {one.database_id: self._trails.get(one.database_id, Trail()) for one in routes}

    async def run(self) -> None:
        """Goes on until it is cancelled."""
        while True:
            await asyncio.gather(self.round(), asyncio.sleep(limits.HEALTH_SECONDS))

    async def round(self) -> None:
        """Asks everybody once."""
        self._forget_others()
        room = asyncio.Semaphore(limits.HEALTH_ASKED_AT_ONCE)
        async with asyncio.TaskGroup() as group:
            for route in tuple(self._routes.values()):
                await room.acquire()
                group.create_task(self._look_at(route)).add_done_callback(lambda _: room.release())
                await asyncio.sleep(limits.HEALTH_PAUSE_SECONDS * (1 + len(route.replicas)))

    async def _look_at(self, route: RouteEntry) -> None:
        trail = self._trails.get(route.database_id, Trail())
        primary = await self._ask(route.primary.actor)
        if primary is not None and primary.bookmark:
            trail.saw(primary.bookmark, self._clock())
        asked = [self._ask(one.actor) for one in route.replicas]
        replicas = await asyncio.gather(*asked)
        now = self._clock()
        found = {route.primary.actor: Health(primary is not None, 0.0)}
        for one, status in zip(route.replicas, replicas, strict=True):
            found[one.actor] = (
                Health(False) if status is None else Health(True, trail.lag_ms(status.bookmark, now))
            )
            await self._count(one.actor, status)
        if route.name in self._routes and any(self.health.get(one) != how for one, how in found.items()):
            self.health.update(found)
            self._tell((route.name,))

    async def _ask(self, actor: str) -> ActorStatus | None:
        try:
            return await self._statuses.status(actor)
        except Error:
            return None

    async def _count(self, replica: str, status: ActorStatus | None) -> None:
        self._silences[replica] = 0 if status is not None else self._silences[replica] + 1
        if self._silences[replica] >= limits.HEALTH_SILENCES:
            self._silences[replica] = 0
            await self._statuses.report_lost(replica)
