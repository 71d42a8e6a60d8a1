"""The registry actor: the control plane, which decides which databases exist and where they run.

Its catalogue is itself a database of the system, so it is as durable as the others. It is on no query's path.
See docs/internals/architecture.md.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from raylite.actors.registry.catalogue.backups import BackupLog
from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.catalogue.gateways import GatewayStore
from raylite.actors.registry.catalogue.primary import CataloguePrimary
from raylite.actors.registry.catalogue.settings import record_settings
from raylite.actors.registry.catalogue.tokens import TokenStore
from raylite.actors.registry.draining.draining import DrainCoordinator
from raylite.actors.registry.draining.evacuation import NodeEvacuator
from raylite.actors.registry.erasure.eraser import Eraser
from raylite.actors.registry.erasure.remains import Remains
from raylite.actors.registry.failover.failover import Failover
from raylite.actors.registry.failover.own_health import OwnHealth
from raylite.actors.registry.failover.standby_keeper import StandbyKeeper
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.followers.calls import FollowerClient
from raylite.actors.registry.followers.rebuilding import DatabaseRebuilder
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.followers.vacancies import Vacancies
from raylite.actors.registry.lifecycle.archive_check import is_fully_archived
from raylite.actors.registry.lifecycle.deletion import DatabaseDeleter
from raylite.actors.registry.lifecycle.expiry import HistoryExpirer
from raylite.actors.registry.lifecycle.gateways import GatewayKeeper
from raylite.actors.registry.lifecycle.hibernation import Hibernator
from raylite.actors.registry.lifecycle.new_regions import NewRegions
from raylite.actors.registry.lifecycle.relocation import Relocator
from raylite.actors.registry.lifecycle.removal import ColdStorageRemover, FollowerDataRemover
from raylite.actors.registry.lifecycle.renaming import DatabaseRenamer
from raylite.actors.registry.lifecycle.waking import DatabaseWaker
from raylite.actors.registry.overview import ClusterOverviewBuilder
from raylite.actors.registry.placement.balancer import PlacementBalancer
from raylite.actors.registry.placement.hosts import HostPool
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.moves import PRIMARY_DRAIN_TIMEOUT_SECONDS, DatabaseMover
from raylite.actors.registry.placement.placer import PLACEMENT_INTERVAL_SECONDS, Placer
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.actors.registry.placement.supervisor import Supervision
from raylite.actors.registry.placement.versions import MessageVersionCounter
from raylite.actors.registry.repair.audit import FollowerLogAudit, member_follower_names
from raylite.actors.registry.repair.membership import MembershipRepair
from raylite.actors.registry.repair.reconciler import FollowerReconciler
from raylite.actors.registry.supervision.liveness import FailureDetector
from raylite.actors.registry.supervision.node_watch import NodeWatch
from raylite.actors.registry.usage.collector import UsageCollector
from raylite.actors.service.metrics import MetricSample
from raylite.policies.backoff import Backoff
from raylite.policies.failover import NodeState, PrimaryReport
from raylite.policies.placement import location
from raylite.policies.placement.followers import choose_primary_region, survival
from raylite.policies.placement.location import ANYWHERE, LocationRequest
from raylite.policies.placement.replication import ReplicationSetting
from raylite.protocol import limits
from raylite.protocol import operations as ops
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.catalogue import DatabaseEntry, DatabaseState, Fork, PageOfDatabaseEntries
from raylite.protocol.config import lease_seconds_above_default
from raylite.protocol.database_limits import (
    NO_LIMITS,
    DatabaseLimits,
    LimitChanges,
    VersionedLimits,
    first_limits,
)
from raylite.protocol.errors import (
    DatabaseExists,
    DatabaseNotFound,
    Error,
    InvalidName,
    NoQuorum,
    NotAllowed,
    OutcomeUnknown,
    StorageFull,
    Unreachable,
    UnsupportedVersion,
)
from raylite.protocol.features.erasure import Erasure
from raylite.protocol.features.usage import UsageQuery, UsageRows
from raylite.protocol.gateways import GatewayOptions
from raylite.protocol.hosting import PlacementMode, ProcessReport, is_primary_or_replica
from raylite.protocol.jurisdictions import id_suffix_of, with_id_suffix
from raylite.protocol.names import checked_database_name
from raylite.protocol.quorum import Member, Members
from raylite.protocol.rebuilt import RebuiltDatabase, RecoveryPoint, RecoveryReport
from raylite.protocol.standby import ClusterView
from raylite.protocol.status import (
    ActorStatus,
    DatabaseFileCheck,
    DrainStatus,
    FollowerRepairProgress,
    LocationStatus,
    QueryInFlight,
    SystemOverview,
)
from raylite.protocol.system import (
    REGISTRY_ACTOR_NAME,
    FollowerLocation,
    PrimaryConfig,
    Settings,
    primary_actor_name,
    replica_actor_name,
)
from raylite.protocol.tokens import Token, TokenChanges, TokenCursor
from raylite.runtime.platform.machine import boottime, token_hex, wall_us
from raylite.runtime.platform.work_queue import Job, WorkQueue
from raylite.runtime.ports.cluster import ActorEnvironment, Cluster
from raylite.runtime.stream.handshake import Endpoint

CATALOGUE_OPEN_TIMEOUT_SECONDS: Final = 30.0
"""Time that a caller waits for the catalogue to open, with the default lease."""


class Registry:
    """The control plane. Its public coroutine methods are Ray calls.

    A change commits to the catalogue first. The `DatabaseActorReconciler` then makes the cluster match.

    Args:
        config: The configuration of the catalogue's primary.
        settings: The system's settings.
        environment: The cluster as an actor sees it.
        cluster: Starts, stops and calls actors.
        sites: Where the followers run.
        rebuilt: The catalogue's recovery point if the system was rebuilt from cold storage, or None.
        inherited: What the standby knows of the cluster, if this registry runs in the standby.
    """

    def __init__(
        self,
        config: PrimaryConfig,
        settings: Settings,
        environment: ActorEnvironment,
        cluster: Cluster,
        sites: Sequence[FollowerLocation],
        rebuilt: RecoveryPoint | None = None,
        inherited: tuple[ClusterView, NodeWatch] | None = None,
    ) -> None:
        self.catalogue_primary = catalogue_primary = CataloguePrimary(
            config,
            settings,
            environment,
            self,
            self._prepare_takeover,
            self._open_catalogue,
            self._collect_status_problems,
        )
        self._catalogue_id = config.database_id
        self._settings = settings
        self._cluster = cluster
        self._was_never_rebuilt = rebuilt is None
        spawn = catalogue_primary.spawn
        self._queue = queue = WorkQueue(spawn)
        self._catalogue = catalogue = Catalogue(self._catalogue_id, catalogue_primary.execute)
        self._token_store = TokenStore(catalogue)
        self._backups = BackupLog(catalogue.run_statement, settings)
        self._vacancies = Vacancies(catalogue)
        self._versions = MessageVersionCounter()
        self._databases = databases = DatabaseEntryStore(catalogue, self._on_catalogue_write_in_doubt)
        self._awake = databases.awake_databases

        self._node_monitor = surveyor = FollowerNodeMonitor(cluster, sites, settings.simulated_region_names)
        # A takeover waits out the previous primary's lease. Allow time for a second attempt.
        open_seconds = limits.ACTOR_START_TIMEOUT_SECONDS + 2 * lease_seconds_above_default(settings.config)
        self._detector = detector = FailureDetector(
            cluster, lambda: surveyor.follower_locations, open_seconds
        )
        self._publisher = RoutePublisher(
            self._awake, cluster, self._versions, detector, environment.actor_client.standby
        )
        self._inherited_view: ClusterView | None
        self._inherited_view, watch = inherited or (
            None,
            NodeWatch(
                cluster,
                self._probes_by_node,
                lambda: catalogue_primary.members,
                settings.config.lease_seconds,
            ),
        )
        self._locations = locations = ActorLocations(cluster, surveyor, watch, settings)
        self._follower_client = followers = FollowerClient(
            catalogue_primary.request_over_new_connection,
            catalogue_primary.dial,
            self._catalogue_id,
            watch.is_on_silent_node,
        )
        self._bootstrapper = bootstrapper = LogBootstrapper(
            followers,
            surveyor,
            settings.regions,
            watch.has_failed,
            lambda: member_follower_names(catalogue_primary.members),
            self._vacancies,
        )
        self._rebuilder = DatabaseRebuilder(
            catalogue, settings, self._catalogue_id, rebuilt, followers.send_request
        )
        self._usage_collector: UsageCollector = UsageCollector(
            databases, cluster, lambda: hosts.host_names, catalogue_primary.quorum_unix_time_us
        )
        self._supervision = supervision = Supervision(
            cluster,
            detector,
            locations,
            catalogue.check_lease,
            queue,
            self._on_report,
            self._hosted_actors_failing_to_close,
            self._awake.entries_by_name.get,
        )
        self._host_pool = hosts = HostPool(
            self._awake,
            self._versions,
            surveyor,
            supervision,
            settings,
            self._usage_collector.collect_last_reports,
        )
        self._reconciler = reconciler = DatabaseActorReconciler(
            databases,
            cluster,
            hosts,
            supervision,
            surveyor,
            bootstrapper,
            self._rebuilder,
            self._publisher,
            settings.config,
            queue,
            self._usage_collector.collect_last_reports,
        )

        self._waker = DatabaseWaker(databases, reconciler, spawn)
        self._log_audit = FollowerLogAudit(
            catalogue.list_page,
            self._followers_on_live_nodes,
            followers.send_request,
            self._repair_raft_membership,
            self._max_concurrent_repairs,
        )
        self._hibernator = Hibernator(
            databases,
            reconciler,
            cluster,
            settings,
            spawn,
            self._log_audit.record_database_follower_set,
        )
        self._membership_repair = MembershipRepair(databases, cluster, bootstrapper, self._vacancies, queue)
        self._follower_reconciler = FollowerReconciler(
            catalogue_primary,
            databases,
            surveyor,
            bootstrapper,
            self._waker,
            self._hibernator,
            self._log_audit,
            cluster,
        )
        moves = DatabaseMover(databases, reconciler, hosts, locations, cluster, surveyor)
        self._relocator = Relocator(
            databases, moves, hosts, self._waker, bootstrapper, cluster, locations, queue
        )
        self._balancer = PlacementBalancer(
            databases, moves, hosts, supervision, surveyor, settings.config, queue
        )
        self._failover = Failover(
            databases, supervision, hosts, reconciler, moves, self._balancer, self._publisher, queue
        )
        self._placer = Placer(
            databases, locations, hosts, moves, reconciler, self._balancer, self._publisher, cluster
        )
        self._own_health = OwnHealth(catalogue_primary, cluster, locations, queue)
        self._standby_keeper = StandbyKeeper(catalogue_primary, cluster, locations, surveyor, rebuilt)
        self._gateway_keeper = GatewayKeeper(
            GatewayStore(catalogue.run_statement), cluster, lambda: surveyor.follower_locations, settings
        )
        self._deleter = DatabaseDeleter(
            databases,
            reconciler,
            cluster,
            catalogue_primary.quorum_unix_time_us,
            self._waker,
            partial(is_fully_archived, followers, settings) if settings.cold else None,
        )
        self._data_remover = FollowerDataRemover(catalogue, followers.send_request, cold=bool(settings.cold))
        self._cold_remover = ColdStorageRemover(
            catalogue,
            self._data_remover,
            settings,
            catalogue_primary.quorum_unix_time_us,
            is_foreign=catalogue_primary.has_conflicting_archive,
        )
        self._renamer = DatabaseRenamer(
            databases, reconciler, moves, locations, self._balancer, self._relocator
        )
        self._remains = Remains(
            catalogue,
            self._cold_remover,
            surveyor,
            watch.is_on_silent_node,
            lambda: catalogue_primary.members,
            settings,
        )
        self._eraser = Eraser(
            catalogue,
            self._deleter,
            self._cold_remover,
            self._remains,
            surveyor,
            followers.send_request,
            self._usage_collector.erase,
            catalogue_primary.flush_to_cold_storage,
            catalogue_primary.quorum_unix_time_us,
            settings,
            queue,
        )
        self._expirer = HistoryExpirer(
            catalogue,
            settings,
            catalogue_primary.quorum_unix_time_us,
            self._follower_reconciler.awake_primary,
        )
        self._overview_builder = ClusterOverviewBuilder(
            databases, surveyor, followers, self._log_audit, followers.dial
        )

        self._is_catalogue_open = False
        self._catalogue_open_attempted = asyncio.Event()
        self._catalogue_open_error: StorageFull | UnsupportedVersion | None = None
        self._undelete_lock = asyncio.Lock()
        self._rebuild_lock = asyncio.Lock()
        self._data_removal: Job
        self._node_check = queue.every(
            limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS,
            self._check_nodes,
            "could not check the nodes and their followers",
        )
        self._drain_coordinator = DrainCoordinator(
            catalogue_primary,
            surveyor,
            NodeEvacuator(
                databases,
                moves,
                hosts,
                surveyor,
                self._publisher,
                cluster,
                settings,
                queue,
                self._placer,
                locations,
                reconciler,
            ),
            self._follower_reconciler,
            self._log_audit,
            cluster,
            settings,
            self._node_check.run_soon,
        )
        self._dead_nodes = queue.lane(
            "Ray's dead nodes could not be removed", self._remove_dead_nodes, 1, Backoff(3.0, 3.0)
        )

    def __repr__(self) -> str:
        return repr(self.catalogue_primary)

    def fence(self) -> None:
        self.catalogue_primary.fence()

    async def stop(self) -> None:
        """Stop the background tasks and the catalogue's primary. Other actors keep running."""
        self._follower_client.close()
        await self.catalogue_primary.stop()

    # Startup and background tasks

    async def ready(self) -> int:
        """Wait until the catalogue of databases is open, and return the epoch (Raft term) of its primary.

        If the catalogue has no quorum, wait a limited time for one, because killed followers restart quickly.
        Raises `Unreachable` if the catalogue does not open in time.
        """
        await self._wait_until_catalogue_open()
        until = boottime() + limits.CONFIRM_SECONDS
        while not self.catalogue_primary.has_quorum() and boottime() < until:  # noqa: ASYNC110 - no event marks a quorum
            await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
        return self.catalogue_primary.epoch

    async def _wait_until_catalogue_open(self) -> None:
        try:
            async with asyncio.timeout(
                CATALOGUE_OPEN_TIMEOUT_SECONDS + lease_seconds_above_default(self._settings.config)
            ):
                await self._catalogue_open_attempted.wait()
        except TimeoutError:
            found = "; ".join((await self.status()).problems)
            doing = found or (
                "the registry is still starting"
                if self.catalogue_primary.replicator
                else "another process has locked its directory"
            )
            raise Unreachable(
                "the registry", f"the catalogue of databases is not open yet ({doing})"
            ) from None
        if self._catalogue_open_error is not None:
            raise self._catalogue_open_error.with_traceback(None)

    async def _prepare_takeover(self) -> None:
        if view := self._inherited_view:
            self._node_monitor.assume_live_nodes(view.nodes)
            self._locations.nodes |= view.nodes_by_actor
        elif not self._settings.simulated_region_names:
            self._locations.nodes[REGISTRY_ACTOR_NAME] = self.catalogue_primary.environment.node().id
            self.catalogue_primary.spawn(self._own_health.run(lambda: self._standby_keeper.trouble))
            view = await self._standby_keeper.take_over()
        if view:
            self._locations.displaced |= dict.fromkeys(view.displaced, 0.0)
            self._locations.inherit_losses(view.losses_by_node)

    async def _open_catalogue(self) -> None:
        while True:
            try:
                await self._catalogue.migrate()
                await self._rebuilder.record_system_rebuild()
                await self._record_settings()
                await self._databases.load_awake_databases()
                await self._vacancies.load()
                self.catalogue_primary.backup_time_us = await self._backups.covered_until_us()
                self._host_pool.stored_residency_rules = await self._catalogue.residency_rules()
                moving = await self._catalogue.moving_database_names()
                break
            except NoQuorum:  # followers have gone since the takeover
                await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
            except (StorageFull, UnsupportedVersion) as error:
                # A restart would not help, so tell callers why.
                self._catalogue_open_error = error
                self._catalogue_open_attempted.set()
                await asyncio.sleep(limits.DISK_FULL_RETRY_SECONDS)
        self._versions.epoch = self.catalogue_primary.epoch
        if self._inherited_view:
            await self._reconciler.adopt_without_head()
        else:
            await self._reconciler.adopt_running_actors()
        self._is_catalogue_open = True
        self._catalogue_open_error = None
        self._catalogue_open_attempted.set()
        self._node_check.run_soon()
        for name in moving:
            self._relocator.schedule(name)
        for name in [*self._locations.displaced]:
            self._balancer.promote_later(name)
        for name in self._awake.entries_by_name:  # the system's placement may have changed
            self._balancer.schedule_placement_check(name)
        self._start_jobs()
        if not self._settings.simulated_region_names:
            self._start_failover_tasks()

    async def _record_settings(self) -> None:
        record = partial(record_settings, self._catalogue.run_statement, self._settings)
        try:
            await record()
        except (OutcomeUnknown, StorageFull):  # a system with a full disk must still open
            self._queue.every(limits.COLD_MAINTENANCE_SECONDS, record, "could not record the settings")

    def _start_jobs(self) -> None:
        queue, seconds = self._queue, limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS
        queue.spawn(self._publisher.run())
        check_routing = partial(self._publisher.check_routing_actor, self._catalogue.check_lease)
        queue.every(seconds, check_routing, "could not update the routing actor")
        regions = NewRegions(self._databases, self._reconciler, self._node_monitor)
        queue.every(seconds, regions.add_replicas, "could not add replicas in a new region")
        queue.every(seconds, self._gateway_keeper.check, "could not start the gateways")
        queue.every(
            lambda _: limits.HIBERNATED_LOG_AUDIT_PAUSE_SECONDS,
            self._log_audit.audit,
            "could not audit the followers",
        )
        self._data_removal = queue.every(
            seconds, self._drop_deleted_logs, "could not remove deleted databases from the followers"
        )
        for part in (
            self._cold_remover,
            self._eraser,
            self._expirer,
            self._drain_coordinator,
            self._usage_collector,
        ):
            part.start(queue)

    async def _drop_deleted_logs(self) -> None:
        if self._data_remover.may_have_databases_to_drop:
            await self._data_remover.drop_deleted_database_logs(
                await self._followers_on_live_nodes(), self.catalogue_primary.quorum_unix_time_us()
            )

    def _start_failover_tasks(self) -> None:
        spawn, every = self._queue.spawn, self._queue.every
        spawn(self._failover.run())
        every(
            limits.NODE_DRAIN_POLL_INTERVAL_SECONDS,
            self._host_pool.start_missing_hosts,
            "a host could not start",
        )
        every(PLACEMENT_INTERVAL_SECONDS, self._placer.start_postponed_actors, "an actor could not start")
        every(
            PLACEMENT_INTERVAL_SECONDS, self._placer.place_databases, "a database could not move to its place"
        )
        if self._inherited_view:
            replace = partial(self._standby_keeper.replace_failed_registry, self._detector)
            every(
                limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS, replace, "the registry could not be restarted"
            )
        else:
            spawn(self._locations.watch.run())
            spawn(self.catalogue_primary.environment.actor_client.standby.follow())
            self._standby_keeper.start(self._queue)
            every(
                PLACEMENT_INTERVAL_SECONDS,
                self._placer.place_routing_actor,
                "the routing actor could not move",
            )

    def _collect_status_problems(self) -> tuple[str, ...]:
        error = self._catalogue_open_error
        unopened = f"cannot open the catalogue: {error.summary}. {error.advice}" if error else ""
        own = (
            unopened,
            self.catalogue_primary.process_context.successor_watch.problem,
            self._standby_keeper.problem,
            self._overview_builder.unverified_fault_tolerance_warning,
            self._overview_builder.low_fault_tolerance_problem(self._follower_reconciler.last_error_message),
        )
        return (
            *filter(None, own),
            *self._node_monitor.problem_messages,
            *self._locations.watch.problem_messages,
            *self._queue.problem_messages,
            *(
                f"the databases that must stay in {', '.join(regions)} have no usable node there"
                for regions in sorted({one.allowed_regions for one in self._awake.entries_by_name.values()})
                if not self._node_monitor.has_node_in(regions)
            ),
        )

    async def _check_nodes(self) -> None:
        """Keep the followers running, even without a quorum. A check can wait long for Ray's head or a silent node."""
        check = asyncio.create_task(self._node_monitor.check_nodes_and_start_followers())
        try:
            while not check.done():
                await asyncio.wait([check], timeout=limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS)
                self._on_nodes_checked()
            check.result()
        finally:
            check.cancel()

    def _on_nodes_checked(self) -> None:
        monitor, watch = self._node_monitor, self._locations.watch
        working = {
            site.follower
            for site in monitor.follower_locations
            if site.node in monitor.last_live_nodes and not watch.has_failed(site.node)
        }
        self._membership_repair.set_working_followers(working)
        self._follower_reconciler.set_working_followers(working)
        if len(monitor.last_live_nodes) > 1:
            self._dead_nodes.add("")

    async def _remove_dead_nodes(self, _: str) -> None:
        states = self._locations.watch.states
        heard = [node for node, state in states.items() if state is not NodeState.LOST]
        has_quorum = await self.catalogue_primary.has_lease()
        if await self._cluster.remove_dead_nodes(heard if has_quorum else (), has_quorum=has_quorum):
            self._node_check.run_soon()

    def _on_catalogue_write_in_doubt(self, name: str) -> None:
        self._reconciler.schedule_reconcile(name)
        self._balancer.schedule_placement_check(name)

    def _on_report(self, process: str, report: ProcessReport) -> None:
        if not is_primary_or_replica(process):
            host = self._host_pool[process]
            self._balancer.on_host_report(host, report)
            report = msgspec.structs.replace(report, max_hosted_actors=host.max_hosted_actors)
        self._hibernator.on_report(process, report)

    def _hosted_actors_failing_to_close(self, host: str) -> tuple[str, ...]:
        return self._hibernator.actors_that_failed_to_close(host)

    async def _repair_raft_membership(self, entry: DatabaseEntry, gone: str) -> None:
        await self._follower_reconciler.repair_idle_database(entry, gone)

    async def _max_concurrent_repairs(self) -> int:
        return await self._follower_reconciler.max_concurrent_repairs()

    async def _followers_on_live_nodes(self) -> set[str]:
        return {site.follower for site in await self._node_monitor.followers_on_live_nodes()}

    # The standby

    def _probes_by_node(self) -> dict[str, list[str]]:
        monitor = self._node_monitor
        probes: dict[str, list[str]] = {}
        for site in monitor.follower_locations:
            if (
                site.node in monitor.last_live_nodes
                and site.follower not in monitor.followers_stopped_by_drain
            ):
                probes.setdefault(site.node, []).append(site.follower)
        for host in self._host_pool.hosts_in_use:
            probes.get(self._host_pool[host].node, []).append(host)
        return probes

    async def cluster_view(self) -> ClusterView | None:
        """Return what the standby needs for a takeover, or None while the catalogue is not open."""
        if not (self._is_catalogue_open and self._node_monitor.last_live_nodes):
            return None
        return ClusterView(
            tuple(self._node_monitor.last_live_nodes.values()),
            self._node_monitor.follower_locations,
            self.catalogue_primary.members,
            self.catalogue_primary.position,
            dict(self._locations.nodes),
            self._probes_by_node(),
            tuple(self._locations.displaced),
            self._locations.losses_by_node(),
        )

    async def view_and_health(self) -> tuple[ClusterView | None, PrimaryReport]:
        return await self.cluster_view(), self._own_health.report

    async def storage_endpoints(self) -> tuple[Members, list[tuple[Endpoint, list[str]]]] | None:
        """Return the catalogue's members, and a follower's endpoint and the actors of each watched node.

        Return None if this registry may know too few of them.
        """
        watch = self._locations.watch
        probes = self._probes_by_node()
        nodes = [(endpoint, probes[node]) for node, endpoint in watch.endpoints.items() if node in probes]
        return (
            (self.catalogue_primary.members, nodes)
            if self._is_catalogue_open and (watch.has_quorum or len(probes) == 1)
            else None
        )

    async def finish_changes(self) -> None:
        """Wait briefly for the changes in progress, whose callers would not learn the outcome after a stop."""
        await self._databases.finish_changes(PRIMARY_DRAIN_TIMEOUT_SECONDS)

    # Reading the catalogue

    async def lookup(self, name: str) -> DatabaseEntry:
        """Return the catalogue entry of the database with this id or name, or raise `DatabaseNotFound`.

        If the database's log has not been created on its followers yet, create it first.
        """
        await self.ready()
        entry = await self._catalogue.get_by_id_or_name(name)
        if entry.members is not None:
            return entry
        async with self._databases.lock_and_get_current_entry(entry) as entry:
            if entry.state is not DatabaseState.RECOVERING:
                return await self._reconciler.ensure_log_bootstrapped(entry)
            await self._reconciler.reconcile(entry.name)
            return await self._databases.get(entry.name)

    async def databases(self) -> list[DatabaseEntry]:
        """Return all databases, sorted by name. Use `list_database_page` if there may be many."""
        await self.ready()
        return await self._catalogue.list_databases()

    async def list_database_page(
        self, pattern: str, after: str, limit: int, offset: int = 0, awake: bool = False
    ) -> PageOfDatabaseEntries:
        """Return up to `limit` databases whose names match a GLOB pattern and sort after `after`.

        An empty pattern matches every name. `offset` skips matches, and `awake` leaves out hibernating databases.
        """
        await self.ready()
        entries = await self._catalogue.list_page(
            after, max(0, limit), pattern=pattern, offset=offset, awake=awake
        )
        return PageOfDatabaseEntries(
            tuple(entries), await self._catalogue.count_databases(pattern, awake=awake)
        )

    async def list_database_page_by_id(self, after: str, limit: int) -> list[DatabaseEntry]:
        """Return up to `limit` databases whose ids follow `after`. A rename moves no database to an earlier page."""
        await self.ready()
        return await self._catalogue.list_page_by_id(after, limit)

    async def locate_host_of_actor(self, actor: str) -> str:
        """Return the name of the host actor that runs a primary or replica, or "" if none does.

        This needs no quorum.
        """
        await self._wait_until_catalogue_open()
        return self._awake.host_actor_running(actor)

    async def locate_hosts_of_actors(self, actors: Sequence[str]) -> list[str]:
        await self._wait_until_catalogue_open()
        return [self._awake.host_actor_running(actor) for actor in actors]

    async def overview(self) -> SystemOverview:
        if has_quorum := self.catalogue_primary.has_quorum():
            try:
                await self._wait_until_catalogue_open()
            except Unreachable:  # the caller wants to know which actors are down
                has_quorum = False
        overview = await self._overview_builder.build(
            self._catalogue_id,
            self.catalogue_primary.members,
            self._host_pool.hosts_in_use,
            has_quorum=has_quorum,
        )
        overview = self._gateway_keeper.add_gateways_to_overview(overview)
        return self._drain_coordinator.add_drains_to_overview(overview)

    # Changing databases

    def _check_not_replaced(self) -> None:
        if error := self.catalogue_primary.process_context.successor_watch.error:
            raise error.with_traceback(None)

    async def administer(self, operation: ops.Operation[Any]) -> Any:  # noqa: PLR0912 - one case each
        """Perform an operation on the catalogue, and return its result."""
        if not isinstance(operation, ops.RevokeToken):  # a replaced system still serves reads to its tokens
            self._check_not_replaced()
        name = operation.database
        database_id = operation.database_id
        match operation:
            case ops.CreateDatabase():
                entry = await self.create(
                    operation.name,
                    operation.location_hint,
                    operation.near,
                    operation.replication,
                    placement=operation.placement,
                    where=LocationRequest(
                        operation.durability, operation.allowed_regions, operation.jurisdiction
                    ),
                    initial_limits=first_limits(operation.limits),
                )
                return location.describe_entry(entry, self._settings)
            case ops.DeleteDatabase(force):
                await self.delete(name, database_id, force)
            case ops.EraseDatabase():
                return await self.erase(name, database_id)
            case ops.ListDeletedDatabases():
                await self.ready()
                return await self._remains.list_deleted(operation)
            case ops.RenameDatabase(new_name):
                return location.describe_entry(await self.rename(name, new_name, database_id), self._settings)
            case ops.UndeleteDatabase(new_name):
                return location.describe_entry(await self.undelete(name, new_name), self._settings)
            case ops.SetReadReplication(mode):
                return location.describe_entry(await self.replicate(name, mode, database_id), self._settings)
            case ops.SetPlacement(placement):
                await self.set_placement(name, placement, database_id)
            case ops.SetLocation(region, durability):
                await self.relocate(name, database_id, region or "", durability or "")
            case ops.ListSizes():
                await self.ready()
                return await self._usage_collector.list_sizes(operation)
            case ops.SetLimits(changes):
                return await self.set_limits(name, database_id, changes)
            case ops.RevokeToken():
                await self.ready()
                await self._token_store.revoke(operation.name, database_id, operation.created_ms)
            case _:
                raise TypeError(f"the registry has no handler for {type(operation).__name__}")
        return None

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
        where: LocationRequest = ANYWHERE,
        initial_limits: VersionedLimits = NO_LIMITS,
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
            where: The durability and residency. A fork has those of its parent.
            initial_limits: The limits, which are stored together with the name.

        Raises:
            DatabaseExists: The name is taken.
            InvalidName: The name, the hint or a region of `replication` is invalid.
            NotAllowed: The residency cannot be met.
            Unreachable: Too few followers respond.
        """
        self._check_not_replaced()
        checked_database_name(name)
        mode = PlacementMode.parse(placement)
        await self.ready()
        allowed, id_suffix = (where.allowed_regions, "") if database_id else where.resolve(self._settings)
        location.check_regions_allowed(name, ReplicationSetting.parse(replication).regions, allowed)
        await self._node_monitor.ensure_followers_in_regions(
            (location_hint, *allowed, *ReplicationSetting.parse(replication).regions)
        )
        regions = await self._node_monitor.regions(cached=True)
        if (location_hint or near) not in ("", *regions):  # its first node may have just joined
            regions = await self._node_monitor.regions()
        wish = (
            choose_primary_region(location_hint or None, near, regions, self._settings.regions) or regions[0]
        )
        if not (regions := location.only_allowed(regions, allowed)):
            raise NotAllowed(
                f"restricting a database to regions without a usable node ({', '.join(allowed)})",
                "Start a node there.",
            )
        region = self._settings.regions.nearest(wish, regions) or regions[0] if wish not in regions else wish
        replicas = ReplicationSetting.parse(replication).wanted_replica_regions(regions)
        entry = DatabaseEntry(
            database_id or with_id_suffix(token_hex(16), id_suffix), name, None, region, replicas, replication,
            wall_us(), fork, is_hibernating=True, placement_mode=mode.value, state=DatabaseState.CREATING,
            durability=where.durability or self._settings.config.durability, allowed_regions=allowed,
            limits=initial_limits,
        )  # fmt: skip
        async with self._databases.lock_database_name(name):
            if await self._catalogue.find_by_name(name):  # before followers create logs for it
                raise DatabaseExists(name)
            try:
                entry = msgspec.structs.replace(
                    entry, members=await self._bootstrapper.create_initial_membership(entry)
                )
            except Unreachable:
                await self._catalogue.insert(entry, former)
                raise
            await self._catalogue.insert(entry, former)
            self._log_audit.record_database_follower_set(entry.members)
            await self._bootstrapper.bootstrap(entry)
        if fork is not None:
            with contextlib.suppress(Error):  # the fork exists, and its first query waits for the wake
                return await self.wake(name)
        return entry

    async def create_fork(
        self,
        name: str,
        parent_id: str,
        fork_id: str,
        fork: Fork,
        placement: str,
        changes: LimitChanges | None,
    ) -> DatabaseEntry:
        """Record a fork that its parent's primary has written, and start it on the node that has its cloned file."""
        parent = await self.lookup(parent_id)
        if placement == PlacementMode.AUTO and parent.placement_mode == PlacementMode.ISOLATED:
            placement = parent.placement_mode
        nodes = self._reconciler.node_with_file
        where = LocationRequest(parent.durability, parent.allowed_regions)
        primary = parent.route.primary
        with contextlib.suppress(Error):
            nodes[fork_id] = (
                await self._cluster.actor_process_state(primary.host_actor or primary.actor)
            ).node
        try:
            return await self.create(
                name, "", parent.region, "auto", fork_id, fork, "", placement, where, first_limits(changes)
            )
        finally:
            nodes.pop(fork_id, None)

    async def get_or_create_database(
        self,
        name: str,
        location_hint: str,
        near: str,
        placement: str = "auto",
        where: LocationRequest = ANYWHERE,
        changes: LimitChanges | None = None,
    ) -> DatabaseEntry:
        """Return a database's entry. First create the database, or finish its creation, if needed. Safe to repeat."""
        with contextlib.suppress(DatabaseNotFound):
            return await self.lookup(name)
        with contextlib.suppress(DatabaseExists):
            return await self.create(
                name,
                location_hint,
                near,
                "auto",
                placement=placement,
                where=where,
                initial_limits=first_limits(changes),
            )
        return await self.lookup(name)

    async def wake(self, name: str) -> DatabaseEntry:
        """Start a database's primary if the database hibernates, and return its catalogue entry.

        The primary may not have opened the database yet.

        Raises:
            DatabaseNotFound: The database does not exist.
            Overloaded: The host actors of its region are full.
            Unreachable: The database is still waiting to start, or it is unknown whether it has started.
        """
        await self.ready()
        return await self._waker.wake(name)

    async def hibernate_if_idle(self, database_id: str) -> bool:
        """Hibernate an idle database without waiting for its next report, and return whether it hibernated."""
        await self.ready()
        entry = self._awake.find_by_id(database_id)
        if entry is None or not await self._hibernator.hibernate_if_idle(entry):
            return False
        await self._publisher.publish_pending_changes()
        return True

    async def replicate(self, name: str, replication: str, database_id: str = "") -> DatabaseEntry:
        """Set the regions in which a database has read replicas. See `DatabaseEntry`.

        Raises:
            DatabaseNotFound: No database has this name, or its id is not `database_id`.
            InvalidName: A region is invalid.
        """
        await self.ready()
        await self._node_monitor.ensure_followers_in_regions(ReplicationSetting.parse(replication).regions)
        replicas = ReplicationSetting.parse(replication).wanted_replica_regions(
            await self._node_monitor.regions()
        )
        async with self._databases.lock_database_name(name):
            entry = await self._databases.get(name, database_id)
            location.check_regions_allowed(
                name, ReplicationSetting.parse(replication).regions, entry.allowed_regions
            )
            replicas = location.only_allowed(replicas, entry.allowed_regions)
            changed = msgspec.structs.replace(entry, replication=replication, replica_regions=replicas)
            await self._databases.commit_entry(changed.with_host_actor_assignments(entry.hosts_by_actor))
            with contextlib.suppress(Error):  # it goes on in the background
                await self._reconciler.reconcile(name)
            entry = await self._databases.get(name)
        await self._publisher.publish_pending_changes()
        return entry

    async def set_placement(self, name: str, placement: str, database_id: str = "") -> DatabaseEntry:
        """Set a database's `PlacementMode`: dedicated actors, shared host actors, or an automatic choice.

        An awake database moves in the background.

        Raises:
            DatabaseNotFound: No database has this name, or its id is not `database_id`.
        """
        mode = PlacementMode.parse(placement)
        await self.ready()
        async with self._databases.lock_database_name(name):
            entry = await self._databases.get(name, database_id)
            entry = await self._databases.commit_entry(
                msgspec.structs.replace(entry, placement_mode=mode.value)
            )
        self._publisher.mark_route_changed(name)
        self._balancer.schedule_placement_check(name)
        return entry

    async def set_limits(self, name: str, database_id: str, changes: LimitChanges) -> DatabaseLimits:
        """Change a database's limits, and return them once its primary, if it has one, enforces them.

        Raises:
            DatabaseNotFound: No database has this name, or its id is not `database_id`.
            Unreachable: The limits may be stored. If so, the primary gets them in the background.
        """
        await self.ready()
        async with self._databases.lock_database_name(name):
            entry = await self._databases.get(name, database_id)
            entry = await self._databases.commit_entry(
                msgspec.structs.replace(entry, limits=entry.limits.changed(changes))
            )
            await self._reconciler.reconcile(name)
        return entry.limits.values

    async def current_limits(self, database_id: str) -> VersionedLimits:
        """Return the limits of an awake database, for its restarted primary. This needs no quorum."""
        await self._wait_until_catalogue_open()
        entry = self._awake.find_by_id(database_id)
        return entry.limits if entry else NO_LIMITS

    async def relocate(self, name: str, database_id: str, region: str, durability: str) -> None:
        """Start to move a database to `region`, or to change its durability. "" keeps either. Safe to repeat.

        Raises:
            DatabaseNotFound: No database has this name, or its id is not `database_id`.
            InvalidName: The region has no node.
            NotAllowed: The database may not be stored in the region.
        """
        await self.ready()
        if region:
            allowed = (await self._databases.get(name, database_id)).allowed_regions
            location.check_regions_allowed(name, (region,), allowed)
            await self._node_monitor.ensure_followers_in_regions((region,))
            if region not in (regions := await self._node_monitor.regions()):
                raise InvalidName(
                    region, f"the region has no usable node; the available regions are: {', '.join(regions)}"
                )
        async with self._databases.lock_database_name(name):
            entry = await self._databases.get(name, database_id)
            # The relocator waits for the lock, and so also sees a commit that is in doubt.
            self._relocator.schedule(name)
            await self._databases.commit_entry(
                msgspec.structs.replace(
                    entry,
                    moving_to=region or entry.moving_to or entry.region,
                    durability=durability or entry.durability,
                )
            )

    async def location_status(self, name: str) -> tuple[DatabaseEntry, LocationStatus]:
        entry = await self.lookup(name)
        members = {one.follower for one in entry.members.current} if entry.members else ()
        present = await self._node_monitor.followers_on_live_nodes(cached=True)
        survives = survival([site for site in present if site.follower in members])
        warning = location.too_few_nodes_warning(entry, survives) or location.quorum_in_one_region_warning(
            entry,
            [site for site in self._node_monitor.follower_locations if site.follower in members],
            await self._node_monitor.available_follower_locations(cached=True),
        )
        is_one_machine = bool(self._settings.simulated_region_names)
        return entry, LocationStatus(
            survives,
            location.jurisdiction_name(entry, self._settings),
            *self._relocator.step_and_problem(entry.name),
            "" if is_one_machine else warning,
        )

    async def start_replica_in_region(self, name: str, region: str) -> None:
        """Start a database's replica in `region`, because a client session reads there for the first time.

        Do nothing unless the database is active, and its replica in that region is one that starts on demand.
        """
        await self.ready()
        if (entry := self._databases.find_active_database(name)) and region in entry.on_demand_regions:
            async with self._databases.lock_database_name(name):
                if (
                    entry := self._databases.find_active_database(name)
                ) and region in entry.on_demand_regions:
                    await self._reconciler.start_hosted_replica(entry, region)

    async def rename(self, name: str, new_name: str, database_id: str = "") -> DatabaseEntry:
        """Give a database another name, and return its catalogue entry.

        Raises:
            DatabaseNotFound: No database has this name, or its id is not `database_id`.
            DatabaseExists: The new name is taken.
            NotChanged: The primary cannot be stopped now.
        """
        await self.ready()
        entry = await self._renamer.rename(name, database_id, new_name)
        await self._publisher.publish_pending_changes()
        return entry

    async def delete(self, name: str, database_id: str = "", force: bool = False) -> None:
        """Upload a database's acknowledged writes, and delete it.

        Raises:
            DatabaseNotFound: No database has this name, or its id is not `database_id`.
            NotChanged: The upload did not finish in time, and `force` is false.
        """
        async with self._deleting():
            await self._deleter.delete(name, database_id, force=force)

    async def erase(self, name: str, database_id: str = "") -> Erasure:
        """Erase an existing or deleted database, given by id or name, and report what remains. See `Eraser.begin`."""
        async with self._deleting(), self._undelete_lock:
            erased = await self._eraser.begin(name, database_id)
        try:
            return await self._eraser.wait_and_report(erased)
        except Error as error:  # its text could say that nothing was changed
            reason = f"the erasure continues, but its progress is not known ({error.summary})"
            raise OutcomeUnknown(name, reason) from error

    @contextlib.asynccontextmanager
    async def _deleting(self) -> AsyncGenerator[None]:
        await self.ready()
        try:
            yield
        finally:
            self._data_remover.may_have_databases_to_drop = True
            self._data_removal.run_soon()
        await self._publisher.publish_pending_changes()

    async def undelete(self, name: str, new_name: str = "") -> DatabaseEntry:
        """Restore a deleted database, given by id or name, from cold storage, and return its catalogue entry.

        The restored database is named `new_name`, if given. It has a new id, and `lookup` also finds it by
        its former one. A database that was not deleted is returned unchanged.

        Raises:
            DatabaseNotFound: Neither an existing nor a deleted database has this id or name.
            DatabaseExists: Another database has the name by now.
            NotAllowed: Cold storage has no data of it, or `new_name` would rename an existing database.
        """
        await self.ready()
        async with self._undelete_lock:
            former = await self._catalogue.find_last_deleted_database(name)
            if former is None:
                entry = await self.lookup(name)
                if new_name not in ("", entry.name):
                    raise NotAllowed(
                        f"using undelete to rename database {entry.name!r}",
                        "That database has not been deleted. Use `raylite rename`. For a remote system, add `--url`.",
                    )
                return entry
            name = checked_database_name(new_name or former.name)
            if await self._catalogue.find_by_name(name):
                raise DatabaseExists(name)
            former_id = former.tombstone.database_id
            new_id = with_id_suffix(token_hex(16), id_suffix_of(former_id))
            where = LocationRequest.parse(former.durability, former.allowed_regions or None, None)
            fork = await self._cold_remover.fork_deleted_database(former, new_id)
            return await self.create(
                name,
                former.region,
                "",
                former.replication,
                new_id,
                fork,
                former_id,
                former.placement,
                where,
                former.limits,
            )

    async def recover(self, name: str, gone: Sequence[str] = ()) -> RebuiltDatabase:
        """Rebuild a database that has lost its quorum, from cold storage and the longest remaining log.

        `gone` names followers that are permanently lost. Nothing has changed if this method raises.

        Raises:
            DatabaseNotFound: The database does not exist.
            NotAllowed: A quorum holds the database, or may hold it.
        """
        await self.ready()
        async with self._rebuild_lock:  # one recovery would drop what another has rescued
            seen = await self._catalogue.get_by_name(name)
            present = await self._followers_on_live_nodes()
            rebuilt = await self._rebuilder.choose_recovery_point(seen, present, gone)
            async with self._databases.lock_and_get_current_entry(seen) as entry:
                # A database that was being created may have looked lost, so check again under its lock.
                await self._rebuilder.inspect_surviving_logs(entry, present, gone)
                await self._databases.record_database_rebuild(entry, rebuilt)
                with contextlib.suppress(Error):  # it goes on in the background
                    await self._reconciler.reconcile(name)
                    await self._reconciler.ensure_log_bootstrapped(await self._databases.get(name))
        return RebuiltDatabase(name, seen.database_id, rebuilt)

    async def read_recovery_points(self, after: str) -> str:
        """Read the unread recovery points of the next few databases by name. Return the last name, or "" at the end."""

        async def read(seen: DatabaseEntry) -> None:
            with contextlib.suppress(DatabaseNotFound):
                async with self._databases.lock_and_get_current_entry(seen) as entry:
                    await self._reconciler.ensure_recovery_point(entry)

        await self.ready()
        page = await self._catalogue.list_page(after, limits.MAX_DATABASES_RECONCILED_AT_ONCE)
        await asyncio.gather(*map(read, page))
        return page[-1].name if page else ""

    async def recovered(self) -> RecoveryReport:
        """Return the databases that were rebuilt from cold storage, each with the last log entry that was recovered."""
        await self.ready()
        return await self._rebuilder.build_recovery_report()

    async def record_backup(self, jurisdiction: str, age_seconds: float) -> None:
        """Record a verified backup of a cold store, which has the writes that are at least this old."""
        await self.ready()
        await self._backups.record(jurisdiction, wall_us() - int(age_seconds * 1e6))
        self.catalogue_primary.backup_time_us = await self._backups.covered_until_us()

    async def publish_routing_table(self) -> None:
        """Send the whole routing table to the routing actor, which has none after its restart."""
        await self.ready()
        await self._publisher.publish()

    # Usage

    async def read_usage(self, queries: Sequence[UsageQuery]) -> list[UsageRows]:
        """Return the rows of each query. They include what the responding actors have counted until now."""
        await self.ready()
        return await self._usage_collector.read(queries)

    async def collect_usage(self) -> None:
        """Store the usage that actors have counted, because the system is about to stop."""
        if self._is_catalogue_open:
            await self._usage_collector.collect()

    # API tokens

    async def add_api_token(self, token: Token, creator_id: str, replaces: bool) -> Token:
        await self.ready()
        self._check_not_replaced()
        return await self._token_store.add(token, creator_id, replaces)

    async def tokens(self, database_id: str, after: str, limit: int) -> list[tuple[Token, str]]:
        await self.ready()
        return await self._token_store.list_page(database_id, after, limit)

    async def token_changes(self, cursor: TokenCursor | None) -> TokenChanges:
        await self.ready()
        return await self._token_store.changes(cursor)

    # Gateways

    async def kept_gateways(self, port: int) -> GatewayOptions | None:
        """Return the options of the gateways that every storage node should run on this port, or None."""
        await self.ready()
        return await self._gateway_keeper.kept(port)

    async def keep_gateways(self, port: int, options: GatewayOptions | None) -> None:
        """Keep a gateway on this port of every storage node. With None, start no more of them. Safe to repeat."""
        await self.ready()
        await self._gateway_keeper.keep(port, options)

    # Draining

    async def start_node_drain(self, node: str) -> DrainStatus:
        """Start to move all of raylite's actors off a node, and return the drain's progress. Safe to repeat.

        Raises:
            NotAllowed: raylite has no other node.
        """
        await self.ready()
        return await self._drain_coordinator.start_drain(node)

    async def drain_status(self, node: str) -> DrainStatus | None:
        await self.ready()
        return await self._drain_coordinator.status(node)

    async def undo_node_drain(self, node: str) -> None:
        """Let raylite use a node again. Safe to repeat. Raises `NotAllowed` if Ray drains the node."""
        await self.ready()
        await self._drain_coordinator.undo_drain(node)

    # Failure reports

    async def report_primary_missing(self, name: str) -> None:
        """Handle a report that a database's primary is unreachable. Its process has a `Supervisor` already."""
        await self._wait_until_catalogue_open()
        if entry := self._databases.find_active_database(name):
            self._membership_repair.recreate_missing_follower_logs(entry)
        elif (entry := await self.lookup(name)).is_hibernating:
            # The reporter may be a replica that should have stopped.
            replicas = (replica_actor_name(entry.name, region) for region in entry.replica_regions)
            async with self._databases.lock_and_get_current_entry(entry) as current:
                if current.is_hibernating:
                    self._reconciler.stop_unless_wanted((primary_actor_name(entry.name), *replicas))

    async def report_unresponsive_primaries(self, database_ids: Sequence[str]) -> tuple[str, ...]:
        """Return those of a follower's databases with silent primaries that are not in the catalogue."""
        if not self._is_catalogue_open:
            raise Unreachable("the registry", "the catalogue of databases is not open yet")
        others = [
            one for one in database_ids if one != self._catalogue_id and not self._awake.find_by_id(one)
        ]
        existing = await self._catalogue.filter_existing_database_ids(others) if others else ()
        return tuple(one for one in others if one not in existing)

    # Followers

    async def choose_replacement_follower(
        self, database_id: str, beside: Sequence[str], without: Sequence[str]
    ) -> str:
        """Return the name of a follower to replace one in a database's Raft group, or "" if there is none.

        `beside` names the followers that stay. `without` names those that must not be chosen.
        """
        await self.ready()
        entry = await self._find_database(database_id)
        if entry is None and id_suffix_of(database_id):  # it is deleted, and its regions are no longer known
            return ""
        near = entry.region if entry else self.catalogue_primary.region
        within = await self._bootstrapper.follower_regions(entry) if entry else ()
        return await self._bootstrapper.choose_replacement_follower(
            database_id, near, beside, without, within
        )

    async def record_raft_membership(self, database_id: str, members: Members) -> None:
        """Durably record which followers hold a database's log, after a Raft membership change."""
        await self.ready()
        if database_id == self._catalogue_id:
            await self._cluster.store_registry_members(members)
        else:
            await self._databases.record_raft_membership(database_id, members)
            self._log_audit.record_database_follower_set(members)

    async def recorded_raft_membership(self, database_id: str) -> Members | None:
        """Return the followers last recorded as holding a database's log, or None if there is no record.

        For the database that stores the registry's catalogue, return every follower in the cluster.
        """
        if database_id == self._catalogue_id:
            return Members(tuple(Member(site.follower, "") for site in self._node_monitor.follower_locations))
        await self.ready()
        entry = await self._find_database(database_id)
        return entry.members if entry else None

    async def find_former_memberships(self, follower: str, database_ids: Sequence[str]) -> tuple[str, ...]:
        """Return those of `database_ids` whose Raft groups certainly no longer include `follower`.

        One follower actor holds the logs of many databases.
        """
        await self.ready()

        async def is_former(database_id: str) -> bool:
            if database_id == self._catalogue_id:
                members = (await self.status()).members
                return bool(members) and follower not in members
            entry = await self._find_database(database_id)
            if entry is None:  # it is deleted, unless a rebuilt catalogue has lost it
                return self._was_never_rebuilt
            # Such a follower missed the last compaction.
            may_compact = entry.may_lack_running_primary and bool(self._settings.cold)
            if may_compact and follower in member_follower_names(entry.members):
                self._log_audit.database_ids_needing_compaction.add(database_id)
            return await self._membership_repair.is_former_member(follower, entry)

        found = await asyncio.gather(*map(is_former, database_ids), return_exceptions=True)
        return tuple(one for one, former in zip(database_ids, found, strict=True) if former is True)

    async def expand_followers_to_more_nodes(self) -> list[str]:
        """Start followers on the nodes where they add fault tolerance or serve a region that has none.

        Return the names of the new followers.
        """
        await self.ready()
        return await self._node_monitor.expand_followers_to_more_nodes(
            await self._catalogue.follower_region_sets()
        )

    async def repair_followers(self, request_id: str, follower: str, other: str) -> FollowerRepairProgress:
        """Start or poll a request to replace or spread followers. See `RegistryMethods.repair_followers`."""
        await self.ready()
        return await self._follower_reconciler.hurry(request_id, follower, other)

    async def _find_database(self, database_id: str) -> DatabaseEntry | None:
        return self._awake.find_by_id(database_id) or await self._catalogue.find_by_id(database_id)

    # The calls that tools make on every primary, which go to the catalogue's

    async def wait_until_started(self) -> None:
        await self.catalogue_primary.wait_until_started()

    async def endpoint(self) -> Endpoint:
        return await self.catalogue_primary.endpoint()

    async def ask(self, encoded: bytes) -> bytes:
        return await self.catalogue_primary.ask(encoded)

    async def leave(self) -> None:
        await self.catalogue_primary.leave()

    async def status(self) -> ActorStatus:
        """Return the status of the catalogue's primary, with the registry's problems. See `Primary.status`."""
        return await self.catalogue_primary.status()

    async def metrics(self) -> list[MetricSample]:
        return await self.catalogue_primary.metrics()

    async def list_running_queries(self) -> list[QueryInFlight]:
        return await self.catalogue_primary.list_running_queries()

    async def cancel_query(self, number: int) -> None:
        await self.catalogue_primary.cancel_query(number)

    async def check(self) -> DatabaseFileCheck:
        return await self.catalogue_primary.check()

    async def flush_to_cold_storage(self) -> None:
        await self.catalogue_primary.flush_to_cold_storage()

    async def upload_commit_position(self, database_id: str) -> Bookmark:
        return await self.catalogue_primary.upload_commit_position(database_id)

    async def quiesce(self, database_id: str, idle_seconds: float, compacts: bool) -> Members | None:
        """Make the catalogue's primary stop serving, if it has been idle for `idle_seconds`.

        Return its Raft membership, or None if it continues to serve. See `Primary.quiesce`.
        """
        return await self.catalogue_primary.quiesce(database_id, idle_seconds, compacts)

    async def replace_follower(self, follower: str, other: str = "") -> str:
        """Replace `follower` in the catalogue's Raft group with `other`, or with an automatic choice if "".

        Return the new follower's name, or "" if `follower` was not a member.
        """
        return await self.catalogue_primary.replace_follower(follower, other)

    async def resolve_follower_conflicts(self, others: Sequence[str]) -> list[str]:
        """Reset the followers whose copies of the catalogue's log conflict with its primary's.

        Entries that the primary's log lacks are lost. `others` names followers to check besides the current
        members. Return messages for the operator.
        """
        return await self.catalogue_primary.resolve_follower_conflicts(others)

    async def resolve_cold_storage_conflict(self, take: bool) -> list[str]:
        """Report whether cold storage holds a history of the catalogue that conflicts with its primary's.

        With `take`, supersede that history with the primary's. Return messages for the operator.
        """
        return await self.catalogue_primary.resolve_cold_storage_conflict(take)
