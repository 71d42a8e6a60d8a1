"""Changes a database's replicas, placement, limits and location. Each change commits, and the actors then follow."""

from __future__ import annotations

import contextlib

from msgspec.structs import replace

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.dispatch import Needs, handles
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.lifecycle.creation import DatabaseCreator
from raylite.actors.registry.lifecycle.relocation import Relocator
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.policies.placement import location
from raylite.policies.placement.followers import survival
from raylite.policies.placement.replication import ReplicationSetting
from raylite.protocol.catalogue import DatabaseEntry, DatabaseInfo
from raylite.protocol.database_limits import DatabaseLimits
from raylite.protocol.errors import Error, InvalidName
from raylite.protocol.hosting import PlacementMode
from raylite.protocol.operations import SetLimits, SetLocation, SetPlacement, SetReadReplication
from raylite.protocol.status import LocationStatus
from raylite.protocol.system import Settings
from raylite.runtime.ports.registry import GetLocation, LookUp


class DatabaseConfigurator:
    """Handles the operations on the settings of an existing database."""

    def __init__(
        self,
        databases: DatabaseEntryStore,
        creator: DatabaseCreator,
        node_monitor: FollowerNodeMonitor,
        reconciler: DatabaseActorReconciler,
        publisher: RoutePublisher,
        relocator: Relocator,
        settings: Settings,
    ) -> None:
        self._databases = databases
        self._creator = creator
        self._node_monitor = node_monitor
        self._reconciler = reconciler
        self._publisher = publisher
        self._relocator = relocator
        self._settings = settings

    @handles(SetReadReplication, Needs.CURRENT_SYSTEM)
    async def set_read_replication(self, operation: SetReadReplication) -> DatabaseInfo:
        name, wanted = operation.database, ReplicationSetting.parse(operation.mode)
        await self._node_monitor.ensure_followers_in_regions(wanted.regions)
        replicas = wanted.wanted_replica_regions(await self._node_monitor.regions())
        async with self._databases.lock_database_name(name):
            entry = await self._databases.get(name, operation.database_id)
            location.check_regions_allowed(name, wanted.regions, entry.allowed_regions)
            replicas = location.only_allowed(replicas, entry.allowed_regions)
            changed = replace(entry, replication=operation.mode, replica_regions=replicas)
            await self._databases.commit_entry(changed.with_host_actor_assignments(entry.hosts_by_actor))
            with contextlib.suppress(Error):  # it goes on in the background
                await self._reconciler.reconcile(name)
            entry = await self._databases.get(name)
        await self._publisher.publish_pending_changes()
        return location.describe_entry(entry, self._settings)

    @handles(SetPlacement, Needs.CURRENT_SYSTEM)
    async def set_placement(self, operation: SetPlacement) -> None:
        """Store the mode. An awake database moves in the background."""
        name, mode = operation.database, PlacementMode.parse(operation.placement)
        async with self._databases.lock_database_name(name):
            entry = await self._databases.get(name, operation.database_id)
            await self._databases.commit_entry(replace(entry, placement_mode=mode.value))
        self._publisher.mark_route_changed(name)

    @handles(SetLimits, Needs.CURRENT_SYSTEM)
    async def set_limits(self, operation: SetLimits) -> DatabaseLimits:
        """Change the limits, and return them once the database's primary, if it has one, enforces them.

        Raises:
            Unreachable: The limits may be stored. If so, the primary gets them in the background.
        """
        name = operation.database
        async with self._databases.lock_database_name(name):
            entry = await self._databases.get(name, operation.database_id)
            entry = await self._databases.commit_entry(
                replace(entry, limits=entry.limits.changed(operation.changes))
            )
            await self._reconciler.reconcile(name)
        return entry.limits.values

    @handles(SetLocation, Needs.CURRENT_SYSTEM)
    async def set_location(self, operation: SetLocation) -> None:
        """Record the move, which `Relocator` performs.

        Raises:
            InvalidName: The region has no node.
            NotAllowed: The database may not be stored in the region.
        """
        name, region = operation.database, operation.region
        if region:
            allowed = (await self._databases.get(name, operation.database_id)).allowed_regions
            location.check_regions_allowed(name, (region,), allowed)
            await self._node_monitor.ensure_followers_in_regions((region,))
            if region not in (regions := await self._node_monitor.regions()):
                raise InvalidName(
                    region, f"the region has no usable node; the available regions are: {', '.join(regions)}"
                )
        async with self._databases.lock_database_name(name):
            entry = await self._databases.get(name, operation.database_id)
            await self._databases.commit_entry(
                replace(
                    entry,
                    moving_to=region or entry.moving_to or entry.region,
                    durability=operation.durability or entry.durability,
                )
            )

    @handles(GetLocation, Needs.QUORUM)
    async def get_location(self, operation: GetLocation) -> tuple[DatabaseEntry, LocationStatus]:
        entry = await self._creator.look_up(LookUp(operation.key))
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
