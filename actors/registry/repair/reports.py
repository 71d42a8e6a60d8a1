"""Handles reports of unresponsive primaries and replicas from clients, followers and the routing actor."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence

from raylite.actors.registry.catalogue.awake import region_of_replica
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.actors.registry.repair.membership import MembershipRepair
from raylite.actors.registry.supervision.supervisor import ActorSupervisor
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Error
from raylite.protocol.system import database_of_actor, primary_actor_name, replica_actor_name


class FailureReportHandler:
    """Passes reports of unresponsive dedicated primaries and replicas to `ActorSupervisor`.

    A report never stops a primary or replica that runs in a shared host actor, because the host actor is
    supervised instead. Nor does a report start an actor that is still queued to start.
    """

    def __init__(
        self,
        databases: DatabaseEntryStore,
        reconciler: DatabaseActorReconciler,
        supervision: ActorSupervisor,
        membership: MembershipRepair,
        lookup: Callable[[str], Awaitable[DatabaseEntry]],
    ) -> None:
        self._databases = databases
        self._reconciler = reconciler
        self._supervisor = supervision
        self._membership_repair = membership
        self._look_up_database = lookup

    async def on_primary_missing(self, name: str) -> bool:
        """Handle a report of an unreachable primary. Return whether the primary was replaced."""
        if (entry := self._databases.find_active_database(name)) and entry.primary_host_actor:
            self._membership_repair.recreate_missing_follower_logs(entry)
            return False
        entry = await self._look_up_database(name)
        if not entry.is_hibernating:
            return await self._replace_primary_if_failed(entry)
        async with self._databases.lock_and_get_current_entry(entry) as current:
            if current.is_hibernating:  # the reporter may be a replica that should have stopped
                replicas = (replica_actor_name(current.name, region) for region in current.replica_regions)
                self._reconciler.mark_actors_possibly_running(
                    current.name, (primary_actor_name(current.name), *replicas)
                )
                await self._reconciler.reconcile(current.name)
        return False

    async def on_primaries_unresponsive(self, database_ids: Sequence[str]) -> tuple[str, ...]:
        """Check the dedicated primaries that a follower reports as unresponsive, and replace the failed ones.

        Return those of `database_ids` that belong to no existing database.
        """
        awake = {one: self._databases.awake_databases.find_by_id(one) for one in database_ids}
        others = [one for one, entry in awake.items() if entry is None]
        existing = await self._databases.catalogue.filter_existing_database_ids(others) if others else ()
        slots = asyncio.Semaphore(limits.CONCURRENT_PRIMARY_REPLACEMENTS)

        async def check(entry: DatabaseEntry) -> None:
            async with slots:
                with contextlib.suppress(Error):  # it is reported again
                    await self._replace_primary_if_failed(entry)

        await asyncio.gather(
            *(
                check(one)
                for one in awake.values()
                if one and one.name in self._databases.awake_databases.databases_with_own_processes
            )
        )
        return tuple(one for one in others if one not in existing)

    async def on_replica_unresponsive(self, replica: str) -> bool:
        """Handle a report of a silent replica. Return whether the replica was replaced."""
        await self._databases.catalogue.check_lease()  # it may be the registry that is cut off
        entry = await self._databases.get(database_of_actor(replica))
        is_started = self._reconciler.has_started_dedicated_actor(replica)
        return is_started and await self._supervisor.replace_replica_if_failed(
            entry, region_of_replica(replica)
        )

    async def _replace_primary_if_failed(self, entry: DatabaseEntry) -> bool:
        is_started = not entry.primary_host_actor and self._reconciler.has_started_dedicated_actor(
            primary_actor_name(entry.name)
        )
        return is_started and await self._supervisor.replace_primary_if_failed(entry)
