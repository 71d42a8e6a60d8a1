"""One event loop's part in a running system: its connections, and the routing table as it changes."""

from __future__ import annotations

import asyncio
import contextlib
import warnings
from collections.abc import Sequence
from typing import Any, cast

import cloudpickle
import msgspec

from raylite.actors.cluster import nodes
from raylite.actors.cluster.handles import RaySurroundings, changing
from raylite.actors.machine import boottime
from raylite.actors.replica.near import NearCopy
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry, RouteEntry, RoutingTable
from raylite.policies.errors import DatabaseExists, DatabaseNotFound, Error, NotPrimary, Unreachable
from raylite.policies.names import database_name
from raylite.policies.routing import Nearest, RoutingPolicy
from raylite.policies.status import ActorStatus, Restored, TimeSpan, Verified
from raylite.policies.system import REGISTRY, ROUTING, Settings, primary_name, replica_name
from raylite.router.client.caller import Caller
from raylite.router.client.database import AsyncDatabase, DatabaseInfo
from raylite.router.query.errand import Router


class Runtime:
    """What databases of one event loop share. streams: whether queries use connections or only Ray's calls.

    around: how actors are called and found; follows: whether the routing actor told of changes when it was last asked;
    `_names`: the databases that were used.
    """

    def __init__(
        self, settings: Settings, *, streams: bool = True, around: RaySurroundings | None = None
    ) -> None:
        self.settings, self.streams, self.around = settings, streams, around or RaySurroundings()
        self.policy: RoutingPolicy = Nearest(settings.regions)
        self.table = RoutingTable(0, {})
        self._by_id: dict[str, RouteEntry] = {}
        self._names: set[str] = set()
        self.follows = False
        self._pickled = b""
        self._callers: dict[str, Caller] = {}
        self._watch = asyncio.get_running_loop().create_task(self._follow_table())

    async def open(self, entry: DatabaseEntry, region: str) -> AsyncDatabase:
        """The database of this entry as seen from a region."""
        caller = self.caller(region)
        router = Router(entry.name, region, caller, caller)
        return AsyncDatabase(router, entry.database_id, _Desk(self, entry.name, entry.database_id))

    def caller(self, region: str) -> Caller:
        """Connections from a region."""
        if region not in self._callers:
            self._callers[region] = Caller(self, region)
        return self._callers[region]

    async def entry(self, name: str) -> RouteEntry:
        """Who serves this database; the registry wakes one that neither this nor the routing actor knows of.

        Nor is it known whether one still has actors that was last heard of before the routing actor went. Raises
        `DatabaseNotFound`, and `Unreachable` if the registry cannot be asked.
        """
        if name not in self._names:
            self._names.add(name)
            self._follow()  # who is asked already does not know of this one
        route = self.table.routes.get(name)
        if route is None:
            with contextlib.suppress(Unreachable):  # the registry knows as much
                await self.refresh(0, limits.ROUTING_SECONDS)
            route = self.table.routes.get(name) or await self._wake(name, limits.CALL_SECONDS)
        elif not self.follows:
            with contextlib.suppress(Error):  # then it is asked where it was
                route = await self._wake(name, limits.ROUTING_SECONDS)
        return route

    async def _wake(self, name: str, seconds: float) -> RouteEntry:
        woken: DatabaseEntry = await self.around.call(REGISTRY, "wake", name, seconds=seconds)
        if woken.route != self.table.routes.get(name):
            self._take(msgspec.structs.replace(self.table, routes=self.table.routes | {name: woken.route}))
        return woken.route

    def known(self, name: str) -> RouteEntry | None:
        """Who serves the database of this id, or name, as far as this was told; None if it was not."""
        return self._by_id.get(name) or self.table.routes.get(name)

    async def refresh(
        self, version: int, seconds: float = limits.WATCH_SECONDS + limits.CALL_SECONDS
    ) -> None:
        """Takes the routing table once it is newer than `version`; raises `Unreachable` after so many seconds."""
        names = frozenset(self._names) if len(self._names) <= limits.WATCHED_DATABASES else None
        table: RoutingTable = await self.around.call(
            ROUTING, "watch", version, self.table.source, names, seconds=seconds
        )
        self.follows = True
        if table.source == self.table.source and table.version < self.table.version:
            return
        if names is not None and len(names) < len(self._names):  # what was asked for meanwhile is not in it
            others = {name: route for name, route in self.table.routes.items() if name not in names}
            health = self.table.health | table.health
            table = msgspec.structs.replace(table, routes=table.routes | others, health=health)
        if table.policy != self._pickled:
            self._pickled = table.policy
            self.policy = _unpickled(table.policy) or Nearest(self.settings.regions)
        self._take(table)

    def _follow(self) -> None:
        if len(self._names) <= limits.WATCHED_DATABASES + 1:  # else all are followed
            self._watch.cancel()
            self._watch = asyncio.get_running_loop().create_task(self._follow_table())

    def _take(self, table: RoutingTable) -> None:
        self.table = table
        NearCopy.close_dead()
        self._by_id = {route.database_id: route for route in table.routes.values()}

    async def close(self) -> None:
        """Ends everything."""
        self._watch.cancel()
        await asyncio.gather(self._watch, return_exceptions=True)
        for caller in self._callers.values():
            await caller.close()

    async def _follow_table(self) -> None:
        while True:
            try:
                await self.refresh(self.table.version)
                if len(self._names) > limits.WATCHED_DATABASES:  # a large table that changes often
                    await asyncio.sleep(limits.ROUTING_SECONDS)
            except Error:
                self.follows = False
                await asyncio.sleep(limits.RETRY_SECONDS)


class _Desk:
    """See `Desk`: what the actors of one database say."""

    def __init__(self, runtime: Runtime, name: str, database_id: str) -> None:
        self._runtime, self._name, self._database_id = runtime, name, database_id

    async def describe(self) -> DatabaseInfo:
        known: DatabaseEntry = await self._runtime.around.call(REGISTRY, "lookup", self._name)
        actors = (primary_name(known.name), *(replica_name(known.name, one) for one in known.replicas))
        statuses = () if known.asleep else await statuses_of(actors, self._runtime.around)
        return DatabaseInfo(
            known.name, known.database_id, known.region, known.replicas, statuses, known.fork, known.asleep
        )

    async def moment(self, time_us: int) -> str:
        found: str = await self._ask_primary("moment", time_us)
        return found

    async def restore(self, bookmark: str) -> Restored:
        seconds = limits.LONGEST_QUERY_SECONDS
        await self._ask_primary("prepare", bookmark, seconds=seconds)  # until then nothing can have changed
        actor = (await self._runtime.entry(self._name)).primary.actor
        with changing(self._name):
            found: Restored = await self._runtime.around.call(
                actor, "restore", self._database_id, bookmark, seconds=seconds
            )
        return found

    async def fork(self, name: str, bookmark: str) -> AsyncDatabase:
        """The name is taken by the registry at the end; until that what was made is nobody's, and goes later."""
        database_name(name)
        with contextlib.suppress(DatabaseNotFound):
            await self._runtime.around.call(REGISTRY, "lookup", name)
            raise DatabaseExists(name)
        fork_id, fork = await self._ask_primary("fork", bookmark)
        where = (await self._runtime.entry(self._name)).primary.region
        with changing(name):
            entry: DatabaseEntry = await self._runtime.around.call(
                REGISTRY, "create", name, where, where, "auto", fork_id, fork, seconds=limits.START_SECONDS
            )
        return await self._runtime.open(entry, where)

    async def verify(self) -> Verified:
        found: Verified = await self._ask_primary("verify", seconds=limits.LONGEST_QUERY_SECONDS)
        return found

    async def span(self) -> TimeSpan:
        found: TimeSpan = await self._ask_primary("span")
        return found

    async def _ask_primary(
        self,
        method: str,
        *arguments: object,
        seconds: float = limits.COLD_FLUSH_SECONDS + limits.CALL_SECONDS,
    ) -> Any:
        """What it answers; one that is starting again is asked again: it may be asked the same twice."""
        until = boottime() + limits.START_SECONDS
        while True:
            actor = (await self._runtime.entry(self._name)).primary.actor
            try:
                return await self._runtime.around.call(
                    actor, method, self._database_id, *arguments, seconds=seconds
                )
            except (Unreachable, NotPrimary) as error:
                is_away = isinstance(error, NotPrimary) or error.what == actor
                if not is_away or boottime() >= until:
                    raise
            await asyncio.sleep(limits.RETRY_SECONDS)


async def statuses_of(actors: Sequence[str], around: RaySurroundings) -> tuple[ActorStatus, ...]:
    """How these actors are; those that do not answer are missing."""
    asked = [around.call(actor, "status", seconds=limits.STATUS_SECONDS) for actor in actors]
    found = await asyncio.gather(*asked, return_exceptions=True)
    return tuple(one for one in found if isinstance(one, ActorStatus))


def own_region(settings: Settings) -> str:
    """Where this process is: its node's label, or the first of the virtual regions."""
    label = nodes.own_region_label() if nodes.is_connected() else ""
    return label or next(iter(settings.virtual), "local")


def _unpickled(policy: bytes) -> RoutingPolicy | None:
    """A policy that a driver of this very cluster has pickled: it may run code here as any Ray task may.

    None for b"", and with a warning if this process lacks what the policy is made of.
    """
    if not policy:
        return None
    try:
        return cast(RoutingPolicy, cloudpickle.loads(policy))
    except Exception as error:  # noqa: BLE001 - whatever its own code raises
        reason = (
            f"The custom routing policy cannot be loaded in this process: {error!r}. Queries use the nearest replica "
            "instead. Install the modules that the policy needs on this machine."
        )
        warnings.warn(reason, RuntimeWarning, stacklevel=2)
        return None
