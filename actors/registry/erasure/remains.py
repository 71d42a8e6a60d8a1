"""Finds out where the data of deleted and erased databases still is."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from typing import Final

import msgspec

from raylite.actors.cold.erasure import list_fork_ids
from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.actors.registry.dispatch import Needs, handles
from raylite.actors.registry.erasure.store import COLD_STORAGE, Erased, ErasureStore, to_json
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.lifecycle.removal import ColdStorageRemover
from raylite.actors.registry.repair.audit import member_follower_names
from raylite.protocol import limits
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import Error
from raylite.protocol.features.erasure import DeletedDatabaseInfo, DeletedPage, Erasure
from raylite.protocol.operations import ListDeletedDatabases
from raylite.protocol.quorum import Members
from raylite.protocol.system import Settings

_HISTORY_IN_BOOKMARK: Final = slice(27, 35)
"""The digits of a bookmark that identify its database."""
_LIST_DELETED: Final = """SELECT * FROM (
  SELECT name, id, deleted_us, FALSE FROM former JOIN deleted USING (id) WHERE became = ''
  UNION ALL
  SELECT name, id, erased_us, TRUE FROM erasures WHERE id = head AND head IN (
    SELECT head FROM erasure_steps JOIN erasures USING (id) LEFT JOIN deleted USING (id) WHERE NOT due_us
    AND place NOT IN (SELECT key FROM json_each(?1) WHERE NOT instr(coalesce(members, x''), unhex(value))))
) WHERE name GLOB ?2 AND (name, id) > (?3, ?4) ORDER BY name, id LIMIT ?5"""
"""`?1` has the retired followers, each with its name as `members` encodes it. One counts only where it was a member."""


class Remains:
    """Lists deleted databases, and reports on erasures.

    Args:
        catalogue: Holds the tombstones, forks and backups.
        cold: Opens cold storage.
        nodes: Knows the followers.
        is_lost: Returns whether a follower's node is silent. Ray lists such a node for minutes.
        catalogue_members: Returns the followers of the catalogue.
        settings: The system's settings.
    """

    def __init__(
        self,
        catalogue: Catalogue,
        cold: ColdStorageRemover,
        nodes: FollowerNodeMonitor,
        is_lost: Callable[[str], bool],
        catalogue_members: Callable[[], Members],
        settings: Settings,
    ) -> None:
        self._catalogue = catalogue
        self._run = catalogue.run_statement
        self._store = ErasureStore(catalogue)
        self._cold = cold
        self._nodes = nodes
        self._is_lost = is_lost
        self._catalogue_members = catalogue_members
        self._settings = settings

    async def present_followers(self) -> set[str]:
        sites = await self._nodes.followers_on_live_nodes(cached=True)
        return {site.follower for site in sites if not self._is_lost(site.follower)}

    async def last_members(self, database_ids: Collection[str]) -> set[str]:
        """Return the followers that held the logs of these deleted databases."""
        tombstones = await self._catalogue.find_tombstones(database_ids)
        return {follower for one in tombstones for follower in member_follower_names(one.members)}

    @handles(ListDeletedDatabases, Needs.CURRENT_SYSTEM)
    async def list_deleted(self, listing: ListDeletedDatabases) -> DeletedPage:
        """Return the databases that can be undeleted, and those whose erasure is not complete."""
        waiting = await self._run("SELECT DISTINCT place FROM erasure_steps WHERE place GLOB 'follower:*'")
        retired = await self._find_retired({str(one) for (one,) in waiting} - await self.present_followers())
        rows = await self._run(
            _LIST_DELETED,
            msgspec.json.encode({one: msgspec.msgpack.encode(one).hex() for one in sorted(retired)}).decode(),
            listing.pattern or "*",
            listing.after,
            listing.after_id or "~",
            listing.limit,
        )
        found = []
        for name, database_id, deleted_us, is_erasing in rows:
            assert isinstance(deleted_us, int), "the tables are STRICT"
            until_us = deleted_us + int(self._settings.retention_seconds * 1e6)
            found.append(
                DeletedDatabaseInfo(
                    str(name),
                    str(database_id),
                    deleted_us,
                    until_us if self._settings.cold and not is_erasing else None,
                    bool(is_erasing),
                )
            )
        return DeletedPage(tuple(found))

    async def report(self, erased: Erased, absent: Collection[str], problems: Mapping[str, str]) -> Erasure:
        """Describe an erasure, which `absent` followers and places with `problems` lack."""
        head, name = erased
        ids = await self._store.ids_of(head)
        retired = await self._find_retired({*absent} - await self.last_members(ids))
        nodes = {site.follower: site.node for site in self._nodes.follower_locations}
        absent_nodes = {nodes.get(one, one) for one in absent if one not in retired}
        store = self._settings.cold_store_of(head) if self._settings.cold else None
        forks = await self._find_forks(ids)
        if store and COLD_STORAGE not in problems:
            try:
                forks |= await self._find_pinning_forks(ids)
            except Error as error:
                problems = {**problems, COLD_STORAGE: error.summary}
        namesakes = await self._run(
            "SELECT id FROM former JOIN deleted USING (id) WHERE name = ? AND became = '' ORDER BY id", name
        )
        backups = await self._run(
            "SELECT time_us FROM backups WHERE jurisdiction = ?", store.name if store else ""
        )
        return Erasure(
            name,
            head,
            is_complete=not (absent_nodes or problems),
            absent_nodes=tuple(sorted(absent_nodes)),
            problems=tuple(f"{place}: {why}" for place, why in problems.items()),
            retired_nodes=tuple(sorted({nodes.get(one, one) for one in retired} - absent_nodes)),
            forks=tuple(await self._name_unerased(forks - {*ids})),
            namesakes=tuple(str(one) for (one,) in namesakes),
            last_backup_us=next((one for (one,) in backups if isinstance(one, int)), None),
            may_have_old_versions=store is not None and "://" in store.cold,
        )

    async def _find_retired(self, absent: Collection[str]) -> set[str]:
        """Return those of the absent followers that no database waits for."""
        candidates = sorted({*absent}.difference(member_follower_names(self._catalogue_members())))
        return {one for one in candidates if not await self._catalogue.count_databases_using_followers([one])}

    async def _find_forks(self, database_ids: Collection[str]) -> set[str]:
        """Return the forks of these databases, and their forks. A fork's origin has a bookmark of its parent."""
        found, parents = set[str](), [*database_ids]
        digits = _HISTORY_IN_BOOKMARK
        select = (
            f"SELECT id FROM forks WHERE substr(bookmark, {digits.start + 1}, {digits.stop - digits.start})"
            f" IN (SELECT value FROM json_each(?)) AND id > ? ORDER BY id LIMIT {limits.CATALOGUE_ROWS_PER_QUERY}"
        )
        while parents:
            histories = to_json([str(empty_log_bookmark(one))[digits] for one in parents])
            children = list[str]()
            while rows := await self._run(select, histories, children[-1] if children else ""):
                children += (str(one) for (one,) in rows)
            parents = [one for one in children if one not in found]
            found.update(children)
        return found

    async def _find_pinning_forks(self, database_ids: Collection[str]) -> set[str]:
        """Return the forks that cold storage knows. The catalogue lacks one whose client died while creating it."""
        found = set[str]()
        for one in database_ids:
            store, _ = await self._cold.open_for_deletion(self._settings.cold_store_of(one))
            found.update(await asyncio.to_thread(list_fork_ids, store, one))
        return found

    async def _name_unerased(self, database_ids: Collection[str]) -> list[str]:
        """Return the current name of each database, or its id if it is deleted. Leave out the erased ones."""
        ids, names = sorted(database_ids), set[str]()
        for start in range(0, len(ids), limits.CATALOGUE_ROWS_PER_QUERY):
            rows = await self._run(
                """SELECT coalesce(databases.name, fork) FROM (
                  SELECT coalesce((SELECT nullif(became, '') FROM former WHERE id = value), value) AS fork
                  FROM json_each(?)
                ) LEFT JOIN databases ON id = fork WHERE fork NOT IN (SELECT id FROM erasures)""",
                to_json(ids[start : start + limits.CATALOGUE_ROWS_PER_QUERY]),
            )
            names.update(str(one) for (one,) in rows)
        return sorted(names)
