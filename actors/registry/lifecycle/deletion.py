"""Deletes databases, after their last writes have reached cold storage."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.lifecycle.hibernation import quiesce_primary
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.database_limits import check_not_protected
from raylite.protocol.errors import DatabaseNotFound, Error
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import Cluster


class DatabaseDeleter:
    """Deletes databases: replaces their catalogue entries with tombstones, and stops their actors.

    `FollowerDataRemover` and `ColdStorageRemover` remove their data later.
    """

    def __init__(
        self,
        databases: DatabaseEntryStore,
        reconciler: DatabaseActorReconciler,
        cluster: Cluster,
        clock_us: Callable[[], int],
        *,
        cold: bool,
    ) -> None:
        self._databases = databases
        self._reconciler = reconciler
        self._cluster = cluster
        self._get_unix_time_us = clock_us
        self._has_cold_storage = cold

    async def delete(self, name: str, database_id: str) -> None:
        """Delete a database once its primary has uploaded its last writes. See `Registry.delete`."""
        while True:
            seen = await self._databases.get(name, database_id)
            check_not_protected(name, seen.limits, "deleting")
            database_id = seen.database_id
            instance = self._reconciler.find_tracked_primary_actor(name)
            until = (
                await self._quiesce_primary_and_upload_log(seen)
                if self._has_cold_storage and not seen.is_hibernating
                else math.inf
            )
            async with self._databases.lock_and_get_current_entry(seen) as entry:
                has_moved = (
                    until < math.inf and self._reconciler.find_tracked_primary_actor(name) is not instance
                )
                if (seen.is_hibernating and not entry.is_hibernating) or has_moved or boottime() >= until:
                    continue  # a primary may have acknowledged writes that are not in cold storage
                try:
                    check_not_protected(name, entry.limits, "deleting")
                    await self._databases.delete(entry, self._get_unix_time_us())
                except BaseException:  # the database may still exist, and its primary has stopped serving
                    self._reconciler.restart_database_actors(name)
                    raise
                await self._reconciler.reconcile(name)
                return

    async def _quiesce_primary_and_upload_log(self, entry: DatabaseEntry) -> float:
        """Have a database's primary stop serving and upload its last writes to cold storage.

        Returns:
            The `boottime` until which the primary is certain to accept no write.
            Infinity if the upload was given up, so that the deletion proceeds without it.
            Minus infinity if the database has hibernated or been deleted, so that the caller must start over.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limits.LAST_UPLOAD_SECONDS):
                while True:
                    until = boottime() + limits.RESTART_AFTER_QUIESCE_SECONDS / 2
                    try:
                        current = self._databases.awake_databases.find_by_id(entry.database_id)
                        if current is None:  # it has hibernated or been deleted, so the caller looks again
                            return -math.inf
                        if await quiesce_primary(self._cluster, current, 0.0, compacts=False):
                            return until
                    except DatabaseNotFound:  # another database has the name by now
                        break
                    except Error:
                        pass
                    await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
        return math.inf
