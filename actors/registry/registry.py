"""The registry actor: the control plane, which decides which databases exist and where they run.

Its catalogue is itself a database of the system, so it is as durable as the others. It is on no query's path.
See docs/internals/architecture.md.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

import msgspec

from raylite.actors.platform.machine import boottime, token_hex, wall_us
from raylite.actors.ports.cluster import ActorEnvironment, Cluster
from raylite.actors.registry.catalogue.awake import primary_config
from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.actors.registry.catalogue.databases import Databases
from raylite.actors.registry.catalogue.primary import CataloguePrimary
from raylite.actors.registry.catalogue.tokens import TokenStore
from raylite.actors.registry.draining.draining import DrainCoordinator
from raylite.actors.registry.draining.evacuation import NodeEvacuator
from raylite.actors.registry.draining.retirement import FollowerRetirement
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.followers.calls import FollowerClient
from raylite.actors.registry.followers.rebuilding import DatabaseRebuilder
from raylite.actors.registry.followers.surveyor import NodeSurveyor
from raylite.actors.registry.lifecycle.deletion import DatabaseDeleter
from raylite.actors.registry.lifecycle.hibernation import Hibernator
from raylite.actors.registry.lifecycle.removal import ColdStorageRemover, FollowerDataRemover
from raylite.actors.registry.lifecycle.waking import DatabaseWaker
from raylite.actors.registry.overview import OverviewBuilder
from raylite.actors.registry.placement.balancer import PlacementBalancer
from raylite.actors.registry.placement.host_supervisor import HostSupervisor
from raylite.actors.registry.placement.hosts import HostPool
from raylite.actors.registry.placement.moves import DatabaseMover
from raylite.actors.registry.placement.reconciler import Reconciler
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.actors.registry.placement.versions import MessageVersions
from raylite.actors.registry.repair.audit import FollowerAudit, followers_of
from raylite.actors.registry.repair.membership import MembershipRepair
from raylite.actors.registry.repair.reports import FailureReportHandler
from raylite.actors.registry.supervision.liveness import FailureDetector
from raylite.actors.registry.supervision.supervisor import ActorSupervisor
from raylite.actors.registry.upkeep import PeriodicChecks
from raylite.actors.service.metrics import Metric
from raylite.actors.stream.handshake import Endpoint
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry, DatabasePage, DatabaseState, Fork
from raylite.policies.config import extra_takeover_seconds
from raylite.policies.errors import (
    DatabaseExists,
    DatabaseNotFound,
    Error,
    NoQuorum,
    NotAllowed,
    StorageFull,
    Unreachable,
    UnsupportedVersion,
)
from raylite.policies.hosting import HostReport, PlacementMode
from raylite.policies.names import database_name
from raylite.policies.placement.followers import crowded, primary_region
from raylite.policies.placement.replication import Replication
from raylite.policies.quorum import Member, Members
from raylite.policies.rebuilt import Rebuilt, RebuiltDatabase, Recovery
from raylite.policies.status import (
    ActorStatus,
    DrainStatus,
    FileCheck,
    Overview,
    QueryInFlight,
    StatementTotals,
)
from raylite.policies.system import (
    REGISTRY_DATABASE,
    FollowerSite,
    PrimaryConfig,
    Settings,
)
from raylite.policies.tokens import Token

CATALOGUE_OPEN_SECONDS: Final = 30.0
"""Time that a caller waits for the catalogue to open, with the default lease."""


class Registry:
    """The control plane. Its public coroutine methods are Ray calls.

    A change commits to the catalogue first. The `Reconciler` then makes the cluster match.

    Args:
        config: The configuration of the catalogue's primary.
        settings: The system's settings.
        surroundings: The cluster as an actor sees it.
        cluster: Starts, stops and calls actors.
        sites: Where the followers run.
        rebuilt: See `SystemRecord`.
    """

    def __init__(
        self,
        config: PrimaryConfig,
        settings: Settings,
        surroundings: ActorEnvironment,
        cluster: Cluster,
        sites: Sequence[FollowerSite],
        rebuilt: Rebuilt | None = None,
    ) -> None:
        self.primary = primary = CataloguePrimary(
            config, settings, surroundings, self, self._open, self._collect_problems
        )
        self._id, self._settings, self._cluster = config.database_id, settings, cluster
        self._was_never_rebuilt, spawn = rebuilt is None, primary.spawn
        self._catalogue = catalogue = Catalogue(self._id, primary.execute)
        self._tokens = TokenStore(catalogue.run)
        self._versions = MessageVersions()
        self._databases = databases = Databases(catalogue, self._on_write_in_doubt)
        self._awake_databases = databases.awake

        self._surveyor = surveyor = NodeSurveyor(cluster, sites, settings.virtual)
        # A takeover waits out the previous primary's lease. Allow time for a second attempt.
        open_seconds = limits.START_SECONDS + 2 * extra_takeover_seconds(settings.config)
        detector = FailureDetector(cluster, lambda: surveyor.sites, open_seconds)
        self._route_publisher = RoutePublisher(self._awake_databases, cluster, self._versions, detector)
        self._followers = followers = FollowerClient(primary.ask_once, primary.dial, self._id)
        self._bootstrapper = bootstrapper = LogBootstrapper(followers, surveyor, settings.regions)
        self._rebuilding = DatabaseRebuilder(catalogue, settings, self._id, rebuilt, followers.ask)
        self._hosts = hosts = HostPool(
            cluster,
            databases,
            self._versions,
            surveyor,
            followers,
            detector,
            settings,
            spawn,
            self._on_host_report,
            self._unclosable_guests,
        )
        self._reconciler = reconciler = Reconciler(
            databases,
            cluster,
            hosts,
            surveyor,
            bootstrapper,
            self._rebuilding,
            self._route_publisher,
            settings.config,
            spawn,
        )

        self._waker = DatabaseWaker(databases, reconciler, spawn)
        self._audit = FollowerAudit(
            catalogue.page, self._present_followers, followers.ask, self._repair, self._max_repairs
        )
        self._hibernation = Hibernator(
            databases, reconciler, cluster, settings.hibernate_seconds, spawn, self._audit.add_holder_set
        )
        self._membership_repair = MembershipRepair(
            databases, cluster, bootstrapper, self._waker, self._hibernation, spawn
        )
        moves = DatabaseMover(databases, reconciler, hosts, cluster)
        self._balancer = PlacementBalancer(databases, moves, cluster, surveyor, settings.config, spawn)
        supervision = ActorSupervisor(
            cluster,
            primary_config,
            followers.inspect,
            detector,
            databases.lock_entry,
            bootstrapper.bootstrap,
            config=settings.config,
        )
        self._failure_reports = FailureReportHandler(
            databases, reconciler, supervision, self._membership_repair, self.lookup
        )
        self._deleter = DatabaseDeleter(
            databases, reconciler, cluster, primary.time_us, cold=bool(settings.cold)
        )
        self._follower_removal = FollowerDataRemover(catalogue, followers.ask, cold=bool(settings.cold))
        self._cold_removal = ColdStorageRemover(
            catalogue,
            self._follower_removal,
            settings,
            primary.time_us,
            is_foreign=primary.has_foreign_archive,
        )
        self._overview_builder = OverviewBuilder(databases, surveyor, followers, self._audit, primary.dial)

        self._is_open, self._open_attempted = False, asyncio.Event()
        self._open_error: StorageFull | UnsupportedVersion | None = None
        self._undelete_lock, self._recovery_lock = asyncio.Lock(), asyncio.Lock()
        self._periodic_checks = PeriodicChecks(
            databases, reconciler, surveyor, self._route_publisher, self._follower_removal, spawn
        )
        self._drains = DrainCoordinator(
            primary,
            surveyor,
            NodeEvacuator(databases, moves, hosts, surveyor, self._route_publisher, cluster, settings, spawn),
            FollowerRetirement(primary, databases, surveyor, self._waker, self._hibernation, cluster),
            self._audit,
            cluster,
            settings,
            self._periodic_checks.request_survey,
        )
        spawn(self._periodic_checks.survey())

    def __repr__(self) -> str:
        return repr(self.primary)

    def fence(self) -> None:
        """Stop serving at once, without waiting for anything. See `Service.fence`."""
        self.primary.fence()

    async def stop(self) -> None:
        """Stop the background tasks and the catalogue's primary. Other actors keep running."""
        self._followers.close()
        await self.primary.stop()

    # Startup and background tasks

    async def ready(self) -> int:
        """Wait until the catalogue is open and return its primary's epoch, or raise `Unreachable`.

        If the catalogue has no quorum, wait a limited time for one, because killed followers restart quickly.
        """
        await self._wait_until_open()
        until = boottime() + limits.CONFIRM_SECONDS
        while not self.primary.has_quorum() and boottime() < until:  # noqa: ASYNC110 - no event marks a quorum
            await asyncio.sleep(limits.RETRY_SECONDS)
        return self.primary.epoch

    async def _wait_until_open(self) -> None:
        try:
            async with asyncio.timeout(
                CATALOGUE_OPEN_SECONDS + extra_takeover_seconds(self._settings.config)
            ):
                await self._open_attempted.wait()
        except TimeoutError:
            found = self._rebuilding.problem or "; ".join((await self.status()).problems)
            doing = found or (
                "the registry is still starting"
                if self.primary.replicator
                else "another process has locked its directory"
            )
            raise Unreachable(
                "the registry", f"the catalogue of databases is not open yet ({doing})"
            ) from None
        if self._open_error is not None:
            raise self._open_error.with_traceback(None)

    async def _open(self) -> None:
        while True:
            try:
                await self._catalogue.migrate()
                await self._rebuilding.run()
                await self._databases.load()
                break
            except NoQuorum:  # followers have gone since the takeover
                await asyncio.sleep(limits.RETRY_SECONDS)
            except (
                StorageFull,
                UnsupportedVersion,
            ) as error:  # a restart would not help, so tell callers why
                self._open_error = error
                self._open_attempted.set()
                await asyncio.sleep(limits.DISK_FULL_RETRY_SECONDS)
        self._versions.epoch = self.primary.epoch
        await self._reconciler.adopt_running_actors()
        self._is_open, self._open_error = True, None
        self._open_attempted.set()
        self._periodic_checks.on_catalogue_open()
        for task in (
            self._route_publisher.run(),
            self._balancer.run(),
            self._periodic_checks.run_follower_removal(self.primary.time_us),
            self._cold_removal.run(),
            self._audit.run(),
            self._drains.run(),
        ):
            self.primary.spawn(task)

    def _collect_problems(self) -> tuple[str, ...]:
        error = self._open_error
        unopened = f"cannot open the catalogue: {error.summary}. {error.advice}" if error else ""
        own = (unopened, self._rebuilding.problem, self._cold_removal.problem, self._overview_builder.problem)
        return (*filter(None, own), *self._surveyor.problems, *self._reconciler.problems)

    def _on_write_in_doubt(self, name: str) -> None:
        self._reconciler.schedule(name)
        self._balancer.check_placement(name)

    def _on_host_report(self, host: HostSupervisor, report: HostReport) -> None:
        self._balancer.on_host_report(host, report)
        self._hibernation.on_host_report(host.name, report)

    def _unclosable_guests(self, host: str) -> tuple[str, ...]:
        return self._hibernation.unclosable_guests(host)

    async def _repair(self, entry: DatabaseEntry, gone: str) -> None:
        await self._membership_repair.repair(entry, gone)

    async def _max_repairs(self) -> int:
        return limits.REPAIR_WAKES_PER_NODE * max(1, len(await self._surveyor.serving_nodes(cached=True)))

    async def _present_followers(self) -> set[str]:
        return {site.follower for site in await self._surveyor.sites_on_live_nodes()}

    # Reading the catalogue

    async def lookup(self, name: str) -> DatabaseEntry:
        """Return the database with this id or name, and finish its creation if needed. Raises `DatabaseNotFound`."""
        await self.ready()
        entry = await self._catalogue.resolve(name)
        if entry.members is not None:
            return entry
        async with self._databases.lock_entry(entry) as entry:
            if entry.state is not DatabaseState.RECOVERING:
                return await self._reconciler.ensure_log(entry)
            await self._reconciler.reconcile(entry.name)
            return await self._databases.get(entry.name)

    async def databases(self) -> list[DatabaseEntry]:
        """Return all databases, sorted by name. Use `page` if there may be many."""
        await self.ready()
        return await self._catalogue.all()

    async def page(
        self, pattern: str, after: str, limit: int, offset: int = 0, awake: bool = False
    ) -> DatabasePage:
        """Return up to `limit` databases whose names match a GLOB pattern and sort after `after`.

        An empty pattern matches every name. `offset` skips matches, and `awake` leaves out hibernating databases.
        """
        await self.ready()
        entries = await self._catalogue.page(
            after, max(0, limit), pattern=pattern, offset=offset, awake=awake
        )
        return DatabasePage(tuple(entries), await self._catalogue.count(pattern, awake=awake))

    async def locate(self, actor: str) -> str:
        """Return the host of a primary or replica, or "" if it is not hosted. This needs no quorum."""
        await self._wait_until_open()
        return self._awake_databases.host_of(actor)

    async def locate_all(self, actors: Sequence[str]) -> list[str]:
        """Return the host of each primary or replica, or "" for one that is not hosted."""
        await self._wait_until_open()
        return [self._awake_databases.host_of(actor) for actor in actors]

    async def overview(self) -> Overview:
        """Return the actors that should run, and how many nodes may be lost."""
        if has_quorum := self.primary.has_quorum():
            try:
                await self._wait_until_open()
            except Unreachable:  # the caller wants to know which actors are down
                has_quorum = False
        overview = await self._overview_builder.build(
            self._id, self.primary.members, self._hosts.names, has_quorum=has_quorum
        )
        return self._drains.add_to_overview(overview)

    # Changing databases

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
        """Create a database, which its first query wakes. A fork is woken at once.

        If too few followers respond the name is taken nevertheless, and the next `lookup` or `wake` finishes the work.

        Args:
            name: The database's name.
            location_hint: The region for the primary, or "".
            near: The caller's region, which is used without a hint.
            replication: See `DatabaseEntry`.
            database_id: The id of a fork, whose first state is in cold storage already.
            fork: The origin of a fork.
            former: The id of the deleted database that this one restores.
            placement: A `PlacementMode`.

        Raises:
            DatabaseExists: The name is taken.
            InvalidName: The name, the hint or a region of `replication` is invalid.
            Unreachable: Too few followers respond.
        """
        database_name(name)
        mode = PlacementMode.parse(placement)
        await self.ready()
        await self._surveyor.cover_regions((location_hint, *Replication.parse(replication).regions))
        regions = await self._surveyor.regions(cached=True)
        if (location_hint or near) not in ("", *regions):  # its first node may have just joined
            regions = await self._surveyor.regions()
        region = primary_region(location_hint or None, near, regions, self._settings.regions) or regions[0]
        replicas = Replication.parse(replication).wanted(regions)
        entry = DatabaseEntry(
            database_id or token_hex(16), name, None, region, replicas, replication, wall_us(), fork,
            asleep=True, placement=mode.value, state=DatabaseState.CREATING,
        )  # fmt: skip
        async with self._databases.locked(name):
            if await self._catalogue.find_by_name(name):  # before followers create logs for it
                raise DatabaseExists(name)
            try:
                entry = msgspec.structs.replace(entry, members=await self._bootstrapper.join(entry))
            except Unreachable:
                await self._catalogue.insert(entry, former)
                raise
            await self._catalogue.insert(entry, former)
            self._audit.add_holder_set(entry.members)
            await self._bootstrapper.bootstrap(entry)
        if fork is not None:
            with contextlib.suppress(Error):  # the fork exists, and its first query waits for the wake
                return await self.wake(name)
        return entry

    async def ensure(
        self, name: str, location_hint: str, near: str, placement: str = "auto"
    ) -> DatabaseEntry:
        """Return a database as `lookup` does, and create it if it does not exist. Safe to repeat."""
        with contextlib.suppress(DatabaseNotFound):
            return await self.lookup(name)
        with contextlib.suppress(DatabaseExists):
            return await self.create(name, location_hint, near, "auto", placement=placement)
        return await self.lookup(name)

    async def wake(self, name: str) -> DatabaseEntry:
        """Return a database's active entry, and start its primary if it hibernates. The primary may not be open yet.

        Raises:
            DatabaseNotFound: The database does not exist.
            Overloaded: The hosts of its region are full.
            Unreachable: The database must wait for its turn, or may have been started.
        """
        await self.ready()
        return await self._waker.wake(name)

    async def hibernate_if_idle(self, database_id: str) -> bool:
        """Hibernate a database at its idle primary's request, and return whether it hibernated."""
        await self.ready()
        entry = self._awake_databases.by_id(database_id)
        if entry is None or not await self._hibernation.hibernate_if_idle(entry):
            return False
        await self._route_publisher.flush()
        return True

    async def replicate(self, name: str, replication: str, database_id: str = "") -> DatabaseEntry:
        """Set the regions in which a database has read replicas. See `DatabaseEntry`.

        Raises:
            DatabaseNotFound: No database has this name, or its id is not `database_id`.
            InvalidName: A region is invalid.
        """
        await self.ready()
        await self._surveyor.cover_regions(Replication.parse(replication).regions)
        replicas = Replication.parse(replication).wanted(await self._surveyor.regions())
        async with self._databases.locked(name):
            entry = await self._databases.get(name, database_id)
            changed = msgspec.structs.replace(entry, replication=replication, replicas=replicas)
            await self._databases.commit(changed.with_hosts(entry.hosts))
            with contextlib.suppress(Error):  # it goes on in the background
                await self._reconciler.reconcile(name)
            entry = await self._databases.get(name)
        await self._route_publisher.flush()
        return entry

    async def set_placement(self, name: str, placement: str, database_id: str = "") -> DatabaseEntry:
        """Set a database's `PlacementMode`. An awake database moves in the background.

        Raises:
            DatabaseNotFound: No database has this name, or its id is not `database_id`.
        """
        mode = PlacementMode.parse(placement)
        await self.ready()
        async with self._databases.locked(name):
            entry = await self._databases.get(name, database_id)
            entry = await self._databases.commit(msgspec.structs.replace(entry, placement=mode.value))
        self._balancer.check_placement(name)
        return entry

    async def open_replica(self, name: str, region: str) -> None:
        """Start a database's on-demand replica in a region, when a session first reads there.

        Do nothing if the database has no on-demand replica in that region.
        """
        await self.ready()
        if (entry := self._databases.active(name)) and region in entry.on_demand:
            async with self._databases.locked(name):
                if (entry := self._databases.active(name)) and region in entry.on_demand:
                    await self._reconciler.open_replica(entry, region)

    async def delete(self, name: str, database_id: str = "") -> None:
        """Delete a database. First upload its acknowledged writes, provided that cold storage responds in time.

        Raises:
            DatabaseNotFound: No database has this name, or its id is not `database_id`.
        """
        await self.ready()
        try:
            await self._deleter.delete(name, database_id)
        finally:
            self._periodic_checks.on_deletion()
        await self._route_publisher.flush()

    async def undelete(self, name: str, new_name: str = "") -> DatabaseEntry:
        """Restore a deleted database, given by id or name, from cold storage. Return an existing one unchanged.

        The restored database has a new id, and `lookup` also finds it by its former one.

        Raises:
            DatabaseNotFound: No such database exists or was deleted.
            DatabaseExists: Another database has the name by now.
            NotAllowed: Cold storage has no data of it.
        """
        await self.ready()
        async with self._undelete_lock:
            former = await self._catalogue.find_last_deleted(name)
            if former is None:
                entry = await self.lookup(name)
                if new_name not in ("", entry.name):
                    raise NotAllowed(
                        f"using undelete to rename database {entry.name!r}",
                        "That database has not been deleted. To copy it under a new name, use `raylite fork`.",
                    )
                return entry
            name = database_name(new_name or former.name)
            if await self._catalogue.find_by_name(name):
                raise DatabaseExists(name)
            new_id, former_id = token_hex(16), former.deleted.database_id
            fork = await self._cold_removal.fork(former, new_id)
            return await self.create(
                name, former.region, "", former.replication, new_id, fork, former_id, former.placement
            )

    async def recover(self, name: str, gone: Sequence[str] = ()) -> RebuiltDatabase:
        """Rebuild a database that has lost its quorum, from cold storage and the longest remaining log.

        `gone` names followers that are permanently lost. Nothing has changed if this method raises.

        Raises:
            DatabaseNotFound: The database does not exist.
            NotAllowed: A quorum holds the database, or may hold it.
        """
        await self.ready()
        async with self._recovery_lock:  # one recovery would drop what another has rescued
            seen, present = await self._catalogue.get(name), await self._present_followers()
            rebuilt = await self._rebuilding.choose_recovery_point(seen, present, gone)
            async with self._databases.lock_entry(seen) as entry:
                # A database that was being created may have looked lost, so check again under its lock.
                await self._rebuilding.inspect_remaining_logs(entry, present, gone)
                await self._databases.rebuild(entry, rebuilt)
                with contextlib.suppress(Error):  # it goes on in the background
                    await self._reconciler.reconcile(name)
                    await self._reconciler.ensure_log(await self._databases.get(name))
        return RebuiltDatabase(name, seen.database_id, rebuilt)

    async def recovered(self) -> Recovery:
        """Return the databases that were rebuilt from cold storage, each with the last log entry that was recovered."""
        await self.ready()
        return await self._rebuilding.report()

    async def publish(self) -> None:
        """Send the whole routing table to the routing actor, which has none after its restart."""
        await self.ready()
        await self._route_publisher.publish()

    # API tokens

    async def add_token(self, token: Token) -> None:
        """Store a new token. Raises `NotAllowed` if its name is taken, or if there are too many tokens."""
        await self.ready()
        await self._tokens.add(token)

    async def tokens(self) -> list[Token]:
        """Return all tokens, sorted by name."""
        await self.ready()
        return await self._tokens.all()

    async def revoke_token(self, name: str) -> None:
        """Delete the token with this name. Raises `NotAllowed` if there is none."""
        await self.ready()
        await self._tokens.revoke(name)

    # Draining

    async def drain(self, node: str) -> DrainStatus:
        """Start to move all of raylite's actors off a node, and return the drain's progress. Safe to repeat.

        Raises:
            NotAllowed: raylite has no other node.
        """
        await self.ready()
        return await self._drains.request(node)

    async def drain_status(self, node: str) -> DrainStatus | None:
        """Return the progress of a node's drain, or None for a live node that does not drain."""
        await self.ready()
        return await self._drains.status(node)

    async def undrain(self, node: str) -> None:
        """Let raylite use a node again. Safe to repeat. Raises `NotAllowed` if Ray drains the node."""
        await self.ready()
        await self._drains.undo(node)

    # Failure reports

    async def report_missing(self, name: str) -> bool:
        """Handle a report that a database's primary is unreachable. Return whether the primary was replaced."""
        await self._wait_until_open()
        return await self._failure_reports.on_primary_missing(name)

    async def report_silent(self, database_ids: Sequence[str]) -> tuple[str, ...]:
        """Handle a follower's report of silent primaries. Return the ids that belong to no database."""
        if not self._is_open:
            raise Unreachable("the registry", "the catalogue of databases is not open yet")
        return await self._failure_reports.on_primaries_silent(
            [one for one in database_ids if one != self._id]
        )

    async def report_lost(self, replica: str) -> bool:
        """Handle a report that a replica has long been silent. Return whether the replica was replaced."""
        await self._wait_until_open()
        return await self._failure_reports.on_replica_lost(replica)

    # Followers

    async def substitute(self, database_id: str, beside: Sequence[str], without: Sequence[str]) -> str:
        """Choose a follower to replace a member of a database, or return "". See `Registrar.substitute`."""
        await self.ready()
        entry = await self._find(database_id)
        near = entry.region if entry else self.primary.region
        return await self._bootstrapper.choose_replacement(database_id, near, beside, without)

    async def record_members(self, database_id: str, members: Members) -> None:
        """Record a database's members after a membership change. See `Registrar.record_members`."""
        await self.ready()
        if database_id == self._id:
            await self._cluster.note_registry_members(members)
        else:
            await self._databases.record_members(database_id, members)
            self._audit.add_holder_set(members)

    async def members_of(self, database_id: str) -> Members | None:
        """Return a database's recorded members, or None. For the catalogue's database, return every follower."""
        if database_id == self._id:
            return Members(tuple(Member(site.follower, "") for site in self._surveyor.sites))
        await self.ready()
        entry = await self._find(database_id)
        return entry.members if entry else None

    async def former_memberships(self, follower: str, database_ids: Sequence[str]) -> tuple[str, ...]:
        """Return the ids of those databases in which a follower is certainly no longer a member."""
        await self.ready()

        async def is_former(database_id: str) -> bool:
            if database_id == self._id:
                members = (await self.status()).members
                return bool(members) and follower not in members
            entry = await self._find(database_id)
            if entry is None:  # it is deleted, unless a rebuilt catalogue has lost it
                return self._was_never_rebuilt
            if entry.asleep and follower in followers_of(entry.members):  # it missed the last compaction
                self._audit.uncompacted_ids.add(database_id)
            return await self._membership_repair.is_former_member(follower, entry)

        found = await asyncio.gather(*map(is_former, database_ids), return_exceptions=True)
        return tuple(one for one, former in zip(database_ids, found, strict=True) if former is True)

    async def take_nodes(self) -> list[str]:
        """Start followers on all nodes that add fault tolerance or cover a region. Return the new followers."""
        await self.ready()
        return await self._surveyor.take_nodes()

    async def crowded(self) -> dict[str, tuple[str, ...]]:
        """Return, by database name, the followers that should be replaced to spread the database over more nodes.

        See `placement.crowded`.
        """
        known = {REGISTRY_DATABASE: (followers_of(self.primary.members), self.primary.region)}
        known |= {one.name: (followers_of(one.members), one.region) for one in await self.databases()}
        present, regions = await self._surveyor.sites_on_live_nodes(), self._settings.regions

        def find() -> dict[str, tuple[str, ...]]:
            found = (
                (name, crowded(name, present, names, near, regions)) for name, (names, near) in known.items()
            )
            return {name: followers for name, followers in found if followers}

        return await asyncio.to_thread(find)

    async def _find(self, database_id: str) -> DatabaseEntry | None:
        return self._awake_databases.by_id(database_id) or await self._catalogue.find(database_id)

    # The calls that tools make on every primary, which go to the catalogue's

    async def up(self) -> None:
        """Return once the catalogue's primary is up. See `Primary.up`."""
        await self.primary.up()

    async def endpoint(self) -> Endpoint:
        """Return the network address of the catalogue's primary. See `Primary.endpoint`."""
        return await self.primary.endpoint()

    async def ask(self, encoded: bytes) -> bytes:
        """Handle an encoded request to the catalogue's primary. See `Primary.ask`."""
        return await self.primary.ask(encoded)

    async def leave(self) -> None:
        """Terminate the registry actor without a restart. See `Primary.leave`."""
        await self.primary.leave()

    async def status(self) -> ActorStatus:
        """Return the status of the catalogue's primary, with the registry's problems. See `Primary.status`."""
        return await self.primary.status()

    async def metrics(self) -> list[Metric]:
        """Return the metrics of the catalogue's primary. See `Primary.metrics`."""
        return await self.primary.metrics()

    async def insights(self) -> dict[str, StatementTotals]:
        """Return the statistics of the catalogue's statements. See `Primary.insights`."""
        return await self.primary.insights()

    async def queries(self) -> list[QueryInFlight]:
        """Return the catalogue's queries in flight. See `Primary.queries`."""
        return await self.primary.queries()

    async def cancel(self, number: int) -> None:
        """Cancel one of the catalogue's queries. See `Primary.cancel`."""
        await self.primary.cancel(number)

    async def check(self) -> FileCheck:
        """Check the integrity of the catalogue's database file. See `Primary.check`."""
        return await self.primary.check()

    async def flush(self) -> None:
        """Upload the catalogue's committed entries to cold storage. See `Primary.flush`."""
        await self.primary.flush()

    async def quiesce(self, database_id: str, idle_seconds: float, compacts: bool) -> Members | None:
        """Quiesce the catalogue's primary. See `Primary.quiesce`."""
        return await self.primary.quiesce(database_id, idle_seconds, compacts)

    async def replace_follower(self, follower: str, other: str = "") -> str:
        """Replace one of the catalogue's followers. See `Primary.replace_follower`."""
        return await self.primary.replace_follower(follower, other)

    async def resolve_followers(self, others: Sequence[str]) -> list[str]:
        """Accept the loss of entries that the catalogue's log lacks. See `Primary.resolve_followers`."""
        return await self.primary.resolve_followers(others)

    async def resolve_cold_storage(self, take: bool) -> list[str]:
        """Resolve a conflict between the catalogue and cold storage. See `Primary.resolve_cold_storage`."""
        return await self.primary.resolve_cold_storage(take)
