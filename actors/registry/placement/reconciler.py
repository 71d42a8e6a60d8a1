"""Makes the cluster match the catalogue, one database at a time. Every step is safe to repeat."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import filterfalse
from typing import Final

import msgspec

from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.awake import (
    primary_config,
)
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.followers.rebuilding import DatabaseRebuilder
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.dedicated import DedicatedPool
from raylite.actors.registry.placement.guests import ProcessPool, TrackedGuest
from raylite.actors.registry.placement.hosts import HostPool
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.actors.registry.placement.supervisor import Supervision
from raylite.policies.backoff import Backoff
from raylite.policies.placement import hosts as host_placement
from raylite.policies.placement.actors import Wish, database_wish
from raylite.policies.placement.hosts import effective_placement_mode
from raylite.policies.placement.location import only_allowed
from raylite.policies.placement.replication import ReplicationMode, ReplicationSetting
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry, DatabaseState
from raylite.protocol.config import Config
from raylite.protocol.errors import Error, Overloaded, Unreachable
from raylite.protocol.hosting import PlacementMode, is_host
from raylite.protocol.rebuilt import UNREAD_RECOVERY_POINT
from raylite.protocol.system import PrimaryConfig, database_of_actor, primary_actor_name, replica_actor_name
from raylite.runtime.platform.work_queue import WorkQueue
from raylite.runtime.ports.cluster import Cluster

_RECONCILE_RETRY_BACKOFF: Final = Backoff(0.2, 2 * limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS)


class DatabaseActorReconciler:
    """Opens and closes primaries and replicas until each runs in the process that the catalogue names.

    Invariant: every primary or replica that may be running has a `TrackedGuest`, unless its host is about to receive
    the complete list of its guests. A stale guest therefore stops before another database takes its name.
    """

    def __init__(
        self,
        databases: DatabaseEntryStore,
        cluster: Cluster,
        hosts: HostPool,
        supervision: Supervision,
        surveyor: FollowerNodeMonitor,
        bootstrapper: LogBootstrapper,
        rebuilding: DatabaseRebuilder,
        route_publisher: RoutePublisher,
        config: Config,
        queue: WorkQueue,
        before_kill: Callable[[str], Awaitable[None]],
    ) -> None:
        self._databases = databases
        self._awake = databases.awake_databases
        self._cluster = cluster
        self._host_pool = hosts
        self._locations = supervision.locations
        self._node_monitor = surveyor
        self._bootstrapper = bootstrapper
        self._rebuilder = rebuilding
        self._publisher = route_publisher
        self._config = config
        self._spawn_task = queue.spawn
        self._guests: dict[str, list[TrackedGuest]] = {}
        limit, backoff = limits.MAX_DATABASES_RECONCILED_AT_ONCE, _RECONCILE_RETRY_BACKOFF
        self._lane = queue.lane("database {!r} could not start", self._lock_and_reconcile, limit, backoff)
        self._dedicated = DedicatedPool(
            databases, supervision, surveyor, route_publisher, queue, self.schedule_reconcile, before_kill
        )
        self.node_with_file = self._dedicated.node_with_file

    def _pool_of(self, process: str) -> ProcessPool:
        return self._host_pool if is_host(process) else self._dedicated

    async def adopt_running_actors(self) -> None:
        """Record and reconcile the actors left by an earlier registry, which may have died at any step."""
        running = dict.fromkeys(await self._cluster.process_names())
        await self._host_pool.locate_running_hosts(running)
        await self._track_wanted_guests(running.__contains__)
        self.stop_unless_wanted(running)
        self._spawn_task(self._avoid_starting_replicas())

    async def _avoid_starting_replicas(self) -> None:
        guests = [
            one for name in self._awake.databases_with_own_processes for one in self._guests.get(name, ())
        ]
        with contextlib.suppress(Error):
            for one in guests:
                if not one.is_primary and (await self._cluster.actor_process_state(one.process)).is_starting:
                    self._dedicated.avoid_until_started(one.process)

    async def adopt_without_head(self) -> None:
        """Assume that the catalogue's actors run. Look for others in the background, once Ray's head responds."""

        async def find_others() -> None:
            while True:
                with contextlib.suppress(Error):
                    return self.stop_unless_wanted(await self._cluster.process_names())
                await asyncio.sleep(limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS)

        await self._track_wanted_guests(lambda _: True)
        self._spawn_task(find_others())

    async def _track_wanted_guests(self, is_running: Callable[[str], bool]) -> None:
        unfinished, with_limits = [], []
        async for entry in self._awake.scan():
            self._guests[entry.name] = [
                TrackedGuest(
                    entry.name, actor, process, entry.database_id, is_host(process) or is_running(process)
                )
                for actor, process in entry.processes_by_actor.items()
            ]
            if not entry.is_hosted or _regions_missing_always_on_replica(entry):
                unfinished.append(entry.name)
            elif entry.limits.version:
                with_limits.append(entry.name)
        await (
            self._host_pool.adopt_existing_hosts()
        )  # each host gets a complete list, and its reports start work
        for name in unfinished:
            self.schedule_reconcile(name)
        names = iter(with_limits)
        for _ in with_limits[: limits.MAX_DATABASES_RECONCILED_AT_ONCE]:
            self._spawn_task(self._resend_limits(names))

    async def _resend_limits(self, names: Iterator[str]) -> None:
        """An earlier registry may have left limits unsent. Every tenant may have some, so this avoids the lane."""
        for name in names:
            try:
                await self._lock_and_reconcile(name)
            except Error:
                self.schedule_reconcile(name)
            await asyncio.sleep(0)

    def stop_unless_wanted(self, processes: Iterable[str]) -> None:
        """Stop those of the processes that are dedicated to a guest which the catalogue does not have."""
        for process in filterfalse(is_host, processes):
            # The process blocks its name for any later database that is called so, and thus needs that name's lock.
            name = database_of_actor(process)
            guests = self._guests.setdefault(name, [])
            if process not in self._dedicated.abandoned and all(one.process != process for one in guests):
                guests.append(TrackedGuest(name, process, process, is_started=True))
            self.schedule_reconcile(name)

    def find_primary(self, name: str) -> TrackedGuest | None:
        return next((one for one in self._guests.get(name, ()) if one.is_primary), None)

    def run_of_primary(self, name: str) -> object:
        """Return an object that changes whenever the registry moves, restarts or stops a database's primary."""
        primary = self.find_primary(name)
        return primary and primary.run

    async def start_postponed_replicas(self, entry: DatabaseEntry) -> None:
        """Reconcile a database in the background if one of its replicas has waited for its region or its primary."""
        guests = self._guests.get(entry.name, ())
        missing = [replica_actor_name(entry.name, one) for one in _regions_missing_always_on_replica(entry)]
        for actor in (*missing, *(one.actor for one in guests if not one.is_started)):
            if not await self._dedicated.is_postponed(entry, actor):
                self.schedule_reconcile(entry.name)

    def is_in_step(self, entry: DatabaseEntry) -> bool:
        """Return False while the process of a database's primary may still restart it because the registry is new."""
        return self._pool_of(entry.primary_process).is_in_step(entry.primary_process)

    def is_lost(self, process: str) -> bool:
        """Return whether the node of a process is silent, so that a call would only time out."""
        return self._locations.is_lost(process)

    def schedule_reconcile(self, name: str) -> None:
        """Reconcile a database in the background, and retry until that succeeds."""
        self._lane.add(name)

    async def _lock_and_reconcile(self, name: str) -> None:
        async with self._databases.lock_database_name(name):
            await self.reconcile(name)

    # The caller of each of the following methods holds the database's lock.

    def restart_database_actors(self, name: str) -> None:
        """Restart a database's primary and replicas in the background, if the catalogue still has them."""
        for guest in self._guests.get(name, ()):
            guest.database_id = ""
        self.schedule_reconcile(name)

    async def stop_primary(self, name: str) -> None:
        """Stop a database's primary. The next `reconcile` starts it again, if the catalogue still has it."""
        for guest in [one for one in self._guests.get(name, ()) if one.is_primary]:
            # The record stays, because a host's next complete list could start the guest again.
            guest.database_id = ""
            await self._close_guest(guest, gracefully=True)

    def abandon_processes(self, name: str) -> None:
        """Kill the dedicated processes of a database that has failed over. That needs Ray's head, so nothing waits."""
        guests = self._guests.get(name, [])
        guests[:] = [one for one in guests if not self._pool_of(one.process).abandon_guest(one)]

    async def start_standby_primary(self, entry: DatabaseEntry, process: str, node: str) -> None:
        """Start a dedicated `process` that will take over from the database's primary.

        The next `reconcile` keeps it if the catalogue has recorded the move, and otherwise stops it.
        """
        await self.reconcile(entry.name, replicas=False)  # an earlier standby must be gone
        await self._dedicated.start_standby(
            entry, self._track(entry, primary_actor_name(entry.name), process), node
        )

    def avoid_new_replicas(self, before: DatabaseEntry, entry: DatabaseEntry) -> None:
        """Have clients read elsewhere until the dedicated replicas that a move has added have started."""
        for replica in entry.route.replicas:
            if replica not in before.route.replicas:
                self._dedicated.avoid_until_started(replica.process)

    async def relocate_dedicated_actor(self, entry: DatabaseEntry, actor: str, avoid: str, node: str) -> None:
        """Restart a dedicated primary or replica on a node other than `avoid`, and preferably on `node`."""
        try:
            await self._dedicated.relocate(
                entry, self._track(entry, actor, entry.process_of(actor)), avoid, node
            )
        except BaseException:
            self.restart_database_actors(entry.name)
            raise

    async def ensure_recovery_point(self, entry: DatabaseEntry) -> DatabaseEntry:
        """Record where the archive of a recovered system's database ends, unless that is known. Return its entry."""
        if entry.last_cold_storage_recovery != UNREAD_RECOVERY_POINT:
            return entry
        point = await self._rebuilder.read_recovery_point(entry)
        await self._databases.record_database_rebuild(entry, point)
        entry = msgspec.structs.replace(entry, last_cold_storage_recovery=point)
        if point.problem:  # the status names the databases that fail to start
            entry = await self._databases.commit_entry(entry.with_state(DatabaseState.RECOVERING))
            self.schedule_reconcile(entry.name)
        return entry

    async def ensure_log_bootstrapped(self, entry: DatabaseEntry) -> DatabaseEntry:
        """Give a database followers and a log, unless it has them. Return its current entry."""
        if entry.members is None:
            entry = await self.ensure_recovery_point(entry)
            await self._rebuilder.upload_recovery_epoch_start(entry)
            entry = await self._databases.commit_entry(
                entry, await self._bootstrapper.create_initial_membership(entry)
            )
        if entry.state in (DatabaseState.CREATING, DatabaseState.RECOVERING):
            await self._bootstrapper.bootstrap_if_needed(entry)
        return entry

    @contextlib.asynccontextmanager
    async def prepare_database_wake(
        self, entry: DatabaseEntry, *, briefly: bool = False
    ) -> AsyncGenerator[DatabaseEntry]:
        """Reserve a place for a waking database's primary, and yield its catalogue entry, marked as active.

        The caller commits the entry inside the `with` block. With automatic placement, a database that wakes
        only `briefly` gets no dedicated actors, because that would start several processes.
        """
        # Stop unwanted actors first. After the commit, a later registry would take them for wanted.
        await self._close_unwanted_guests(entry.name)
        entry = await self.ensure_log_bootstrapped(entry)
        nodes = await self._node_monitor.nodes_eligible_for_actors(cached=True)
        regions = await self._node_monitor.regions(cached=True)
        actor = primary_actor_name(entry.name)
        entry = entry_with_added_replica_regions(entry, regions).with_state(DatabaseState.ACTIVE)
        host = ""
        mode = effective_placement_mode(entry.placement_mode, self._config)
        is_dedicated = await self._should_wake_in_dedicated_actors(mode, len(nodes), briefly=briefly)
        # In an outage, the caller may have waited for the standby already, and a new process takes seconds more.
        is_displaced = (
            is_dedicated
            and mode is not PlacementMode.ISOLATED
            and await self._locations.is_in_outage(database_wish(entry, actor))
        )
        if is_displaced or not is_dedicated:
            wish = self._wish(entry, actor, node=self.node_with_file.get(entry.database_id, ""))
            try:
                host = await self._host_pool.choose_host(actor, wish, may_wait=not is_displaced)
            except Overloaded:
                if not (is_displaced and await self._locations.is_head_up()):
                    raise
        entry = entry.with_host_actor_assignments({actor: host} if host else {})
        with self._awake.reserve_slot(entry.primary_process):
            yield entry
        if is_displaced and host:
            self._locations.displace(entry.database_id)

    async def _should_wake_in_dedicated_actors(
        self, mode: PlacementMode, nodes: int, *, briefly: bool
    ) -> bool:
        """Return whether a waking database should get dedicated actors instead of sharing a host actor.

        With automatic placement it gets them only if all databases, awake or not, fit within the limit on
        dedicated databases. With more databases wakes are frequent, and dedicated actors take seconds to start,
        so they are kept for the busy ones.
        """
        if mode is not PlacementMode.AUTO:
            return mode.is_dedicated
        slots = host_placement.max_databases_with_own_actors(self._config, nodes)
        if briefly or len(self._awake.entries_by_name) > slots:
            return False
        return (
            await self._databases.catalogue.count_databases() <= slots
            and self._awake.dedicated_slot_count < slots
        )

    async def reconcile(self, name: str, *, replicas: bool = True) -> None:
        """Make a database's actors and route match the catalogue.

        On failure, schedule a background retry and raise. With `replicas` false only the primary is changed,
        and the caller must reconcile the replicas later. A dedicated actor that must wait in the start queue
        starts in the background.
        """
        try:
            entry = self._awake.entries_by_name.get(name)
            if entry is not None and entry.state is DatabaseState.RECOVERING:
                async with self.prepare_database_wake(entry) as active:
                    entry = await self._databases.commit_entry(active)
            if entry is None:
                self._publisher.mark_route_changed(name)
                await self._close_unwanted_guests(name)
                return
            await self._close_unwanted_guests(name, only=primary_actor_name(name))
            await self._open_guest(entry, primary_actor_name(name))
            self._publisher.mark_route_changed(name)
            if replicas:
                await self._send_limits(entry)
                await self._reconcile_replicas(entry)
        except BaseException:  # the caller may have been cancelled
            self.schedule_reconcile(name)
            raise

    async def reconcile_without_new_replicas(self, name: str) -> None:
        """Close a database's unwanted guests and start its primary. New replicas, which may wait for room, follow."""
        self.schedule_reconcile(name)
        await self._close_unwanted_guests(name)
        await self.reconcile(name, replicas=False)

    async def reconcile_moved_primaries(self, entries: Sequence[DatabaseEntry], source: str) -> None:
        """Do as `reconcile` for primaries that have left the host `source`, with one message to each host.

        The primaries stay unopened.
        """
        await self._host_pool[source].send_actor_assignments(
            stop=tuple(primary_actor_name(one.name) for one in entries)
        )
        by_host: dict[str, list[PrimaryConfig]] = {}
        for entry in entries:
            by_host.setdefault(entry.primary_process, []).append(primary_config(entry))
        await asyncio.gather(
            *(
                self._host_pool[host].send_actor_assignments(tuple(configs), is_awaited=False)
                for host, configs in by_host.items()
            )
        )
        for entry in entries:
            actor, host = primary_actor_name(entry.name), entry.primary_process
            # The old primary may still serve. If it lacks the limits, sending them to the new one fences it.
            old = self.find_primary(entry.name)
            limits_version = old.limits_version if old else entry.limits.version
            self._guests[entry.name] = [
                TrackedGuest(entry.name, actor, host, entry.database_id, True, limits_version)
            ]
            self._publisher.mark_route_changed(entry.name)
        self._host_pool.notify_slot_waiters()

    def has_only_hosted_primary(self, entry: DatabaseEntry) -> bool:
        """Return whether a database's primary runs in a host, and no other actor of the database may be running."""
        guests = self._guests.get(entry.name, ())
        return len(entry.hosts_by_actor) == len(guests) == 1 and guests[0].is_wanted_by(entry)

    async def start_hosted_replica(self, entry: DatabaseEntry, region: str) -> DatabaseEntry:
        """Start a database's replica in a host of `region`, unless it must wait. Return the catalogue entry."""
        actor = replica_actor_name(entry.name, region)
        wish = self._wish(entry, actor)
        if await self._host_pool.choose_region(wish) != region:
            return entry
        host = await self._host_pool.choose_host(actor, wish)
        with self._awake.reserve_slot(host):
            if await self._is_primary_opening_beside(entry, host):
                return entry
            entry = await self._databases.commit_entry(
                entry.with_host_actor_assignments(entry.hosts_by_actor | {actor: host})
            )
        try:
            await self._open_guest(entry, actor)
        finally:
            self._publisher.mark_route_changed(entry.name)
        return entry

    async def _is_primary_opening_beside(self, entry: DatabaseEntry, host: str) -> bool:
        """After a failover, such a primary is about to take the file that a replica in `host` would lock again."""
        node = self._locations.live_node_of(host)
        if node is None or node != self._locations.live_node_of(entry.primary_process):
            return False
        with contextlib.suppress(Error):
            trouble = await self._cluster.actor_proxy(
                Primary,
                primary_actor_name(entry.name),
                process=entry.primary_process,
                seconds=limits.LIVENESS_CHECK_TIMEOUT_SECONDS,
            ).trouble()
            return trouble is not None
        return True

    async def close_hosted_replica(self, entry: DatabaseEntry, actor: str) -> None:
        others = {name: host for name, host in entry.hosts_by_actor.items() if name != actor}
        await self._databases.commit_entry(entry.with_host_actor_assignments(others))
        await self.reconcile_without_new_replicas(entry.name)

    async def _send_limits(self, entry: DatabaseEntry) -> None:
        """Send a database's limits to its primary, unless the primary is known to have them."""
        primary = self.find_primary(entry.name)
        if primary is not None and primary.is_started and primary.limits_version != entry.limits.version:
            if self._locations.is_lost(primary.process):
                raise Unreachable(primary.actor, "its node is lost")  # the failover needs the lock
            # A host first waits for the lease of an earlier primary.
            seconds = (
                limits.ACTOR_CALL_TIMEOUT_SECONDS
                if entry.is_hosted
                else limits.LIVENESS_CHECK_TIMEOUT_SECONDS
            )
            proxy = self._cluster.actor_proxy(
                Primary, primary.actor, process=primary.process, seconds=seconds
            )
            await self._locations.unless_lost(
                primary.process, proxy.set_limits(entry.database_id, entry.limits)
            )
            primary.limits_version = entry.limits.version

    async def _reconcile_replicas(self, entry: DatabaseEntry) -> None:
        await self._close_unwanted_guests(entry.name)
        for actor in entry.processes_by_actor:
            await self._open_guest(entry, actor)
        for region in _regions_missing_always_on_replica(entry):
            entry = await self.start_hosted_replica(entry, region)

    async def _open_guest(self, entry: DatabaseEntry, actor: str) -> None:
        guest = self._track(entry, actor, entry.process_of(actor))
        await self._pool_of(guest.process).open_guest(entry, guest)

    def _track(self, entry: DatabaseEntry, actor: str, process: str) -> TrackedGuest:
        guests = self._guests.setdefault(entry.name, [])
        guest = next((one for one in guests if (one.actor, one.process) == (actor, process)), None)
        if guest is None:
            guest = TrackedGuest(entry.name, actor, process, entry.database_id, False, entry.limits.version)
            guests.append(guest)
        return guest

    def _wish(self, entry: DatabaseEntry, actor: str, node: str = "") -> Wish:
        return self._locations.informed(database_wish(entry, actor)._replace(node=node))

    async def _close_unwanted_guests(self, name: str, only: str = "") -> None:
        entry = self._awake.entries_by_name.get(name)
        guests = self._guests.get(name, [])
        for guest in [*guests]:
            if only in ("", guest.actor) and not guest.is_wanted_by(entry):
                # If this registry died before the kill, the next one would keep a stopped primary that it still wants.
                is_final = entry is None or entry.primary_process != guest.process
                guest.database_id = ""
                await self._close_guest(guest, gracefully=is_final and guest.is_primary)
                guests.remove(guest)
        if not guests:
            self._guests.pop(name, None)

    async def _close_guest(self, guest: TrackedGuest, *, gracefully: bool) -> None:
        await self._pool_of(guest.process).close_guest(guest, gracefully=gracefully)


def entry_with_added_replica_regions(entry: DatabaseEntry, regions: Iterable[str]) -> DatabaseEntry:
    """Return a database's entry with a replica added in each of `regions` that its replication setting asks for.

    A region whose nodes are down keeps its replica.
    """
    replicas = ReplicationSetting.parse(entry.replication).wanted_replica_regions(
        only_allowed({*regions, *entry.replica_regions}, entry.allowed_regions)
    )
    return msgspec.structs.replace(entry, replica_regions=replicas).with_host_actor_assignments(
        entry.hosts_by_actor
    )


def has_always_on_replicas(entry: DatabaseEntry) -> bool:
    """Return whether a database's replicas always run while it is awake, even in shared host actors.

    Other replicas in host actors start on demand.
    """
    return ReplicationSetting.parse(entry.replication).mode is ReplicationMode.STATIC


def _regions_missing_always_on_replica(entry: DatabaseEntry) -> tuple[str, ...]:
    return entry.on_demand_regions if has_always_on_replicas(entry) else ()
