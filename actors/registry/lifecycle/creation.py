"""Gives names to new databases: empty ones, forks, and those that an undelete restores."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

import msgspec

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.catalogue.gate import CatalogueGate
from raylite.actors.registry.dispatch import Needs, handles
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.lifecycle.removal import ColdStorageRemover
from raylite.actors.registry.lifecycle.waking import DatabaseWaker
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.policies.placement import location
from raylite.policies.placement.followers import choose_primary_region
from raylite.policies.placement.location import LocationRequest
from raylite.policies.placement.replication import ReplicationSetting
from raylite.protocol.catalogue import DatabaseEntry, DatabaseInfo, DatabaseState, Fork
from raylite.protocol.database_limits import VersionedLimits, first_limits
from raylite.protocol.errors import DatabaseExists, DatabaseNotFound, Error, NotAllowed, Unreachable
from raylite.protocol.hosting import PlacementMode
from raylite.protocol.jurisdictions import id_suffix_of, with_id_suffix
from raylite.protocol.names import checked_database_name
from raylite.protocol.operations import CreateDatabase, UndeleteDatabase
from raylite.protocol.quorum import Members
from raylite.protocol.system import Settings
from raylite.runtime.platform.machine import token_hex, wall_us
from raylite.runtime.ports.cluster import Cluster
from raylite.runtime.ports.registry import GetOrCreateDatabase, LookUp, RecordFork


class DatabaseCreator:
    """Creates databases. If too few followers respond the name is taken nevertheless, and a lookup finishes the work.

    Attributes:
        undelete_lock: Held during an undelete, and while an erasure is recorded.
    """

    def __init__(
        self,
        databases: DatabaseEntryStore,
        gate: CatalogueGate,
        node_monitor: FollowerNodeMonitor,
        bootstrapper: LogBootstrapper,
        reconciler: DatabaseActorReconciler,
        waker: DatabaseWaker,
        cold: ColdStorageRemover,
        cluster: Cluster,
        settings: Settings,
        on_created: Callable[[Members | None], None],
    ) -> None:
        self._databases = databases
        self._catalogue = databases.catalogue
        self._gate = gate
        self._node_monitor = node_monitor
        self._bootstrapper = bootstrapper
        self._reconciler = reconciler
        self._waker = waker
        self._cold = cold
        self._cluster = cluster
        self._settings = settings
        self._on_created = on_created
        self.undelete_lock = asyncio.Lock()

    @handles(LookUp, Needs.QUORUM)
    async def look_up(self, operation: LookUp) -> DatabaseEntry:
        entry = await self._catalogue.get_by_id_or_name(operation.key)
        if entry.members is not None:
            return entry
        async with self._databases.lock_and_get_current_entry(entry) as entry:
            if entry.state is not DatabaseState.RECOVERING:
                return await self._reconciler.ensure_log_bootstrapped(entry)
            await self._reconciler.reconcile(entry.name)
            return await self._databases.get(entry.name)

    @handles(CreateDatabase, Needs.CURRENT_SYSTEM)
    async def create(self, operation: CreateDatabase) -> DatabaseInfo:
        entry = await self._create(
            operation.name,
            location_hint=operation.location_hint,
            near=operation.near,
            replication=operation.replication,
            placement=operation.placement,
            where=LocationRequest(operation.durability, operation.allowed_regions, operation.jurisdiction),
            limits=first_limits(operation.limits),
        )
        return location.describe_entry(entry, self._settings)

    @handles(GetOrCreateDatabase, Needs.QUORUM)
    async def get_or_create(self, operation: GetOrCreateDatabase) -> DatabaseEntry:
        with contextlib.suppress(DatabaseNotFound):
            return await self.look_up(LookUp(operation.name))
        self._gate.check_not_replaced()  # a replaced system still finds its databases
        with contextlib.suppress(DatabaseExists):
            return await self._create(
                operation.name,
                location_hint=operation.location_hint,
                near=operation.near,
                placement=operation.placement,
                where=operation.where,
                limits=first_limits(operation.limits),
            )
        return await self.look_up(LookUp(operation.name))

    @handles(RecordFork, Needs.CURRENT_SYSTEM)
    async def record_fork(self, operation: RecordFork) -> DatabaseEntry:
        try:
            return await self._create_fork(operation)
        except (DatabaseExists, DatabaseNotFound):
            if await self._catalogue.find_by_id(operation.fork_id) is None:
                raise
        # An earlier attempt has recorded it. Its name and its parent may be gone by now.
        return await self._wake_new_fork(await self.look_up(LookUp(operation.fork_id)))

    async def _create_fork(self, operation: RecordFork) -> DatabaseEntry:
        parent = await self.look_up(LookUp(operation.parent_id))
        placement = operation.placement
        if placement == PlacementMode.AUTO and parent.placement_mode == PlacementMode.ISOLATED:
            placement = PlacementMode.ISOLATED
        nodes = self._reconciler.node_with_file
        with contextlib.suppress(Error):
            process = await self._cluster.actor_process_state(parent.primary_process)
            nodes[operation.fork_id] = process.node
        try:
            return await self._create(
                operation.name,
                near=parent.region,
                placement=placement,
                where=LocationRequest(parent.durability, parent.allowed_regions),
                limits=first_limits(operation.limits),
                database_id=operation.fork_id,
                fork=operation.origin,
            )
        finally:
            nodes.pop(operation.fork_id, None)

    async def _wake_new_fork(self, entry: DatabaseEntry) -> DatabaseEntry:
        with contextlib.suppress(Error):  # the fork exists, and its first query waits for the wake
            woken = await self._waker.wake(entry.name)
            if woken.database_id == entry.database_id:  # otherwise, another database has taken the name
                return woken
        return entry

    @handles(UndeleteDatabase, Needs.CURRENT_SYSTEM)
    async def undelete(self, operation: UndeleteDatabase) -> DatabaseInfo:
        """Fork a deleted database's last state. `LookUp` finds the fork by the former id too.

        A database that was not deleted is returned unchanged.

        Raises:
            DatabaseNotFound: Neither an existing nor a deleted database has this id or name.
            DatabaseExists: Another database has the name by now.
            NotAllowed: Cold storage has no data of it, or `new_name` would rename an existing database.
        """
        async with self.undelete_lock:
            former = await self._catalogue.find_last_deleted_database(operation.database)
            if former is None:
                entry = await self.look_up(LookUp(operation.database))
                if operation.new_name not in ("", entry.name):
                    raise NotAllowed(
                        f"using undelete to rename database {entry.name!r}",
                        "That database has not been deleted. Use `raylite rename`. For a remote system, add `--url`.",
                    )
                return location.describe_entry(entry, self._settings)
            name = checked_database_name(operation.new_name or former.name)
            if await self._catalogue.find_by_name(name):
                raise DatabaseExists(name)
            former_id = former.tombstone.database_id
            new_id = with_id_suffix(token_hex(16), id_suffix_of(former_id))
            entry = await self._create(
                name,
                location_hint=former.region,
                replication=former.replication,
                placement=former.placement,
                where=LocationRequest.parse(former.durability, former.allowed_regions or None, None),
                limits=former.limits,
                database_id=new_id,
                fork=await self._cold.fork_deleted_database(former, new_id),
                former_id=former_id,
            )
        return location.describe_entry(entry, self._settings)

    async def _create(
        self,
        name: str,
        *,
        location_hint: str = "",
        near: str = "",
        replication: str = "auto",
        placement: str,
        where: LocationRequest,
        limits: VersionedLimits,
        database_id: str = "",
        fork: Fork | None = None,
        former_id: str = "",
    ) -> DatabaseEntry:
        """Create a database, which its first query wakes. A fork is woken at once.

        Args:
            name: The database's name.
            location_hint: The region for the primary, or "".
            near: The caller's region, which is used without a hint.
            replication: See `DatabaseEntry`.
            placement: A `PlacementMode`.
            where: The durability and residency. A fork has those of its parent.
            limits: The limits, which are stored together with the name.
            database_id: The id of a fork, whose first state is in cold storage already.
            fork: The origin of a fork.
            former_id: The id of the deleted database that this one restores.

        Raises:
            DatabaseExists: The name is taken.
            InvalidName: The name, the hint or a region of `replication` is invalid.
            NotAllowed: The residency cannot be met.
            Unreachable: Too few followers respond.
        """
        checked_database_name(name)
        mode = PlacementMode.parse(placement)
        allowed, id_suffix = (where.allowed_regions, "") if database_id else where.resolve(self._settings)
        wanted = ReplicationSetting.parse(replication)
        location.check_regions_allowed(name, wanted.regions, allowed)
        await self._node_monitor.ensure_followers_in_regions((location_hint, *allowed, *wanted.regions))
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
        replicas = wanted.wanted_replica_regions(regions)
        entry = DatabaseEntry(
            database_id or with_id_suffix(token_hex(16), id_suffix), name, None, region, replicas, replication,
            wall_us(), fork, is_hibernating=True, placement_mode=mode.value, state=DatabaseState.CREATING,
            durability=where.durability or self._settings.config.durability, allowed_regions=allowed,
            limits=limits,
        )  # fmt: skip
        async with self._databases.lock_database_name(name):
            # These checks come before followers create logs for it.
            if await self._catalogue.find_by_name(name) or (
                fork and await self._catalogue.find_by_id(database_id)
            ):
                raise DatabaseExists(name)
            try:
                entry = msgspec.structs.replace(
                    entry, members=await self._bootstrapper.create_initial_membership(entry)
                )
            except Unreachable:
                await self._catalogue.insert(entry, former_id)
                raise
            await self._catalogue.insert(entry, former_id)
            self._on_created(entry.members)
            await self._bootstrapper.bootstrap(entry)
        return entry if fork is None else await self._wake_new_fork(entry)
