"""The registry: which databases there are, who serves them, and that somebody does.

Its catalogue is itself a database of this system, so it is as durable as they are. It is on no query's path.
See docs/internals/architecture.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Sequence
from fnmatch import fnmatchcase

import msgspec

from raylite.actors.machine import boottime, token_hex, wall_us
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue import Catalogue
from raylite.actors.registry.databases import Databases
from raylite.actors.registry.followers import Enlistment, FollowerCalls, Surveyor
from raylite.actors.registry.overview import overview_of
from raylite.actors.registry.ports import Cluster
from raylite.actors.registry.publication import Publication
from raylite.actors.registry.rebuilding import Rebuilding
from raylite.actors.registry.removal import ColdRemoval, Removal
from raylite.actors.registry.supervision import Supervision
from raylite.actors.registry.tokens import TokenBook, TokenMethods
from raylite.actors.registry.waking import Sleepers, Waking, is_idle
from raylite.actors.registry_client import Registrar
from raylite.actors.service import Surroundings
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry, DatabasePage, Fork
from raylite.policies.config import Config, extra_takeover_seconds
from raylite.policies.errors import (
    DatabaseExists,
    DatabaseNotFound,
    Error,
    NoQuorum,
    NotAllowed,
    StorageFull,
    Unavailable,
    Unreachable,
    UnsupportedVersion,
)
from raylite.policies.names import database_name
from raylite.policies.placement import crowded, primary_region
from raylite.policies.quorum import Member, Members
from raylite.policies.rebuilt import Rebuilt, RebuiltDatabase, Recovery
from raylite.policies.replication import Replication
from raylite.policies.status import ActorStatus, Overview
from raylite.policies.system import (
    REGISTRY,
    REGISTRY_DATABASE,
    PrimaryConfig,
    Settings,
    Site,
    primary_name,
)

OPEN_SECONDS = 30.0
"""Time that a caller waits for the catalogue to open, with the default lease."""


def _catalogue_settings(settings: Settings) -> Settings:
    """Return the settings of the catalogue's database, which the limits on users' queries must not restrict.

    The lease must match the followers'. The heap limit is per process, which `raylite.local` shares among all actors.
    """
    given = settings.config
    config = Config(lease_seconds=given.lease_seconds, sqlite_heap_bytes=given.sqlite_heap_bytes)
    return msgspec.structs.replace(settings, config=config)


class Registry(TokenMethods, Primary):
    """The primary of the catalogue's database, and the rules over it. Its own methods travel as Ray calls."""

    def __init__(
        self,
        config: PrimaryConfig,
        settings: Settings,
        around: Surroundings,
        cluster: Cluster,
        sites: Sequence[Site],
        rebuilt: Rebuilt | None = None,
    ) -> None:
        """rebuilt: see `SystemRecord`."""
        super().__init__(config, _catalogue_settings(settings), around)
        self._open_seconds = OPEN_SECONDS + extra_takeover_seconds(settings.config)
        self._cluster, self._is_first = cluster, rebuilt is None
        self._surveyor = Surveyor(cluster, sites, settings.virtual)
        self._catalogue = Catalogue(config.database_id, self._query)
        self._known: Sequence[DatabaseEntry] = ()
        self.token_book = TokenBook(self._catalogue.run, self.ready)
        self._followers = followers = FollowerCalls(
            self.ask_once, self.dial, self._surveyor, config.database_id
        )
        self._enlistment = Enlistment(followers, self._surveyor, settings.regions)
        self._rebuilding = Rebuilding(self._catalogue, settings, config.database_id, rebuilt, followers.ask)
        self._databases = Databases(self._catalogue, cluster, self._enlistment, self._rebuilding)
        self._removal = Removal(self._catalogue, followers.ask, cold=bool(settings.cold))
        self._cold_removal = ColdRemoval(
            self._catalogue, self._removal, settings, self._time_us, is_foreign=self._has_foreign_archive
        )
        self._supervision = Supervision(
            cluster,
            self._databases.config_of,
            followers.inspect,
            followers.node_answers,
            self._databases.unchanged,
            self._enlistment.found,
            config=settings.config,
        )
        self._waking = Waking(self._catalogue, self._databases, cluster, self._announce, self.hold)
        self._sleepers = Sleepers(
            self._catalogue.asleep, self._present, self._followers.ask, self._heal, self._waking.width
        )
        self._publication = Publication(self._catalogue, cluster, self.ready)
        self._ready = asyncio.Event()
        self._decided = asyncio.Event()
        self._unopened: StorageFull | UnsupportedVersion | None = None
        self._due, self._deleted = asyncio.Event(), asyncio.Event()
        self._regions = set[str]()
        self._undeleting, self._recovering = asyncio.Lock(), asyncio.Lock()
        self.hold(self._look_around())

    def _actor_name(self) -> str:
        return REGISTRY

    async def status(self) -> ActorStatus:
        """How its database is, and what it could not do for others."""
        found = await super().status()
        failure = self._unopened
        unopened = f"cannot open the catalogue: {failure.summary}. {failure.advice}" if failure else ""
        own = (unopened, self._rebuilding.problem, self._cold_removal.problem)
        others = (*filter(None, own), *self._surveyor.problems, *self._databases.problems)
        return msgspec.structs.replace(found, problems=(*found.problems, *others))

    async def stop(self) -> None:
        """See `Primary.stop`."""
        self._followers.close()
        await super().stop()

    # The reign

    async def on_open(self) -> None:
        """Brings the catalogue's schema up; then what was begun is finished, and whoever does not live is started."""
        while not self._ready.is_set():
            try:
                await self._catalogue.prepare()
                await self._rebuilding.run()
                await self._databases.review()
                self._unopened = None
                self._ready.set()
                self._decided.set()
            except NoQuorum:  # of the followers that it was opened with some have just gone
                await asyncio.sleep(limits.RETRY_SECONDS)
            except (StorageFull, UnsupportedVersion) as error:  # a restart would not help: tell callers why
                self._unopened = error
                self._decided.set()
                await asyncio.sleep(limits.FULL_RETRY_SECONDS)
        self._due.set()
        self.hold(self._remove())
        self.hold(self._cold_removal.run())
        self.hold(self._sleepers.run())

    async def ready(self) -> int:
        """Returns the reign's epoch once the registry can be asked; raises `Unreachable` after a while.

        Without a quorum it waits for one as routers do for other databases: killed followers are soon back.
        """
        try:
            async with asyncio.timeout(self._open_seconds):
                await self._decided.wait()
        except TimeoutError:
            found = self._rebuilding.problem or "; ".join((await self.status()).problems)
            doing = found or (
                "the registry is still starting" if self.relay else "another process has locked its directory"
            )
            raise Unreachable(
                "the registry", f"the catalogue of databases is not open yet ({doing})"
            ) from None
        if self._unopened is not None:
            raise self._unopened.with_traceback(None)
        until = boottime() + limits.CONFIRM_SECONDS
        while boottime() < until:
            if self._has_quorum():
                break
            await asyncio.sleep(limits.RETRY_SECONDS)
        return self.relay.core.epoch if self.relay else 0

    async def _has_foreign_archive(self) -> bool:
        return self.archiving is not None and await self.archiving.foreign_entry() is not None

    def _has_quorum(self) -> bool:
        leader = self.relay.core.leader if self.relay else None
        return leader is None or leader.voters.has_quorum(boottime())

    async def _look_around(self) -> None:
        """Sees to the followers, also while this waits for a quorum of its own; once it is open, to all others."""
        finishing: asyncio.Task[None] | None = None
        while True:
            self._due.clear()
            await self._surveyor.look()
            if self._ready.is_set():
                await self._publication.see_to_routing()
                if finishing is None or finishing.done():  # databases without a quorum take long
                    finishing = self.hold(self._finish())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(limits.LOOK_SECONDS):
                    await self._due.wait()

    async def _finish(self) -> None:
        """Starts whoever is to live and does not, then also in regions that had no node at the last look."""
        await self._databases.finish()
        with contextlib.suppress(Error):  # else with the next look
            regions = {*await self._surveyor.regions()}
            if not regions <= self._regions:
                await self._databases.reach(tuple(regions))
                await self._databases.finish()
            self._regions = regions
        while self._databases.reached:
            await self._announce(self._databases.reached.pop())

    async def _remove(self) -> None:
        """Has followers let go of deleted databases; there may be many, and a follower that hangs."""
        while True:
            self._deleted.clear()
            with contextlib.suppress(Error):
                await self._removal.run(await self._present(), self._time_us())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(limits.LOOK_SECONDS):
                    await self._deleted.wait()

    # The catalogue

    async def create(
        self,
        name: str,
        location_hint: str,
        near: str,
        replication: str,
        database_id: str = "",
        fork: Fork | None = None,
        former: str = "",
        placement: str = "auto",
    ) -> DatabaseEntry:
        """A new database, which the first query wakes; raises `DatabaseExists`, `InvalidName`, or `Unreachable`.

        location_hint, near: a region or ""; the first that there is wins. replication: see `DatabaseEntry`.
        database_id, fork: of a fork, for which cold storage has what it begins with; its primary is started. If it
        fails half-way the name is taken, and the next `lookup` or `wake` completes it. former: id of the deleted one
        that this brings back.
        """
        database_name(name)
        await self.ready()
        regions = await self._surveyor.regions()
        region = primary_region(location_hint or None, near, regions, self.settings.regions) or regions[0]
        wanted = Replication.parse(replication).wanted(regions)
        database_id = database_id or token_hex(16)
        entry = DatabaseEntry(database_id, name, None, region, wanted, replication, wall_us(), fork)
        entry = await self._databases.create(entry, former)
        return entry if fork is None else await self.wake(name)

    async def lookup(self, name: str) -> DatabaseEntry:
        """The database of this id, or name; raises `DatabaseNotFound`."""
        await self.ready()
        entry = await self._catalogue.find(name) or await self._catalogue.successor(name)
        entry = entry or await self._catalogue.get(name)
        return entry if entry.members is not None else await self._databases.complete(entry.name)

    async def replicate(self, name: str, replication: str) -> DatabaseEntry:
        """Sets where this database has replicas, see `DatabaseEntry`; raises `DatabaseNotFound`, `InvalidName`."""
        await self.ready()
        wanted = Replication.parse(replication).wanted(await self._surveyor.regions())
        entry = await self._databases.replicate(name, replication, wanted)
        await self._announce(name)
        return entry

    async def wake(self, name: str) -> DatabaseEntry:
        """The database of this name, whose primary is started if it is asleep, and which routers are told of then.

        Returns before that is up. Raises `DatabaseNotFound`, `Unreachable`: it may have been started, or has to wait.
        """
        await self.ready()
        return await self._waking.wake(name)

    async def rest(self, database_id: str) -> bool:
        """See `Registrar.rest`."""
        await self.ready()
        entry = await self._catalogue.find(database_id)
        seconds = self.settings.hibernate_seconds
        is_short = (
            seconds < 2 * limits.COLD_TRIM_SECONDS
        )  # or no reign would last until followers are trimmed
        return entry is not None and await self._lay_to_rest(entry, seconds, trims=is_short)

    async def _lay_to_rest(self, entry: DatabaseEntry, seconds: float, *, trims: bool) -> bool:
        """Whether nobody has asked for anything for so long, and this database's actors were ended."""
        if not await is_idle(self._cluster, entry, seconds):
            return False
        members = await self._cluster.settle(entry, seconds, trims)
        until = boottime() + limits.SETTLED_SECONDS / 2  # then it starts anew, before long
        if members is None or not await self._databases.fall_asleep(entry, members, self._time_us(), until):
            return False
        await self._announce(entry.name)
        return True

    async def databases(self) -> list[DatabaseEntry]:
        """All databases, by name."""
        await self.ready()
        return await self._catalogue.all()

    async def page(
        self, pattern: str, after: str, limit: int, offset: int = 0, awake: bool = False
    ) -> DatabasePage:
        """Return up to `limit` databases whose names match a GLOB pattern and sort after `after`.

        An empty pattern matches every name. `offset` skips matches, and `awake` leaves out hibernating databases.
        """
        found = [
            one
            for one in await self.databases()
            if fnmatchcase(one.name, pattern or "*") and not (awake and one.asleep)
        ]
        return DatabasePage(
            tuple([one for one in found if one.name > after][offset : offset + limit]), len(found)
        )

    async def locate(self, actor: str) -> str:
        """Return the host of a primary or replica, or "" if it is not a guest."""
        return ""

    async def set_placement(self, name: str, placement: str) -> DatabaseEntry:
        """Set a database's `PlacementMode`. An awake database moves in the background."""
        return await self.lookup(name)

    async def open_replica(self, name: str, region: str) -> None:
        """Start a replica that waits for the first session read in its region. Do nothing for any other."""

    async def recovered(self) -> Recovery:
        """Which databases were rebuilt from cold storage alone, and up to where."""
        await self.ready()
        return await self._rebuilding.report()

    async def recover(self, name: str, gone: Sequence[str] = ()) -> RebuiltDatabase:
        """Rebuilds a database that has lost its quorum from cold storage, and from the longest log that is left.

        gone: followers that are lost for good, by name. Returns up to where; raises `DatabaseNotFound`, `NotAllowed`
        while a quorum holds it or may do so, and what cold storage raises: then nothing has changed.
        """
        await self.ready()
        async with self._recovering:  # one would drop what the other has rescued
            entry = await self._catalogue.get(name)
            present = await self._present()
            rebuilt = await self._rebuilding.decide(entry, present, gone)
            await self._databases.begin_again(
                entry, rebuilt, lambda now: self._rebuilding.look(now, present, gone)
            )
        return RebuiltDatabase(name, entry.database_id, rebuilt)

    async def delete(self, name: str, database_id: str = "") -> None:
        """Removes a database for good: its name is free, its actors end, soon its files go.

        Raises `DatabaseNotFound`, if an id is given also for another database of this name. All that was acknowledged
        is in cold storage then, if that answers soon: see `undelete`.
        """
        await self.ready()
        is_deleted = False
        try:
            while not is_deleted:
                entry = await self._catalogue.get(name)
                if database_id not in ("", entry.database_id):
                    raise DatabaseNotFound(name)
                database_id = entry.database_id  # its name may be another one's before long
                until = math.inf
                if self.settings.cold and not entry.asleep:
                    until = await self._have_uploaded(entry)
                is_deleted = await self._databases.delete(entry, self._time_us(), until)
        except DatabaseNotFound:
            raise
        except Error:
            self._due.set()
            await self._see_to_deleted(name)
            raise
        await self._see_to_deleted(name)

    async def _have_uploaded(self, entry: DatabaseEntry) -> float:
        """Has this database's primary put into cold storage all that it acknowledged; one that begins has a while.

        Returns until when it acknowledges nothing more, on the clock of `boottime`; infinite if it did not say so.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limits.LAST_UPLOAD_SECONDS):
                while True:
                    until = boottime() + limits.SETTLED_SECONDS / 2
                    try:
                        if await self._cluster.settle(entry, 0.0, trims=False):
                            return until
                    except DatabaseNotFound:  # it was deleted by somebody else, and another one has its name
                        break
                    except Error:
                        pass
                    await asyncio.sleep(limits.RETRY_SECONDS)
        return math.inf

    async def undelete(self, name: str, new_name: str = "") -> DatabaseEntry:
        """A deleted database again, by its id or name, with all that cold storage has of it; one that lives as it is.

        It has a new id, and is found by its former one, too. Raises `DatabaseNotFound`, `DatabaseExists` if another one
        has its name by now, and what `ColdRemoval.fork` and `create` raise.
        """
        await self.ready()
        async with self._undeleting:
            former = await self._catalogue.last_deleted(name)
            if former is None:
                entry = await self.lookup(name)
                if new_name not in ("", entry.name):
                    raise NotAllowed(
                        f"using undelete to rename database {entry.name!r}",
                        "That database has not been deleted. To copy it under a new name, use `raylite fork`.",
                    )
                return entry
            name = database_name(new_name or former.name)
            if await self._catalogue.named(name):
                raise DatabaseExists(name)
            made, former_id = token_hex(16), former.deleted.database_id
            fork = await self._cold_removal.fork(former, made)
            return await self.create(name, former.region, "", former.replication, made, fork, former_id)

    async def _see_to_deleted(self, name: str) -> None:
        await self._announce(name)
        self._removal.due = True
        self._deleted.set()

    # Routing

    async def publish(self) -> None:
        """Hands the routing table to the routing actor, which has none after a restart of its own."""
        await self._publication.publish()

    async def _announce(self, name: str) -> None:
        """Tells routers what has become of this database; a routing actor that does not answer now hears it later."""
        try:
            await self._publication.publish(name)
        except Error:
            self._due.set()

    # Whoever is missed

    async def report_missing(self, name: str) -> bool:
        """Somebody misses this database's primary: returns whether it was replaced now. One that is asleep has none."""
        entry = await self.lookup(name)
        if entry.asleep:
            await self._databases.end_if_asleep(entry)
            return False
        return await self._supervision.primary_missed(entry)

    async def report_silent(self, database_ids: Sequence[str]) -> tuple[str, ...]:
        """Followers miss the primaries of these databases, by id; returns those that are no databases (any more)."""
        if not self._ready.is_set():
            raise Unreachable("the registry", "the catalogue of databases is not open yet")
        known = {entry.database_id: entry for entry in await self._catalogue.among(database_ids)}
        awake = [known[one] for one in database_ids if one in known and not known[one].asleep]
        room = asyncio.Semaphore(limits.REPLACED_AT_ONCE)

        async def look(entry: DatabaseEntry) -> None:
            async with room:
                with contextlib.suppress(Error):  # it is missed again
                    await self._supervision.primary_missed(entry)

        await asyncio.gather(*map(look, awake))
        return tuple(one for one in database_ids if one not in known and one != self.config.database_id)

    async def report_lost(self, replica: str) -> bool:
        """The routing actor has not heard of this replica for long: returns whether it was replaced now."""
        _, name, region = replica.split(":")
        entry = await self.lookup(name)
        awaited = region in entry.replicas and not entry.asleep
        return awaited and await self._supervision.replica_lost(entry, region)

    # Followers

    def registrar(self) -> Registrar:
        """See `Primary.registrar`."""
        return self

    async def substitute(self, database_id: str, beside: Sequence[str], without: Sequence[str]) -> str:
        """See `Registrar.substitute`."""
        await self.ready()
        entry = await self._catalogue.find(database_id)
        near = entry.region if entry else self.config.region
        return await self._enlistment.substitute(database_id, near, beside, without)

    async def note_members(self, database_id: str, members: Members) -> None:
        """See `Registrar.note_members`."""
        await self.ready()
        if database_id == self.config.database_id:
            await self._cluster.note_registry_members(members)
        else:
            await self._catalogue.note_members(database_id, members)

    async def members_of(self, database_id: str) -> Members | None:
        """See `Registrar.members_of`; of the registry's own database every follower that there is."""
        if database_id == self.config.database_id:
            return Members(tuple(Member(site.follower, "") for site in self._surveyor.sites))
        await self.ready()
        entry = await self._catalogue.find(database_id)
        return entry.members if entry else None

    async def held_by_others(self, follower: str, database_ids: Sequence[str]) -> tuple[str, ...]:
        """See `Registrar.held_by_others`: those that are awake say it themselves.

        One that is asleep, and of which this follower is a member, has been trimmed while it was away.
        """
        await self.ready()

        async def is_former(database_id: str) -> bool:
            entry = await self._catalogue.find(database_id)
            if database_id == self.config.database_id:
                members = (await self.status()).members
            elif entry is None:
                return (
                    self._is_first
                )  # it is deleted; a catalogue that was rebuilt does not know all that there are
            elif entry.asleep:
                members = tuple(one.follower for one in entry.members.current) if entry.members else ()
                if follower in members:
                    self._sleepers.behind.add(database_id)
            else:
                members = (await self._cluster.status(primary_name(entry.name))).members
            return bool(members) and follower not in members

        found = await asyncio.gather(*map(is_former, database_ids), return_exceptions=True)
        return tuple(one for one, former in zip(database_ids, found, strict=True) if former is True)

    async def _present(self) -> set[str]:
        """The followers on nodes that live."""
        return {site.follower for site in await self._surveyor.present()}

    async def crowded(self) -> dict[str, tuple[str, ...]]:
        """Followers that share a node, and others could take their places on nodes that have fewer: by database's name.

        A system that began on one node has all five there. See `placement.crowded` for the order in which they go.
        """
        own = self.relay.core.members if self.relay else None
        members = {REGISTRY_DATABASE: (own, self.config.region)}
        members |= {one.name: (one.members, one.region) for one in await self.databases()}
        present, regions = await self._surveyor.present(), self.settings.regions

        def moved(name: str) -> tuple[str, ...]:
            known, near = members[name]
            names = [one.follower for one in known.current] if known else []
            return crowded(name, present, names, near, regions)

        found = await asyncio.to_thread(lambda: {name: moved(name) for name in members})  # there may be many
        return {name: followers for name, followers in found.items() if followers}

    async def _heal(self, entry: DatabaseEntry, gone: str) -> None:
        """Wakes a database whose follower has lost it; its primary sees to that, or replaces one that is `gone`.

        Then it sleeps again, unless it is used by now: with one disk thousands may have lost a follower.
        """
        await self._waking.wake(entry.name)
        until, late = boottime() + limits.HEALING_SECONDS, False
        while not late:
            await asyncio.sleep(limits.REJOIN_SECONDS / 4)
            late = boottime() >= until
            with contextlib.suppress(
                Error
            ):  # it is not up yet, or the next follower in that one's place is silent, too
                if gone and not late:
                    await self._cluster.replace_follower(primary_name(entry.name), gone)
                    gone = ""
                now = await self._catalogue.find(entry.database_id)
                if (
                    now is None
                    or now.asleep
                    or await self._lay_to_rest(now, limits.WOKEN_SECONDS, trims=True)
                ):
                    return

    # What there is

    async def overview(self) -> Overview:
        """Everybody who should live, and how many nodes may be lost; without a quorum, of what was known last."""
        own = self.relay.core.members if self.relay else self.config.members
        registry, present = (self.config.database_id, own), await self._surveyor.present()
        if self._has_quorum():
            with contextlib.suppress(Unavailable):  # who asks wants to know who is away
                self._known = await self.databases()
        return await overview_of(
            self._known, self._surveyor.sites, present, registry, self.dial, self._followers.ask
        )
