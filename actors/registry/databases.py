"""The databases of a system: made and deleted in steps that can each be repeated, one change at a time."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence

import msgspec

from raylite.actors.machine import boottime
from raylite.actors.registry.catalogue import Catalogue
from raylite.actors.registry.followers import Enlistment
from raylite.actors.registry.ports import Cluster
from raylite.actors.registry.rebuilding import Rebuilding
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.errors import DatabaseNotFound, Error
from raylite.policies.quorum import Members
from raylite.policies.rebuilt import Rebuilt
from raylite.policies.replication import Replication
from raylite.policies.system import PrimaryConfig, primary_name, replica_name


class Databases:
    """Changes what there is, in the catalogue and in the cluster alike.

    unfinished: names of databases whose actors are still to be started, and why the last attempt failed ("" before);
    reached: of those that may have got replicas since routers were told. `_ending`: names of actors that are to end
    before any of that name is started: else a later database would be given them.
    Invariant: whoever starts or ends actors of a database holds `_one_change`, and knows that it is in the catalogue.
    """

    def __init__(
        self, catalogue: Catalogue, cluster: Cluster, enlistment: Enlistment, rebuilding: Rebuilding
    ) -> None:
        self.unfinished: dict[str, str] = {}
        self.reached = set[str]()
        self._ending = set[str]()
        self._catalogue, self._cluster, self._enlistment = catalogue, cluster, enlistment
        self._rebuilding = rebuilding
        self._one_change = asyncio.Lock()

    @property
    def problems(self) -> tuple[str, ...]:
        """Which databases could not be started, and why, in words."""
        return tuple(
            f"database {name!r} could not start: {why}" for name, why in self.unfinished.items() if why
        )

    async def review(self) -> None:
        """From here on all databases that are awake count as unfinished; actors that belong to none of them end.

        An earlier registry may have died between a deletion and their end, or have been cut off from Ray.
        """
        awake = await self._catalogue.awake()
        self.unfinished = {entry.name: "" for entry in awake}
        wanted = {actor for entry in awake for actor in _actors_of(entry)}
        await self._end(*set(await self._cluster.copies()) - wanted)

    async def finish(self) -> None:
        """Starts the actors of what is unfinished; one that fails is tried again later, and holds no other up."""
        room = asyncio.Semaphore(limits.FINISHED_AT_ONCE)

        async def finish(name: str) -> None:
            async with room:
                await self.finish_one(name)

        for actor in sorted(self._ending):
            async with self._one_change:
                with contextlib.suppress(Error):
                    await self._end(*self._ending.intersection((actor,)))
        await asyncio.gather(*map(finish, tuple(self.unfinished)))

    async def finish_one(self, name: str) -> None:
        """Does that for the database of this name."""
        try:
            await self._await_followers(await self._catalogue.get(name))
            async with self._one_change:
                await self._complete(await self._catalogue.get(name))
        except DatabaseNotFound:
            self.unfinished.pop(name, None)
        except Error as error:
            self.unfinished[name] = error.summary
        else:
            self.unfinished.pop(name, None)

    async def create(self, entry: DatabaseEntry, former: str = "") -> DatabaseEntry:
        """Takes the name and gets followers, but starts nothing: it is asleep. `DatabaseExists`, or `Unreachable`.

        former: see `Catalogue.insert`.
        """
        async with self._one_change:
            await self._catalogue.insert(entry, former)
        return await self._enlist(entry)

    async def complete(self, name: str) -> DatabaseEntry:
        """The database of this name with members and a log, and with actors unless it is asleep.

        Raises `DatabaseNotFound` or `Unreachable`.
        """
        entry = await self._catalogue.get(name)
        if entry.asleep and entry.rebuilt is None:
            return await self._enlist(entry)  # its followers may hang, and no other change waits for them
        async with self._one_change:
            return await self._complete(await self._catalogue.get(name))

    async def wake(self, name: str) -> DatabaseEntry:
        """The database of this name, with its primary; what is awake is left as it is. Raises as `complete`.

        Its replicas are for `finish_one`, best when the primary is up: processes that start hold each other up.
        """
        entry = await self._catalogue.get(name)
        if entry.asleep:
            await self._await_followers(entry)
        async with self._one_change:
            entry = await self._catalogue.get(name)
            if not entry.asleep and entry.members is not None:
                return entry
            try:
                await self._catalogue.wake(entry.database_id)
                entry = msgspec.structs.replace(entry, asleep=False)
                entry = entry if entry.members is not None else await self._enlist(entry)
                await self._end(*self._ending.intersection(_actors_of(entry)))
                await self._cluster.start_primary(self.config_of(entry))
            except Error as error:  # it may be awake by now: `finish` sees to that, and routers are told then
                self.unfinished[name] = error.summary
                self.reached.add(name)
                raise
            return entry

    async def fall_asleep(self, entry: DatabaseEntry, members: Members, since_us: int, until: float) -> bool:
        """Notes that this database is asleep, durably, and who holds it, then ends its actors; `DatabaseNotFound`.

        until: its primary starts anew then, on the clock of `boottime`; if that is over it stays awake: False.
        """
        async with self.unchanged(entry):
            if boottime() >= until:
                return False
            await self._catalogue.fall_asleep(entry.database_id, members, since_us)
            await self._end(*_actors_of(entry))
            return True

    async def end_if_asleep(self, entry: DatabaseEntry) -> None:
        """Ends actors that somebody saw of it, and that it should not have; raises `DatabaseNotFound`."""
        async with self.unchanged(entry):
            if (await self._catalogue.get(entry.name)).asleep:
                await self._end(*_actors_of(entry))

    async def replicate(self, name: str, replication: str, wanted: Sequence[str]) -> DatabaseEntry:
        """Notes durably where this database has replicas from here on, then ends and starts some.

        Raises `DatabaseNotFound`; what cannot be started now is unfinished.
        """
        async with self._one_change:
            entry = await self._catalogue.get(name)
            await self._catalogue.set_replication(entry.database_id, replication, wanted)
            await self._end(*(replica_name(name, one) for one in set(entry.replicas).difference(wanted)))
        if not entry.asleep:
            await self.finish_one(name)
        return await self._catalogue.get(name)

    async def reach(self, regions: Sequence[str]) -> None:
        """Notes replicas in these regions, which have nodes now, of databases that want them there.

        `finish` starts those of databases that are awake.
        """
        for seen in await self._catalogue.all():
            if set(_wanted(seen, regions)) <= {*seen.replicas}:
                continue
            async with self._one_change:
                entry = await self._catalogue.find(seen.database_id)
                if entry is None:
                    continue
                self.reached.add(entry.name)  # also if nobody can say whether it was noted
                if not entry.asleep:
                    self.unfinished.setdefault(entry.name, "")
                await self._catalogue.set_replication(
                    entry.database_id, entry.replication, _wanted(entry, regions)
                )

    async def delete(self, seen: DatabaseEntry, deleted_us: int, until: float = math.inf) -> bool:
        """Notes a database as deleted, durably, then ends its actors; raises `DatabaseNotFound`.

        seen: what it was a moment ago; if it slept, and does not any more, it stays: False. So it does from `until` on,
        when its primary acknowledges writes again.
        """
        async with self.unchanged(seen):
            entry = await self._catalogue.get(seen.name)
            if (seen.asleep and not entry.asleep) or boottime() >= until:
                return False
            try:
                await self._catalogue.delete(entry, deleted_us)
            except Error:  # it may be there still: `finish` starts its actors again
                self.unfinished[seen.name] = ""
                await self._end(*_actors_of(entry))
                raise
            await self._end(*_actors_of(entry))
            return True

    async def begin_again(
        self, entry: DatabaseEntry, rebuilt: Rebuilt, check: Callable[[DatabaseEntry], Awaitable[object]]
    ) -> None:
        """Has a database that no quorum holds go on from `rebuilt`, with new members; raises `DatabaseNotFound`.

        check: raises if a quorum holds it. It is asked when nobody gives it one: one that was just being made looked
        as if it were lost.
        """
        async with self.unchanged(entry):
            await check(await self._catalogue.get(entry.name))
            await self._catalogue.rebuild_one(entry.database_id, rebuilt)
            self.unfinished[entry.name] = ""
            await self._end(*_actors_of(entry))
        await self.finish_one(entry.name)

    @contextlib.asynccontextmanager
    async def unchanged(self, entry: DatabaseEntry) -> AsyncGenerator[DatabaseEntry]:
        """Keeps this database as it is now; raises `DatabaseNotFound` if its name has been given to another."""
        async with self._one_change:
            now = await self._catalogue.get(entry.name)
            if now.database_id != entry.database_id:
                raise DatabaseNotFound(entry.name)
            yield now

    async def _await_followers(self, entry: DatabaseEntry) -> None:
        """They may hang, and no other change waits for them; raises `Unreachable` if too few answer."""
        if entry.members is not None:
            await self._enlistment.found(entry)

    async def _complete(self, entry: DatabaseEntry) -> DatabaseEntry:
        """Takes a database from wherever it is to having members, a log and, if awake, actors."""
        entry = await self._enlist(entry)
        if not entry.asleep:
            await self._end(*self._ending.intersection(_actors_of(entry)))
            await self._cluster.start_primary(self.config_of(entry))
            for region in entry.replicas:
                await self._cluster.start_replica(entry, region)
        return entry

    async def _enlist(self, entry: DatabaseEntry) -> DatabaseEntry:
        """It has members and a log from here on; each step can be repeated."""
        if entry.members is None:
            await self._rebuilding.begin(entry)
            members = await self._enlistment.join(entry)
            entry = await self._catalogue.set_members(entry, members)
        await self._enlistment.found(entry)
        return entry

    async def _end(self, *actors: str) -> None:
        """Ends these; those that it cannot are tried again later."""
        self._ending.update(actors)
        for actor in sorted(actors):
            await self._cluster.kill(actor)
            self._ending.discard(actor)

    def config_of(self, entry: DatabaseEntry) -> PrimaryConfig:
        """What this database's primary is started with; it must have members."""
        assert entry.members is not None, "a database without members has no primary"
        directory = self._cluster.directory(entry.database_id, "primary")
        return PrimaryConfig(entry.database_id, entry.name, entry.members, entry.region, directory)


def _wanted(entry: DatabaseEntry, regions: Sequence[str]) -> tuple[str, ...]:
    """Where it is to have replicas: a region whose nodes are away keeps its own."""
    return Replication.parse(entry.replication).wanted({*regions, *entry.replicas})


def _actors_of(entry: DatabaseEntry) -> list[str]:
    """The names of its primary and its replicas."""
    return [primary_name(entry.name), *(replica_name(entry.name, one) for one in entry.replicas)]
