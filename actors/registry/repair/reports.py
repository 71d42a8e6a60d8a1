"""Handles what primaries, replicas and followers report and ask about their Raft groups."""

from __future__ import annotations

import asyncio

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.catalogue.gate import CatalogueGate
from raylite.actors.registry.catalogue.primary import CataloguePrimary
from raylite.actors.registry.dispatch import Needs, handles
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.lifecycle.creation import DatabaseCreator
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.actors.registry.repair.audit import FollowerLogAudit, member_follower_names
from raylite.actors.registry.repair.membership import MembershipRepair
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Unreachable
from raylite.protocol.jurisdictions import id_suffix_of
from raylite.protocol.quorum import Member, Members
from raylite.protocol.system import primary_actor_name, replica_actor_name
from raylite.runtime.ports.cluster import Cluster
from raylite.runtime.ports.registry import (
    ChooseReplacementFollower,
    FindFormerMemberships,
    GetMembership,
    LookUp,
    RecordMembership,
    ReportMissingPrimary,
    ReportSilentPrimaries,
)


class GroupReports:
    """Keeps the record of each Raft group's members, including the catalogue's, and acts on reports of failures."""

    def __init__(
        self,
        primary: CataloguePrimary,
        gate: CatalogueGate,
        databases: DatabaseEntryStore,
        node_monitor: FollowerNodeMonitor,
        bootstrapper: LogBootstrapper,
        creator: DatabaseCreator,
        reconciler: DatabaseActorReconciler,
        repair: MembershipRepair,
        audit: FollowerLogAudit,
        cluster: Cluster,
        *,
        was_rebuilt: bool,
    ) -> None:
        self._catalogue_primary = primary
        self._catalogue_id = databases.catalogue.database_id
        self._gate = gate
        self._databases = databases
        self._awake = databases.awake_databases
        self._node_monitor = node_monitor
        self._bootstrapper = bootstrapper
        self._creator = creator
        self._reconciler = reconciler
        self._repair = repair
        self._log_audit = audit
        self._cluster = cluster
        self._was_rebuilt = was_rebuilt

    @handles(ChooseReplacementFollower, Needs.QUORUM)
    async def choose_replacement_follower(self, operation: ChooseReplacementFollower) -> str:
        database_id = operation.database_id
        entry = await self._find_database(database_id)
        if entry is None and id_suffix_of(database_id):  # it is deleted, and its regions are no longer known
            return ""
        near = entry.region if entry else self._catalogue_primary.region
        within = await self._bootstrapper.follower_regions(entry) if entry else ()
        return await self._bootstrapper.choose_replacement_follower(
            database_id, near, operation.beside, operation.without, within
        )

    @handles(RecordMembership, Needs.QUORUM)
    async def record_membership(self, operation: RecordMembership) -> None:
        if operation.database_id == self._catalogue_id:
            await self._cluster.store_registry_members(operation.members)
        else:
            await self._databases.record_raft_membership(operation.database_id, operation.members)
            self._log_audit.record_database_follower_set(operation.members)

    @handles(GetMembership, Needs.NOTHING)
    async def get_membership(self, operation: GetMembership) -> Members | None:
        if operation.database_id == self._catalogue_id:  # its primary asks before the catalogue can open
            return Members(tuple(Member(site.follower, "") for site in self._node_monitor.follower_locations))
        await self._gate.ensure(Needs.QUORUM)
        entry = await self._find_database(operation.database_id)
        return entry.members if entry else None

    @handles(FindFormerMemberships, Needs.QUORUM)
    async def find_former_memberships(self, operation: FindFormerMemberships) -> tuple[str, ...]:
        follower, database_ids = operation.follower, operation.database_ids

        async def is_former(database_id: str) -> bool:
            if database_id == self._catalogue_id:
                members = (await self._catalogue_primary.status()).members
                return bool(members) and follower not in members
            entry = await self._find_database(database_id)
            if entry is None:  # it is deleted, unless a rebuilt catalogue has lost it
                return not self._was_rebuilt
            # Such a follower missed the last compaction.
            may_compact = entry.may_lack_running_primary and bool(self._catalogue_primary.settings.cold)
            if may_compact and follower in member_follower_names(entry.members):
                self._log_audit.database_ids_needing_compaction.add(database_id)
            return await self._repair.is_former_member(follower, entry)

        found = await asyncio.gather(*map(is_former, database_ids), return_exceptions=True)
        return tuple(one for one, former in zip(database_ids, found, strict=True) if former is True)

    @handles(ReportMissingPrimary, Needs.OPEN_CATALOGUE)
    async def on_missing_primary(self, operation: ReportMissingPrimary) -> None:
        """Repair what the `Supervisor` of the primary's process cannot."""
        if entry := self._databases.find_active_database(operation.name):
            self._repair.recreate_missing_follower_logs(entry)
        elif (entry := await self._creator.look_up(LookUp(operation.name))).is_hibernating:
            # The reporter may be a replica that should have stopped.
            replicas = (replica_actor_name(entry.name, region) for region in entry.replica_regions)
            async with self._databases.lock_and_get_current_entry(entry) as current:
                if current.is_hibernating:
                    self._reconciler.stop_unless_wanted((primary_actor_name(entry.name), *replicas))

    @handles(ReportSilentPrimaries, Needs.NOTHING)
    async def on_silent_primaries(self, operation: ReportSilentPrimaries) -> tuple[str, ...]:
        if not self._gate.is_open:
            raise Unreachable("the registry", "the catalogue of databases is not open yet")
        others = [
            one
            for one in operation.database_ids
            if one != self._catalogue_id and not self._awake.find_by_id(one)
        ]
        existing = await self._databases.catalogue.filter_existing_database_ids(others) if others else ()
        return tuple(one for one in others if one not in existing)

    async def _find_database(self, database_id: str) -> DatabaseEntry | None:
        return self._awake.find_by_id(database_id) or await self._databases.catalogue.find_by_id(database_id)
