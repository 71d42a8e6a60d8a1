"""The registry actor: the control plane, which decides which databases exist and where they run.

Its catalogue is itself a database of the system, so it is as durable as the others. It is on no query's path.
See docs/internals/architecture.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Concatenate, ParamSpec, TypeVar, cast

import msgspec

from raylite.actors.registry.catalogue.backups import BackupLog
from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.catalogue.gate import CatalogueGate
from raylite.actors.registry.catalogue.gateways import GatewayStore
from raylite.actors.registry.catalogue.primary import CataloguePrimary
from raylite.actors.registry.catalogue.reader import CatalogueReader
from raylite.actors.registry.catalogue.settings import record_settings
from raylite.actors.registry.catalogue.tokens import TokenStore
from raylite.actors.registry.dispatch import Dispatcher
from raylite.actors.registry.draining.draining import DrainCoordinator
from raylite.actors.registry.draining.evacuation import NodeEvacuator
from raylite.actors.registry.draining.extra_followers import ExtraFollowers
from raylite.actors.registry.erasure.eraser import Eraser
from raylite.actors.registry.erasure.remains import Remains
from raylite.actors.registry.failover.cluster_view import ClusterViewer
from raylite.actors.registry.failover.failover import Failover
from raylite.actors.registry.failover.own_health import OwnHealth
from raylite.actors.registry.failover.standby_keeper import StandbyKeeper
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.followers.calls import FollowerClient
from raylite.actors.registry.followers.rebuilding import DatabaseRebuilder
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.followers.vacancies import Vacancies
from raylite.actors.registry.lifecycle.archive_check import is_fully_archived
from raylite.actors.registry.lifecycle.configuration import DatabaseConfigurator
from raylite.actors.registry.lifecycle.creation import DatabaseCreator
from raylite.actors.registry.lifecycle.deletion import DatabaseDeleter
from raylite.actors.registry.lifecycle.expiry import HistoryExpirer
from raylite.actors.registry.lifecycle.gateways import GatewayKeeper
from raylite.actors.registry.lifecycle.hibernation import Hibernator
from raylite.actors.registry.lifecycle.new_regions import NewRegions
from raylite.actors.registry.lifecycle.recovery import DatabaseRecoverer
from raylite.actors.registry.lifecycle.relocation import Relocator
from raylite.actors.registry.lifecycle.removal import ColdStorageRemover, FollowerDataRemover
from raylite.actors.registry.lifecycle.renaming import DatabaseRenamer
from raylite.actors.registry.lifecycle.waking import DatabaseWaker
from raylite.actors.registry.overview import ClusterOverviewBuilder
from raylite.actors.registry.placement.control import ControlPlacer
from raylite.actors.registry.placement.hosts import HostPool
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.moves import DatabaseMover
from raylite.actors.registry.placement.placer import PLACEMENT_INTERVAL_SECONDS, Placer
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.actors.registry.placement.stuck_hosts import StuckHosts
from raylite.actors.registry.placement.supervisor import Supervision
from raylite.actors.registry.placement.versions import MessageVersionCounter
from raylite.actors.registry.repair.audit import FollowerLogAudit, member_follower_names
from raylite.actors.registry.repair.membership import MembershipRepair
from raylite.actors.registry.repair.reconciler import FollowerReconciler
from raylite.actors.registry.repair.reports import GroupReports
from raylite.actors.registry.supervision.liveness import FailureDetector
from raylite.actors.registry.supervision.node_watch import NodeWatch
from raylite.actors.registry.usage.collector import UsageCollector
from raylite.policies.backoff import Backoff
from raylite.policies.failover import NodeState
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.config import lease_seconds_above_default
from raylite.protocol.errors import (
    NoQuorum,
    OutcomeUnknown,
    StorageFull,
    UnsupportedVersion,
)
from raylite.protocol.hosting import ProcessReport, is_primary_or_replica
from raylite.protocol.operations import Operation
from raylite.protocol.rebuilt import RecoveryPoint
from raylite.protocol.standby import ClusterView
from raylite.protocol.system import (
    REGISTRY_ACTOR_NAME,
    FollowerLocation,
    PrimaryConfig,
    Settings,
)
from raylite.runtime.platform.work_queue import Job, WorkQueue
from raylite.runtime.ports.cluster import ActorEnvironment, Cluster
from raylite.runtime.ports.registry import CollectUsage

ResultT = TypeVar("ResultT")
ParametersT = ParamSpec("ParametersT")


def _forwarded(
    method: Callable[Concatenate[CataloguePrimary, ParametersT], Awaitable[ResultT]],
) -> Callable[Concatenate[Registry, ParametersT], Awaitable[ResultT]]:
    """Return a method of the registry that calls this method of the catalogue's primary."""

    async def forward(
        registry: Registry, /, *arguments: ParametersT.args, **options: ParametersT.kwargs
    ) -> ResultT:
        bound = getattr(registry.catalogue_primary, method.__name__)
        return cast("ResultT", await bound(*arguments, **options))

    return forward


class Registry:
    """Builds and starts the parts of the control plane, and takes each operation to the part that handles it.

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
        self._gate = gate = CatalogueGate(catalogue_primary, settings.config)
        self._dispatcher = Dispatcher(gate.ensure)
        spawn = catalogue_primary.spawn
        self._queue = queue = WorkQueue(spawn)
        self._catalogue = catalogue = Catalogue(self._catalogue_id, catalogue_primary.execute)
        self._backups = BackupLog(catalogue.run_statement, catalogue_primary, settings)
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
                lambda: self._viewer.probes_by_node(),  # noqa: PLW0108 - it is built later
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
            databases, gate, cluster, lambda: hosts.host_names, catalogue_primary.quorum_unix_time_us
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
        moves = DatabaseMover(databases, reconciler, hosts, locations, cluster, surveyor)
        self._placer = Placer(databases, supervision, hosts, moves, reconciler, settings.config, queue)
        self._hibernator = Hibernator(
            databases,
            reconciler,
            self._publisher,
            cluster,
            settings,
            spawn,
            self._log_audit.record_database_follower_set,
            self._placer.promoter.has_contested_slot,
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
        self._relocator = Relocator(
            databases, self._placer, self._waker, bootstrapper, cluster, settings.regions, queue
        )
        self._stuck_hosts = StuckHosts(
            databases, locations, hosts, moves, self._placer, settings.config, queue
        )
        self._failover = Failover(databases, supervision, hosts, reconciler, moves, self._publisher, queue)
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
            self._publisher,
            self._drop_deleted_logs_soon,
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
        self._renamer = DatabaseRenamer(databases, reconciler, moves, locations, self._publisher, settings)
        creator = DatabaseCreator(
            databases,
            gate,
            surveyor,
            bootstrapper,
            reconciler,
            self._waker,
            self._cold_remover,
            cluster,
            settings,
            self._log_audit.record_database_follower_set,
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
            creator.undelete_lock,
            self._cold_remover,
            self._remains,
            surveyor,
            followers.send_request,
            self._usage_collector.erase,
            catalogue_primary.flush_to_cold_storage,
            catalogue_primary.quorum_unix_time_us,
            lambda: self._dispatcher.is_moving,
            settings,
            queue,
        )
        self._expirer = HistoryExpirer(
            catalogue,
            settings,
            catalogue_primary.quorum_unix_time_us,
            self._follower_reconciler.awake_primary,
        )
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
                hosts,
                surveyor,
                self._publisher,
                cluster,
                settings,
                queue,
                self._placer,
                locations,
                reconciler,
                self._dispatcher,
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
        self._viewer: ClusterViewer = ClusterViewer(
            catalogue_primary, gate, databases, surveyor, locations, hosts, self._own_health, self._dispatcher
        )
        self._overview_builder = ClusterOverviewBuilder(
            catalogue_primary,
            gate,
            databases,
            surveyor,
            hosts,
            followers,
            self._log_audit,
            (self._gateway_keeper.add_gateways_to_overview, self._drain_coordinator.add_drains_to_overview),
        )
        for part in (
            gate,
            CatalogueReader(databases),
            TokenStore(catalogue),
            self._backups,
            self._publisher,
            creator,
            DatabaseConfigurator(
                databases,
                creator,
                surveyor,
                reconciler,
                self._publisher,
                self._relocator,
                settings,
            ),
            DatabaseRecoverer(databases, self._rebuilder, reconciler, surveyor),
            self._waker,
            self._hibernator,
            self._renamer,
            self._deleter,
            self._gateway_keeper,
            GroupReports(
                catalogue_primary,
                gate,
                databases,
                surveyor,
                bootstrapper,
                creator,
                reconciler,
                self._membership_repair,
                self._log_audit,
                cluster,
                was_rebuilt=rebuilt is not None,
            ),
            self._follower_reconciler,
            self._drain_coordinator,
            self._eraser,
            self._remains,
            self._viewer,
            self._overview_builder,
            self._usage_collector,
        ):
            self._dispatcher.register(part)

    def __repr__(self) -> str:
        return repr(self.catalogue_primary)

    def fence(self) -> None:
        self.catalogue_primary.fence()

    async def stop(self) -> None:
        """Stop the background tasks and the catalogue's primary. Other actors keep running."""
        self._follower_client.close()
        await self.catalogue_primary.stop()

    async def perform(self, operation: Operation[ResultT], /) -> ResultT:
        """Perform an operation, and return its result."""
        return await self._dispatcher.perform(operation)

    async def collect_usage(self) -> None:
        """Perform `CollectUsage` for an upgrade, whose release cannot send this one's classes."""
        await self.perform(CollectUsage())

    # The calls that every primary takes

    wait_until_started = _forwarded(CataloguePrimary.wait_until_started)
    endpoint = _forwarded(CataloguePrimary.endpoint)
    ask = _forwarded(CataloguePrimary.ask)
    leave = _forwarded(CataloguePrimary.leave)
    status = _forwarded(CataloguePrimary.status)
    metrics = _forwarded(CataloguePrimary.metrics)
    list_running_queries = _forwarded(CataloguePrimary.list_running_queries)
    cancel_query = _forwarded(CataloguePrimary.cancel_query)
    check = _forwarded(CataloguePrimary.check)
    flush_to_cold_storage = _forwarded(CataloguePrimary.flush_to_cold_storage)
    upload_commit_position = _forwarded(CataloguePrimary.upload_commit_position)
    quiesce = _forwarded(CataloguePrimary.quiesce)
    replace_follower = _forwarded(CataloguePrimary.replace_follower)
    resolve_follower_conflicts = _forwarded(CataloguePrimary.resolve_follower_conflicts)
    resolve_cold_storage_conflict = _forwarded(CataloguePrimary.resolve_cold_storage_conflict)

    # Startup and background tasks

    async def _prepare_takeover(self) -> None:
        if view := self._inherited_view:
            self._node_monitor.assume_live_nodes(view.nodes)
            self._locations.nodes |= view.nodes_by_actor
        elif not self._settings.simulated_region_names:
            self._locations.nodes[REGISTRY_ACTOR_NAME] = self.catalogue_primary.environment.node().id
            self.catalogue_primary.spawn(self._own_health.run(lambda: self._standby_keeper.trouble))
            view = await self._standby_keeper.take_over()
        if view:
            for database_id in view.displaced:
                self._locations.displace(database_id)
            self._locations.inherit_losses(view.losses_by_node)
            self._locations.registry_returns = view.registry_returns

    async def _open_catalogue(self) -> None:
        while True:
            try:
                await self._catalogue.migrate()
                await self._rebuilder.record_system_rebuild()
                await self._record_settings()
                await self._databases.load_awake_databases()
                await self._vacancies.load()
                await self._backups.update_status()
                self._host_pool.stored_residency_rules = await self._catalogue.residency_rules()
                moving = await self._catalogue.moving_database_names()
                break
            except NoQuorum:  # followers have gone since the takeover
                await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
            except (StorageFull, UnsupportedVersion) as error:
                # A restart would not help, so tell callers why.
                self._gate.refuse(error)
                await asyncio.sleep(limits.DISK_FULL_RETRY_SECONDS)
        self._versions.epoch = self.catalogue_primary.epoch
        if self._inherited_view:
            await self._reconciler.adopt_without_head()
        else:
            await self._reconciler.adopt_running_actors()
        self._gate.open()
        self._node_check.run_soon()
        self._placer.start(self._queue)
        self._relocator.start(moving)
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
        if not self._settings.simulated_region_names:
            ExtraFollowers(
                self.catalogue_primary,
                self._catalogue,
                self._node_monitor,
                self._follower_reconciler,
                self._log_audit,
                self._cluster,
            ).start(queue)

    def _drop_deleted_logs_soon(self) -> None:
        self._data_remover.may_have_databases_to_drop = True
        self._data_removal.run_soon()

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
        if self._inherited_view:
            replace = partial(self._standby_keeper.replace_failed_registry, self._detector)
            every(
                limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS, replace, "the registry could not be restarted"
            )
        else:
            spawn(self._locations.watch.run())
            spawn(self.catalogue_primary.environment.actor_client.standby.follow())
            self._standby_keeper.start(self._queue)
            control = ControlPlacer(
                self._databases,
                self._locations,
                self._placer,
                self._host_pool,
                self.catalogue_primary,
                self._publisher,
                self._dispatcher,
                self._cluster,
            )
            every(PLACEMENT_INTERVAL_SECONDS, control.place_registry, "the registry could not return")
            every(
                PLACEMENT_INTERVAL_SECONDS,
                control.place_routing_actor,
                "the routing actor could not move",
            )

    def _collect_status_problems(self) -> tuple[str, ...]:
        own = (
            self._gate.problem,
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

    def _on_report(self, process: str, report: ProcessReport) -> None:
        if not is_primary_or_replica(process):
            host = self._host_pool[process]
            self._placer.on_host_report(report)
            self._stuck_hosts.on_host_report(host, report)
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
