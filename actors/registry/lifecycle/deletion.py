"""Deletes databases, after their last writes have reached cold storage."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence

from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.dispatch import Needs, handles
from raylite.actors.registry.lifecycle.hibernation import quiesce_primary
from raylite.actors.registry.lifecycle.waking import DatabaseWaker
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry, DatabaseState
from raylite.protocol.database_limits import check_not_protected
from raylite.protocol.errors import DatabaseNotFound, Error, NotChanged
from raylite.protocol.operations import DeleteDatabase
from raylite.protocol.query import Statement
from raylite.protocol.system import primary_actor_name
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import Cluster


class DatabaseDeleter:
    """Deletes databases: replaces their catalogue entries with tombstones, and stops their actors.

    `FollowerDataRemover` and `ColdStorageRemover` remove their data later, and `remove_soon` announces that work.
    `is_fully_archived` tells whether cold storage has the last writes of a database that is not active. It is None if
    cold storage is off.
    """

    def __init__(
        self,
        databases: DatabaseEntryStore,
        reconciler: DatabaseActorReconciler,
        cluster: Cluster,
        clock_us: Callable[[], int],
        waker: DatabaseWaker,
        publisher: RoutePublisher,
        remove_soon: Callable[[], None],
        is_fully_archived: Callable[[DatabaseEntry], Awaitable[bool]] | None,
    ) -> None:
        self._databases = databases
        self._reconciler = reconciler
        self._cluster = cluster
        self._get_unix_time_us = clock_us
        self._waker = waker
        self._publisher = publisher
        self._remove_soon = remove_soon
        self._is_fully_archived = is_fully_archived

    @handles(DeleteDatabase, Needs.CURRENT_SYSTEM)
    async def delete(self, operation: DeleteDatabase) -> None:
        """Delete a database once cold storage has its last writes.

        Raises:
            NotChanged: The upload did not finish in time, and `force` is false.
        """
        async with self.deleting():
            await self._delete(operation.database, operation.database_id, force=operation.force)

    @contextlib.asynccontextmanager
    async def deleting(self) -> AsyncGenerator[None]:
        """Withdraw the route of a database that the block deletes, and have its data removed."""
        try:
            yield
        finally:
            self._remove_soon()  # also after an unknown outcome
        await self._publisher.publish_pending_changes()

    async def _delete(self, name: str, database_id: str, *, force: bool) -> None:
        deadline = boottime() + limits.LAST_UPLOAD_SECONDS
        while True:
            seen = await self._databases.get(name, database_id)
            check_not_protected(name, seen.limits, "deleting")
            database_id = seen.database_id
            run = self._reconciler.run_of_primary(name)
            until = math.inf
            if self._is_fully_archived and seen.state is DatabaseState.ACTIVE:
                until = await self._quiesce_primary_and_upload_log(seen, deadline, force=force)
            elif await self._wake_unless_archived(seen, deadline, force=force):
                continue
            else:
                await self._fence_earlier_primaries(seen)
            async with self._databases.lock_and_get_current_entry(seen) as entry:
                has_woken = entry.state is DatabaseState.ACTIVE and seen.state is not entry.state
                has_moved = until < math.inf and self._reconciler.run_of_primary(name) is not run
                # Otherwise a primary may have acknowledged writes that are not in cold storage.
                if not (has_woken or has_moved or boottime() >= until):
                    return await self._replace_with_tombstone(entry, ())
            deadline = boottime() + limits.LAST_UPLOAD_SECONDS  # for those newer writes

    async def discard(self, seen: DatabaseEntry, then: Sequence[Statement]) -> None:
        """Delete a database that will never be undeleted, and `then` run statements in the same transaction."""
        await self._fence_earlier_primaries(seen)
        async with self._databases.lock_and_get_current_entry(seen) as entry:
            check_not_protected(entry.name, entry.limits, "deleting")  # before anything is restarted
            await self._replace_with_tombstone(entry, then)

    async def _fence_earlier_primaries(self, entry: DatabaseEntry) -> None:
        """Have a host fence the predecessors of its primary, which it does before it confirms any limits.

        A deletion that keeps no writes proceeds if this fails. They then stop when the followers delete the log.
        """
        host = entry.primary_process
        if entry.is_hosted and not self._reconciler.is_lost(host):
            primary = self._cluster.actor_proxy(Primary, primary_actor_name(entry.name), process=host)
            with contextlib.suppress(Error):
                await primary.set_limits(entry.database_id, entry.limits)

    async def _replace_with_tombstone(self, entry: DatabaseEntry, then: Sequence[Statement]) -> None:
        try:
            check_not_protected(entry.name, entry.limits, "deleting")
            await self._databases.delete(entry, self._get_unix_time_us(), then)
        except BaseException:  # the database may still exist, and its primary has stopped serving
            self._reconciler.restart_database_actors(entry.name)
            raise
        with contextlib.suppress(Error):  # it goes on in the background
            await self._reconciler.reconcile(entry.name)

    async def _wake_unless_archived(self, entry: DatabaseEntry, deadline: float, *, force: bool) -> bool:
        """Wake a database if cold storage lacks its last writes. Return whether the caller must start over.

        Raises:
            NotChanged: Neither the check nor the wake has succeeded in time, and `force` is false.
        """
        if self._is_fully_archived is None:
            return False
        reason = ""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(deadline - boottime()):
                while True:
                    try:
                        if await self._databases.get(entry.name, entry.database_id) != entry:
                            return True
                        if await self._is_fully_archived(entry):
                            return False
                        await self._waker.wake(entry.name, briefly=True)
                        return True
                    except DatabaseNotFound:
                        raise
                    except Error as error:
                        reason = error.summary
                    await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
        if force:
            return False
        raise _not_deleted_error(entry, reason)

    async def _quiesce_primary_and_upload_log(
        self, entry: DatabaseEntry, deadline: float, *, force: bool
    ) -> float:
        """Have a database's primary stop serving and upload its last writes to cold storage.

        Returns:
            The `boottime` until which the primary is certain to accept no write.
            Infinity if the upload was given up, so that the deletion proceeds without it.
            Minus infinity if the database has hibernated, or has lost its name, so that the caller must start over.

        Raises:
            NotChanged: The upload did not finish in time, and `force` is false.
        """
        reason = ""
        may_have_stopped = False
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(deadline - boottime()):
                while True:
                    current = self._databases.awake_databases.find_by_id(entry.database_id)
                    if current is None or current.name != entry.name:
                        return -math.inf
                    try:
                        if not (force or may_have_stopped):  # the database keeps serving while this fails
                            await self._primary(current).flush_to_cold_storage()
                        may_have_stopped = True
                        until = boottime() + limits.RESTART_AFTER_QUIESCE_SECONDS / 2
                        if await quiesce_primary(self._cluster, current, 0.0, compacts=False):
                            return until
                    except Error as error:
                        reason = error.summary
                    await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
        if force:
            return math.inf
        if may_have_stopped:
            async with self._databases.lock_and_get_current_entry(entry):
                self._reconciler.restart_database_actors(entry.name)
        raise _not_deleted_error(entry, reason)

    def _primary(self, entry: DatabaseEntry) -> Primary:
        actor, seconds = primary_actor_name(entry.name), limits.LAST_UPLOAD_SECONDS
        return self._cluster.actor_proxy(Primary, actor, process=entry.primary_process, seconds=seconds)


def _not_deleted_error(entry: DatabaseEntry, reason: str) -> NotChanged:
    return NotChanged(
        f"database {entry.name!r} was not deleted, because an undelete would lack its last writes",
        reason or f"the upload did not finish within {limits.LAST_UPLOAD_SECONDS:g} s",
        "Try again when the database and cold storage are available. To give up those writes, "
        "delete it with the option `force` or `erase`.",
    )
