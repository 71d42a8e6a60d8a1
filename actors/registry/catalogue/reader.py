"""Handles the operations that only read databases' entries."""

from __future__ import annotations

import contextlib

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.dispatch import Needs, handles
from raylite.protocol.catalogue import DatabaseEntry, PageOfDatabaseEntries, primaries_by_process
from raylite.protocol.database_limits import NO_LIMITS, VersionedLimits
from raylite.protocol.errors import DatabaseNotFound
from raylite.protocol.errors.name_rules import is_database_id
from raylite.runtime.ports.registry import (
    FindDatabaseId,
    FindEntries,
    GetLimits,
    ListAwakePrimaries,
    ListEntries,
    ListEntriesById,
    LocateProcesses,
)


class CatalogueReader:
    """Lists databases from the catalogue, and describes the awake ones from memory."""

    def __init__(self, databases: DatabaseEntryStore) -> None:
        self._catalogue = databases.catalogue
        self._awake = databases.awake_databases
        self._find_active = databases.find_active_database

    @handles(FindDatabaseId, Needs.QUORUM)
    async def find_id(self, operation: FindDatabaseId) -> str:
        try:
            return (await self._catalogue.get_by_id_or_name(operation.key)).database_id
        except DatabaseNotFound:
            return ""

    @handles(FindEntries, Needs.QUORUM)
    async def find_entries(self, operation: FindEntries) -> dict[str, DatabaseEntry]:
        await self._catalogue.check_lease()
        found = {}
        for key in operation.keys:
            # An old database's name can be another one's id, which then has priority.
            active = None if is_database_id(key) else self._find_active(key)
            with contextlib.suppress(DatabaseNotFound):
                if (entry := active or await self._catalogue.get_by_id_or_name(key)).members is not None:
                    found[key] = entry
        return found

    @handles(ListEntries, Needs.QUORUM)
    async def list_page(self, operation: ListEntries) -> PageOfDatabaseEntries:
        pattern, awake = operation.pattern, operation.awake
        entries = await self._catalogue.list_page(
            operation.after, max(0, operation.limit), pattern=pattern, offset=operation.offset, awake=awake
        )
        return PageOfDatabaseEntries(
            tuple(entries), await self._catalogue.count_databases(pattern, awake=awake)
        )

    @handles(ListEntriesById, Needs.QUORUM)
    async def list_page_by_id(self, operation: ListEntriesById) -> list[DatabaseEntry]:
        return await self._catalogue.list_page_by_id(operation.after, operation.limit)

    @handles(ListAwakePrimaries, Needs.QUORUM)
    async def list_awake_primaries(self, _: ListAwakePrimaries) -> dict[str, dict[str, str]]:
        await self._catalogue.check_lease()
        return primaries_by_process(one for one in self._awake.entries_by_name.values() if one.members)

    @handles(LocateProcesses, Needs.OPEN_CATALOGUE)
    async def locate_processes(self, operation: LocateProcesses) -> list[str]:
        return [self._awake.process_running(actor) for actor in operation.actors]

    @handles(GetLimits, Needs.OPEN_CATALOGUE)
    async def get_limits(self, operation: GetLimits) -> VersionedLimits:
        entry = self._awake.find_by_id(operation.database_id)
        return entry.limits if entry else NO_LIMITS
