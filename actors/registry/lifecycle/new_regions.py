"""Gives the existing databases a replica in each region whose first node joins later."""

from __future__ import annotations

import contextlib

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.reconciler import (
    DatabaseActorReconciler,
    entry_with_added_replica_regions,
)
from raylite.protocol.errors import DatabaseNotFound


class NewRegions:
    """Adds new regions to the databases whose replication setting wants a replica there."""

    def __init__(
        self,
        databases: DatabaseEntryStore,
        reconciler: DatabaseActorReconciler,
        node_monitor: FollowerNodeMonitor,
    ) -> None:
        self._databases = databases
        self._reconciler = reconciler
        self._node_monitor = node_monitor
        self._served: set[str] = set()

    async def add_replicas(self) -> None:
        """Add the regions that have appeared since the last successful call."""
        regions = await self._node_monitor.regions(cached=True)
        if not self._served.issuperset(regions):
            await self._databases.catalogue.add_replica_regions(regions)
            async for seen in self._databases.awake_databases.scan():
                if entry_with_added_replica_regions(seen, regions).replica_regions != seen.replica_regions:
                    with contextlib.suppress(DatabaseNotFound):
                        async with self._databases.lock_and_get_current_entry(seen) as entry:
                            await self._databases.commit_entry(
                                entry_with_added_replica_regions(entry, regions)
                            )
                        self._reconciler.schedule_reconcile(entry.name)
        self._served = {*regions}
