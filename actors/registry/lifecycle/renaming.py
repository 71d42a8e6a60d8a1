"""Renames databases. Actors are named after their database, so a rename restarts them where they are."""

from __future__ import annotations

import contextlib

import msgspec

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.dispatch import Needs, handles
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.moves import DatabaseMover
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.policies.failover import Urgency
from raylite.policies.placement.location import describe_entry
from raylite.protocol.catalogue import DatabaseEntry, DatabaseInfo, DatabaseState
from raylite.protocol.errors import DatabaseExists, Error, NotChanged, Unreachable
from raylite.protocol.operations import RenameDatabase
from raylite.protocol.system import Settings, primary_actor_name


class DatabaseRenamer:
    """Changes a name in one transaction of the catalogue. The log and the files have only the id, and stay."""

    def __init__(
        self,
        databases: DatabaseEntryStore,
        reconciler: DatabaseActorReconciler,
        mover: DatabaseMover,
        locations: ActorLocations,
        publisher: RoutePublisher,
        settings: Settings,
    ) -> None:
        self._databases = databases
        self._reconciler = reconciler
        self._mover = mover
        self._locations = locations
        self._publisher = publisher
        self._settings = settings

    @handles(RenameDatabase, Needs.CURRENT_SYSTEM)
    async def rename(self, operation: RenameDatabase) -> DatabaseInfo:
        """Rename a database.

        Raises:
            DatabaseExists: The new name is taken.
            NotChanged: The primary cannot be stopped now.
        """
        name, database_id, new_name = operation.database, operation.database_id, operation.new_name
        if new_name == name:
            return describe_entry(await self._databases.get(name, database_id), self._settings)
        first, second = sorted((name, new_name))
        async with self._databases.lock_database_name(first), self._databases.lock_database_name(second):
            holder = await self._databases.catalogue.find_by_name(new_name)
            if holder and holder.database_id == database_id:  # an earlier attempt has succeeded
                return describe_entry(holder, self._settings)
            entry = await self._databases.get(name, database_id)
            if holder:
                raise DatabaseExists(new_name)
            await self._reconciler.reconcile(new_name)  # the actors of a former namesake must be gone
            renamed = _with_name(entry, new_name)
            try:
                await self._stop_primary(entry)
                await self._databases.rename(entry, renamed)
            finally:
                # Whichever name the database has now, its work continues once the locks are free.
                self._reconciler.schedule_reconcile(name)
                self._reconciler.schedule_reconcile(new_name)
            for one in (name, new_name):
                with contextlib.suppress(Error):  # it goes on in the background
                    await self._reconciler.reconcile(one, replicas=False)
        await self._publisher.publish_pending_changes()
        return describe_entry(renamed, self._settings)

    async def _stop_primary(self, entry: DatabaseEntry) -> None:
        """Let transactions end, and stop the primary. Stopped before the commit, it never meets its successor."""
        if entry.state is not DatabaseState.ACTIVE:
            return
        actor = primary_actor_name(entry.name)
        refusal = f"database {entry.name!r} was not renamed"
        if self._locations.is_lost(entry.primary_process):  # the failover needs the lock
            raise NotChanged(refusal, "its primary's node is lost, and it has not failed over yet")
        try:
            if not entry.is_hosted:  # its file spares the successor a download
                node = self._locations.node_of(entry, actor) or await self._locations.look_up(actor)
                self._reconciler.node_with_file[entry.database_id] = node
            await self._mover.drain(entry, Urgency.PLANNED)
            await self._reconciler.stop_primary(entry.name)
        except Unreachable as error:
            raise NotChanged(refusal, error.summary) from error


def _with_name(entry: DatabaseEntry, name: str) -> DatabaseEntry:
    """Hosted replicas start again on demand."""
    return msgspec.structs.replace(entry, name=name).with_host_actor_assignments(
        {primary_actor_name(name): entry.primary_process} if entry.is_hosted else {}
    )
