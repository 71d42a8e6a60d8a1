"""Makes the cluster match the catalogue, one database at a time. Every step is safe to repeat."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from itertools import filterfalse
from typing import Final

import msgspec

from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.awake import (
    primary_config,
    primary_or_replica_config,
    region_of_replica,
)
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.followers.rebuilding import DatabaseRebuilder
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.hosts import HostPool
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.actors.registry.placement.start_queue import CONCURRENT_STARTS_PER_NODE, ActorStartQueue
from raylite.actors.registry.placement.supervisor import Supervision, Supervisor
from raylite.actors.registry.supervision.liveness import ActorFailure
from raylite.actors.service.service import ActorService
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
from raylite.runtime.platform import log
from raylite.runtime.platform.work_queue import WorkQueue
from raylite.runtime.ports.cluster import Cluster

_RECONCILE_RETRY_BACKOFF: Final = Backoff(0.2, 2 * limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS)


@dataclasses.dataclass(eq=False, slots=True)
class TrackedDatabaseActor:
    """A record of a primary or replica that may be running. An empty `database_id` means that it must stop."""

    actor_name: str
    process: str
    database_id: str
    is_started: bool = False
    limits_version: int = 0


class DatabaseActorReconciler:
    """Starts and stops primaries and replicas, dedicated or hosted, until they match the catalogue.

    Invariant: every primary or replica that may be running has a `TrackedDatabaseActor`, unless its host
    actor is about to receive the complete list of its assignments. A stale actor therefore stops before
    another database takes its name.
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
        self._before_kill = before_kill
        self._databases = databases
        self._awake = databases.awake_databases
        self._cluster = cluster
        self._host_pool = hosts
        self._supervision = supervision
        self._locations = supervision.locations
        self._node_monitor = surveyor
        self._bootstrapper = bootstrapper
        self._rebuilder = rebuilding
        self._publisher = route_publisher
        self._config = config
        self._spawn_task = queue.spawn
        self._tracked_actors: dict[str, list[TrackedDatabaseActor]] = {}
        self.node_with_file: dict[str, str] = {}
        """By database id, the node on which the primary of a new fork or of a renamed database should start."""
        limit, backoff = limits.MAX_DATABASES_RECONCILED_AT_ONCE, _RECONCILE_RETRY_BACKOFF
        self._lane = queue.lane("database {!r} could not start", self._lock_and_reconcile, limit, backoff)
        self._abandoned = queue.lane("{} could not be stopped", self._kill_abandoned_actor, limit, backoff)
        self._start_queue = ActorStartQueue(cluster, self.schedule_reconcile, queue.spawn)

    async def adopt_running_actors(self) -> None:
        """Record and reconcile the actors left by an earlier registry, which may have died at any step."""
        running = dict.fromkeys(await self._cluster.process_names())
        await self._host_pool.locate_running_hosts(running)
        await self._track_wanted_actors(running.__contains__)
        self.stop_unless_wanted(running)
        self._spawn_task(self._avoid_starting_replicas(running))

    async def _avoid_starting_replicas(self, actors: Iterable[str]) -> None:
        with contextlib.suppress(Error):
            for actor in actors:
                if (
                    actor.startswith("replica:")
                    and (await self._cluster.actor_process_state(actor)).is_starting
                ):
                    self.avoid_until_started(actor)

    async def adopt_without_head(self) -> None:
        """Assume that the catalogue's actors run. Look for others in the background, once Ray's head responds."""

        async def find_others() -> None:
            while True:
                with contextlib.suppress(Error):
                    return self.stop_unless_wanted(await self._cluster.process_names())
                await asyncio.sleep(limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS)

        await self._track_wanted_actors(lambda _: True)
        self._spawn_task(find_others())

    async def _track_wanted_actors(self, is_running: Callable[[str], bool]) -> None:
        await self._host_pool.adopt_existing_hosts()  # each host gets a complete list
        for name, entry in self._awake.entries_by_name.items():
            self._tracked_actors[name] = [
                TrackedDatabaseActor(
                    actor, process, entry.database_id, entry.is_hosted or is_running(process)
                )
                for actor, process in entry.processes_by_actor.items()
            ]
            if not entry.is_hosted or entry.limits.version or _regions_missing_always_on_replica(entry):
                self.schedule_reconcile(name)

    def stop_unless_wanted(self, running: Iterable[str]) -> None:
        for actor in filterfalse(is_host, running):
            self.mark_actors_possibly_running(database_of_actor(actor), (actor,))
            self.schedule_reconcile(database_of_actor(actor))

    def find_tracked_primary_actor(self, name: str) -> TrackedDatabaseActor | None:
        """Return the reconciler's record of a database's primary, or None.

        Each move or restart creates a new object.
        """
        return next(
            (
                instance
                for instance in self._tracked_actors.get(name, ())
                if instance.actor_name == primary_actor_name(name)
            ),
            None,
        )

    async def start_postponed_replicas(self, entry: DatabaseEntry) -> None:
        """Reconcile a database in the background if one of its replicas has waited for its region or its primary."""
        tracked = self._tracked_actors.get(entry.name, ())
        missing = [replica_actor_name(entry.name, one) for one in _regions_missing_always_on_replica(entry)]
        for actor in (*missing, *(one.actor_name for one in tracked if not one.is_started)):
            if not await self._is_postponed(actor):
                self.schedule_reconcile(entry.name)

    def has_host_applied_full_assignments(self, entry: DatabaseEntry) -> bool:
        """Return whether the host actor of a database's primary is in step with this registry.

        A new registry sends each host actor the complete list of primaries and replicas to run. Until it is
        applied, that list may still restart the primary. The result is True for a primary with its own process.
        """
        return not entry.is_hosted or self._host_pool[entry.primary_process].has_applied_full_assignments

    def is_lost(self, process: str) -> bool:
        """Return whether the node of a host or dedicated actor is silent, so that a call would only time out."""
        return self._locations.is_lost(process)

    def schedule_reconcile(self, name: str) -> None:
        """Reconcile a database in the background, and retry until that succeeds."""
        self._lane.add(name)

    async def _lock_and_reconcile(self, name: str) -> None:
        async with self._databases.lock_database_name(name):
            await self.reconcile(name)

    # The caller of each of the following methods holds the database's lock.

    def mark_actors_possibly_running(self, name: str, actors: Iterable[str]) -> None:
        """Record dedicated actors that may be running. The next `reconcile` stops those that should not."""
        instances = self._tracked_actors.setdefault(name, [])
        known = {
            instance.actor_name for instance in instances if not is_host(instance.process)
        } | self._abandoned.pending.keys()
        instances += [TrackedDatabaseActor(actor, actor, "") for actor in actors if actor not in known]

    def restart_database_actors(self, name: str) -> None:
        """Restart a database's primary and replicas in the background, if the catalogue still has them."""
        for instance in self._tracked_actors.get(name, ()):
            instance.database_id = ""
        self.schedule_reconcile(name)

    async def stop_primary(self, name: str) -> None:
        """Stop a database's primary. The next `reconcile` starts it again, if the catalogue still has it."""
        instances = self._tracked_actors.get(name, [])
        for instance in [one for one in instances if one.actor_name == primary_actor_name(name)]:
            instance.database_id = ""
            await self._stop_actor(instance, gracefully=True)
            if not is_host(instance.process):  # a host's next complete list could start its guest again
                instances.remove(instance)

    def abandon_dedicated_actors(self, name: str) -> None:
        """Kill the dedicated actors of a database that has failed over. That needs Ray's head, so nothing waits."""
        instances = self._tracked_actors.get(name, [])
        for instance in [one for one in instances if not is_host(one.process)]:
            instances.remove(instance)
            self._supervision.forget(instance.actor_name)
            self._abandoned.add(instance.actor_name)

    async def _kill_abandoned_actor(self, actor: str) -> None:
        """Stop the actor first. A replica that cannot be killed yet would keep its file and its clients."""
        await self._databases.catalogue.check_lease()
        await self._stop_actor(TrackedDatabaseActor(actor, actor, ""), gracefully=True)
        self.schedule_reconcile(database_of_actor(actor))

    async def start_standby_primary(self, entry: DatabaseEntry, node: str) -> None:
        """Start a primary in its own process, to take over from the database's primary in a host actor.

        It waits until the old primary unlocks the database's directory. The next `reconcile` keeps it if the
        catalogue has recorded the move, and otherwise stops it.
        """
        await self.reconcile(entry.name, replicas=False)  # an earlier standby must be gone
        instance = TrackedDatabaseActor(
            primary_actor_name(entry.name), primary_actor_name(entry.name), entry.database_id
        )
        if entry.name in map(database_of_actor, self._abandoned.pending):
            raise Unreachable(instance.actor_name, "the previous processes have not been stopped yet")
        self._tracked_actors.setdefault(entry.name, []).append(instance)
        config = primary_config(entry, 2 * limits.ACTOR_START_TIMEOUT_SECONDS)
        await self._cluster.start_process(
            instance.process, self._wish(entry, instance.actor_name, node=node), config
        )
        instance.is_started = True
        standby = self._cluster.actor_proxy(
            Primary, instance.actor_name, seconds=limits.ACTOR_START_TIMEOUT_SECONDS
        )
        await self._locations.unless_lost(entry.primary_process, standby.status())

    def avoid_until_started(self, replica: str) -> None:
        """Have clients read elsewhere until a dedicated replica's next process has started."""
        self._spawn_task(self._publisher.avoid_until_started(replica))

    async def relocate_dedicated_actor(self, entry: DatabaseEntry, actor: str, avoid: str, node: str) -> None:
        """Restart a primary or replica that has its own process on a node other than `avoid`.

        For a primary, `node` is the preferred destination.
        """
        is_primary = actor == primary_actor_name(entry.name)
        try:
            await self._stop_actor(TrackedDatabaseActor(actor, actor, ""), gracefully=is_primary)
            if not is_primary:
                self.avoid_until_started(actor)
            await self._start_process(entry, actor, self._wish(entry, actor, node=node, avoid=avoid))
        except BaseException:
            self.restart_database_actors(entry.name)
            raise
        log.write_log_event(log.event_of(actor, "moved", f"off node {avoid[:8]}"))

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
        await self._stop_unwanted_actors(entry.name)
        entry = await self.ensure_log_bootstrapped(entry)
        nodes = await self._node_monitor.nodes_eligible_for_actors(cached=True)
        regions = await self._node_monitor.regions(cached=True)
        actor = primary_actor_name(entry.name)
        entry = entry_with_added_replica_regions(entry, regions).with_state(DatabaseState.ACTIVE)
        host = ""
        self._locations.displaced.pop(entry.name, None)  # of an earlier wake, or of a deleted namesake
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
        if is_displaced and host and mode is PlacementMode.AUTO:
            self._locations.displaced[entry.name] = 0.0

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
                await self._stop_unwanted_actors(name)
                return
            await self._stop_unwanted_actors(name, only=primary_actor_name(name))
            await self._start_actor(entry, primary_actor_name(name))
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
        await self._stop_unwanted_actors(name)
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
            old = self.find_tracked_primary_actor(entry.name)
            limits_version = old.limits_version if old else entry.limits.version
            self._tracked_actors[entry.name] = [
                TrackedDatabaseActor(actor, host, entry.database_id, True, limits_version)
            ]
            self._publisher.mark_route_changed(entry.name)
        self._host_pool.notify_slot_waiters()

    def has_only_hosted_primary(self, entry: DatabaseEntry) -> bool:
        """Return whether a database's primary runs in a host, and no other actor of the database may be running."""
        tracked = self._tracked_actors.get(entry.name, ())
        return len(entry.hosts_by_actor) == len(tracked) == 1 and (
            tracked[0].process,
            tracked[0].database_id,
        ) == (entry.primary_process, entry.database_id)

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
            await self._start_actor(entry, actor)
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
        primary = self.find_tracked_primary_actor(entry.name)
        if primary is not None and primary.is_started and primary.limits_version != entry.limits.version:
            if self._locations.is_lost(primary.process):
                raise Unreachable(primary.actor_name, "its node is lost")  # the failover needs the lock
            # A host first waits for the lease of an earlier primary.
            seconds = (
                limits.ACTOR_CALL_TIMEOUT_SECONDS
                if entry.is_hosted
                else limits.LIVENESS_CHECK_TIMEOUT_SECONDS
            )
            proxy = self._cluster.actor_proxy(
                Primary, primary.actor_name, process=primary.process, seconds=seconds
            )
            await self._locations.unless_lost(
                primary.process, proxy.set_limits(entry.database_id, entry.limits)
            )
            primary.limits_version = entry.limits.version

    async def _reconcile_replicas(self, entry: DatabaseEntry) -> None:
        await self._stop_unwanted_actors(entry.name)
        for actor in entry.processes_by_actor:
            await self._start_actor(entry, actor)
        for region in _regions_missing_always_on_replica(entry):
            entry = await self.start_hosted_replica(entry, region)

    async def _start_actor(self, entry: DatabaseEntry, actor: str) -> None:
        process = entry.process_of(actor)
        instances = self._tracked_actors.setdefault(entry.name, [])
        instance = next(
            (one for one in instances if (one.actor_name, one.process) == (actor, process)),
            None,
        )
        if instance is None:
            instances.append(
                instance := TrackedDatabaseActor(
                    actor, process, entry.database_id, limits_version=entry.limits.version
                )
            )
        if not entry.is_hosted:
            instance.is_started = instance.is_started or await self._start_dedicated_actor(entry, actor)
            if instance.is_started and actor not in self._supervision.supervisors:
                Supervisor(actor, self._supervision, self._restart_dedicated_actor)
        elif not instance.is_started:
            await self._host_pool[process].send_actor_assignments(
                start=(primary_or_replica_config(entry, actor),)
            )
            instance.is_started = True

    async def _start_dedicated_actor(self, entry: DatabaseEntry, actor: str) -> bool:
        """Start a primary or replica as a Ray actor of its own, and return True.

        If too many actors are starting, queue it and return False. Its database is reconciled again later.
        """
        if await self._is_postponed(actor):
            self._start_queue.remove(actor)
            return False
        max_starts = sum(
            max(CONCURRENT_STARTS_PER_NODE, node.cpus)
            for node in await self._node_monitor.nodes_eligible_for_actors(cached=True)
        )
        if actor in self._abandoned.pending or not self._start_queue.try_acquire_start_slot(
            actor, max_starts
        ):
            return False
        try:
            if actor == primary_actor_name(entry.name):
                wish = self._wish(entry, actor, node=self.node_with_file.get(entry.database_id, ""))
            else:
                wish = self._wish(entry, actor, avoid=self._locations.nodes.get(entry.primary_process, ""))
            await self._start_process(entry, actor, wish)
        except BaseException:
            self._start_queue.remove(actor)
            raise
        self._start_queue.release_slot_when_up(actor)
        if actor == primary_actor_name(entry.name):
            self.node_with_file.pop(entry.database_id, None)
        return True

    def _wish(self, entry: DatabaseEntry, actor: str, node: str = "", avoid: str = "") -> Wish:
        return self._locations.informed(database_wish(entry, actor)._replace(node=node, avoid=avoid))

    async def _is_postponed(self, actor: str) -> bool:
        """A replica waits for its region. Elsewhere it would serve nobody, and a cut-off one may still serve."""
        return actor.startswith("replica:") and await self._locations.is_region_down(region_of_replica(actor))

    async def _start_process(self, entry: DatabaseEntry, actor: str, wish: Wish) -> None:
        await self._cluster.start_process(
            entry.process_of(actor), wish, primary_or_replica_config(entry, actor)
        )

    async def _restart_dedicated_actor(self, supervisor: Supervisor, failure: ActorFailure) -> bool:
        actor = supervisor.name
        name = database_of_actor(actor)
        async with self._databases.lock_database_name(name):
            entry = self._databases.find_active_database(name)
            instances = self._tracked_actors.get(name, [])
            old = next((one for one in instances if (one.actor_name, one.process) == (actor, actor)), None)
            # Meanwhile the database may have hibernated or moved, or a move may have restarted the actor.
            # A later actor of this name has its own supervisor. The pid would not show it before it has a process.
            if (
                supervisor.has_ended.is_set()
                or not (entry and old and old.is_started and old.database_id == entry.database_id)
                or entry.processes_by_actor.get(actor) != actor
                or await self._is_postponed(actor)
                or (await self._cluster.actor_process_state(actor)).pid != failure.process_state.pid
            ):
                return False
            instances[instances.index(old)] = dataclasses.replace(old)
            await self._cluster.kill_actor(actor)
            await self._start_process(
                entry, actor, self._wish(entry, actor, avoid=failure.process_state.node)
            )
        return True

    async def _stop_unwanted_actors(self, name: str, only: str = "") -> None:
        entry = self._awake.entries_by_name.get(name)
        instances = self._tracked_actors.get(name, [])
        wanted = (
            {(actor, host, entry.database_id) for actor, host in entry.processes_by_actor.items()}
            if entry
            else set()
        )
        for instance in [*instances]:
            if (
                only in ("", instance.actor_name)
                and (instance.actor_name, instance.process, instance.database_id) not in wanted
            ):
                # If this registry died before the kill, the next one would keep a stopped primary that it still wants.
                is_final = entry is None or entry.is_hosted
                instance.database_id = ""
                await self._stop_actor(
                    instance, gracefully=is_final and instance.actor_name == primary_actor_name(name)
                )
                instances.remove(instance)
        if not instances:
            self._tracked_actors.pop(name, None)

    async def _stop_actor(self, instance: TrackedDatabaseActor, *, gracefully: bool) -> None:
        if is_host(instance.process):
            await self._host_pool.close_guest(instance.actor_name, instance.process)
            return
        self._start_queue.remove(instance.actor_name)
        is_lost = self._locations.is_lost(instance.actor_name)
        if gracefully and not is_lost:
            # The primary releases its lease, and tells its clients which requests it has not received. A killed
            # process could still swallow a request that is meant for the next primary of this name.
            with contextlib.suppress(Error):
                await self._cluster.actor_proxy(
                    ActorService, instance.actor_name, seconds=limits.LIVENESS_CHECK_TIMEOUT_SECONDS
                ).stop()
        if not is_lost:
            await self._before_kill(instance.actor_name)
        await self._cluster.kill_actor(instance.actor_name)
        self._supervision.forget(instance.actor_name)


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
