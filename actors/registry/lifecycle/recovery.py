"""Brings back databases that have lost their logs."""

from __future__ import annotations

import asyncio
import contextlib

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.dispatch import Needs, handles
from raylite.actors.registry.followers.rebuilding import DatabaseRebuilder
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import DatabaseNotFound, Error
from raylite.protocol.rebuilt import RebuiltDatabase, RecoveryReport
from raylite.runtime.ports.registry import GetRecoveryReport, ReadRecoveryPoints, RecoverDatabase


class DatabaseRecoverer:
    """Records the recovery points that `DatabaseRebuilder` chooses, and restarts the databases from them."""

    def __init__(
        self,
        databases: DatabaseEntryStore,
        rebuilder: DatabaseRebuilder,
        reconciler: DatabaseActorReconciler,
        node_monitor: FollowerNodeMonitor,
    ) -> None:
        self._databases = databases
        self._rebuilder = rebuilder
        self._reconciler = reconciler
        self._node_monitor = node_monitor
        self._lock = asyncio.Lock()

    @handles(RecoverDatabase, Needs.QUORUM)
    async def recover(self, operation: RecoverDatabase) -> RebuiltDatabase:
        name, gone = operation.name, operation.gone
        async with self._lock:  # one recovery would drop what another has rescued
            seen = await self._databases.catalogue.get_by_name(name)
            present = {site.follower for site in await self._node_monitor.followers_on_live_nodes()}
            rebuilt = await self._rebuilder.choose_recovery_point(seen, present, gone)
            async with self._databases.lock_and_get_current_entry(seen) as entry:
                # A database that was being created may have looked lost, so check again under its lock.
                await self._rebuilder.inspect_surviving_logs(entry, present, gone)
                await self._databases.record_database_rebuild(entry, rebuilt)
                with contextlib.suppress(Error):  # it goes on in the background
                    await self._reconciler.reconcile(name)
                    await self._reconciler.ensure_log_bootstrapped(await self._databases.get(name))
        return RebuiltDatabase(name, seen.database_id, rebuilt)

    @handles(ReadRecoveryPoints, Needs.QUORUM)
    async def read_recovery_points(self, operation: ReadRecoveryPoints) -> str:
        async def read(seen: DatabaseEntry) -> None:
            with contextlib.suppress(DatabaseNotFound):
                async with self._databases.lock_and_get_current_entry(seen) as entry:
                    await self._reconciler.ensure_recovery_point(entry)

        catalogue = self._databases.catalogue
        page = await catalogue.list_page(operation.after, limits.MAX_DATABASES_RECONCILED_AT_ONCE)
        await asyncio.gather(*map(read, page))
        return page[-1].name if page else ""

    @handles(GetRecoveryReport, Needs.QUORUM)
    async def report(self, _: GetRecoveryReport) -> RecoveryReport:
        return await self._rebuilder.build_recovery_report()
