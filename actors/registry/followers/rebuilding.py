"""Recovers databases that have lost their quorum, from cold storage (docs/operations/recovery.md).

This applies to all databases of a lost system, or to one database of a running system. One transaction removes a
database's members and records its *recovery point*: the last entry in cold storage. The recovery report shows that
point, and the new log continues from it (`cold.rebuild`). In a lost system, each point is read when it is first needed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection

import msgspec

from raylite.actors.cold import pools
from raylite.actors.cold.archive import Archive, strip_corruption_message_prefix
from raylite.actors.cold.catch_up import open_archive
from raylite.actors.cold.names import archive_folder
from raylite.actors.cold.recovery import RecoveryStagingStore, plan_recovery, upload_epoch_start_entry
from raylite.actors.cold.uploader import chunks_before_clock_regression
from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.protocol import limits
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Corrupt, NotAllowed
from raylite.protocol.quorum import Member, Members, is_quorum
from raylite.protocol.rebuilt import RebuiltDatabase, RecoveryPoint, RecoveryReport
from raylite.protocol.replication import messages as m
from raylite.protocol.system import REGISTRY_DATABASE_NAME, Settings

FollowerRequestSender = Callable[
    [str, m.LogStatusRequest | m.FindMissingLogsRequest | m.ReadChunksRequest], Awaitable[object]
]
"""Sends a request to the named follower and returns the response, or raises an `Error`."""


class SurvivingFollowerLogs(msgspec.Struct, frozen=True):
    """The logs that followers still hold of a database that has lost its quorum.

    `follower_with_longest_log` names the follower with the longest log, or is "".
    """

    members: Members
    logs_by_follower: dict[str, m.LogStatusReply]
    follower_with_longest_log: str


class DatabaseRebuilder:
    """Rebuilds databases from cold storage after they have lost their quorum.

    It records each database's recovery point: the last log entry that was recovered. `rebuilt` is the
    catalogue's own recovery point, or None if the system was never rebuilt.
    """

    def __init__(
        self,
        catalogue: Catalogue,
        settings: Settings,
        registry_id: str,
        rebuilt: RecoveryPoint | None,
        ask: FollowerRequestSender,
    ) -> None:
        self._catalogue = catalogue
        self._settings = settings
        self._call_follower = ask
        self._catalogue_id = registry_id
        self._catalogue_recovery_point = rebuilt

    async def record_system_rebuild(self) -> None:
        """Mark every database as lost if the whole system was rebuilt from cold storage, unless that is done."""
        system_id = self._settings.system_id
        if self._catalogue_recovery_point and not await self._catalogue.has_recorded_system_rebuild(
            system_id
        ):
            await self._catalogue.record_system_rebuild(system_id)

    async def read_recovery_point(self, entry: DatabaseEntry) -> RecoveryPoint:
        """Return the last entry in a database's archive, or a point with a `problem`. The store's errors propagate."""
        try:
            return await asyncio.get_running_loop().run_in_executor(
                pools.create_recovery_executor(), self._read_recovery_point, entry
            )
        except Corrupt as error:
            return RecoveryPoint("", 0, problem=error.summary)

    async def choose_recovery_point(
        self, entry: DatabaseEntry, present: Collection[str], gone: Collection[str]
    ) -> RecoveryPoint:
        """Return the log position from which a database that has lost its quorum will continue.

        First copy to cold storage the entries that only the longest surviving log has, because they may have
        been acknowledged. `present` has the followers on live nodes. See `RecoverDatabase`.
        """
        if not self._settings.cold:
            raise NotAllowed(
                f"recovering database {entry.name!r} without cold storage",
                "Recovery rebuilds a database from cold storage, which is turned off for this system.",
            )
        left = await self.inspect_surviving_logs(entry, present, gone)
        if left.follower_with_longest_log:
            if entry.members is not None:  # otherwise the recorded recovery point needs the rescued entries
                await self._discard_stale_staged_segments(
                    entry.database_id, left.logs_by_follower[left.follower_with_longest_log]
                )
            await self._upload_unarchived_follower_entries(
                entry.database_id,
                left.follower_with_longest_log,
                left.logs_by_follower[left.follower_with_longest_log].incarnation,
            )
        found = await asyncio.to_thread(self._read_recovery_point, entry)
        held = (Member(one, log.incarnation) for one, log in left.logs_by_follower.items())
        recorded = entry.members.all_members if entry.members else ()
        return msgspec.structs.replace(
            found, former=tuple(sorted({*left.members.all_members, *recorded, *held}))
        )

    async def inspect_surviving_logs(
        self, entry: DatabaseEntry, present: Collection[str], gone: Collection[str]
    ) -> SurvivingFollowerLogs:
        """Return the state of the logs that followers still hold of a database that has lost its quorum.

        `present` names the followers on live nodes, and `gone` those that the operator has declared lost.
        Raise `NotAllowed` unless the quorum is certainly lost.
        """
        recorded = entry.members.all_members if entry.members else ()
        asked = sorted({*present, *(one.follower for one in recorded)}.difference(gone))
        requests = (self._call_follower(one, m.LogStatusRequest(entry.database_id)) for one in asked)
        answers = dict(zip(asked, await asyncio.gather(*requests, return_exceptions=True), strict=True))
        logs = {one: answer for one, answer in answers.items() if isinstance(answer, m.LogStatusReply)}
        longest = max(
            logs,
            key=lambda one: (logs[one].last_entry_position.epoch, logs[one].last_entry_position.sequence),
            default="",
        )
        members = logs[longest].members if longest else entry.members
        # Cold storage may be repaired by now.
        if members is None and entry.last_cold_storage_recovery and entry.last_cold_storage_recovery.problem:
            return SurvivingFollowerLogs(Members(()), logs, longest)
        if members is None:
            raise NotAllowed(
                f"recovering database {entry.name!r} before it has followers",
                "The database needs no recovery. raylite assigns its followers at the next query.",
            )
        await self._raise_unless_quorum_lost(entry, members, gone)
        return SurvivingFollowerLogs(members, logs, longest)

    async def _raise_unless_quorum_lost(
        self, entry: DatabaseEntry, members: Members, gone: Collection[str]
    ) -> None:
        """Raise `NotAllowed` if a quorum has the log, or if an unresponsive follower may have acknowledged writes.

        Followers in `gone`, which the operator has declared lost, are not asked. A follower that has joined a
        new database counts as having its log, even before it knows the membership. The catalogue's members are
        checked too, because `members` may come from the log of a follower that was replaced.
        """
        recorded = entry.members.all_members if entry.members else ()
        asked = [one for one in dict.fromkeys((*recorded, *members.all_members)) if one.follower not in gone]
        requests = (
            self._call_follower(
                one.follower, m.FindMissingLogsRequest("", ((entry.database_id, one.incarnation),))
            )
            for one in asked
        )
        answers = dict(zip(asked, await asyncio.gather(*requests, return_exceptions=True), strict=True))
        holding = [one for one in members.all_members if answers.get(one) == m.FindMissingLogsReply("", ())]
        silent = dict.fromkeys(one.follower for one in asked if isinstance(answers[one], BaseException))
        if is_quorum(members, holding):
            raise NotAllowed(
                f"recovering database {entry.name!r} while it has a quorum",
                f"{len(holding)} of its followers hold its log, so the database needs no recovery.",
            )
        if silent:
            names = ",".join(silent)
            raise NotAllowed(
                f"recovering database {entry.name!r} while some of its followers do not respond ({names})",
                "Those followers may hold acknowledged writes, so restart their nodes if you can. "
                f"If they are permanently lost, run `raylite recover {entry.name} --gone {names}`.",
            )

    async def _discard_stale_staged_segments(self, database_id: str, log: m.LogStatusReply) -> None:
        """Discard the entries that a failed recovery copied to cold storage, if the follower's `log` is newer."""

        def drop() -> None:
            rescue = RecoveryStagingStore(self._open_archive(database_id).store, database_id)
            if rescue.last_staged_entry < (log.last_entry_position.epoch, log.last_entry_position.sequence):
                rescue.discard_staged_segments()

        await asyncio.to_thread(drop)

    async def _upload_unarchived_follower_entries(
        self, database_id: str, follower: str, incarnation: str
    ) -> None:
        archive = self._open_recovery_staging_archive(database_id)
        held = await asyncio.to_thread(archive.read_state)
        if held is None:
            await asyncio.to_thread(archive.upload_empty_database_snapshot)
        after, last_us = (
            (held.newest_restore_point.bookmark, held.last_timestamp_us)
            if held
            else (empty_log_bookmark(database_id), 0)
        )
        while True:
            found = await self._call_follower(
                follower,
                m.ReadChunksRequest(database_id, incarnation, after, limits.FOLLOWER_LOG_BYTES_PER_READ),
            )
            if not isinstance(found, m.ReadChunksReply) or not found.chunks:
                return
            chunks = chunks_before_clock_regression(found.chunks, last_us)
            segment = await asyncio.to_thread(archive.upload_segment, after, chunks)
            after = segment.last_position
            last_us = segment.last_timestamp_us

    def _read_recovery_point(self, entry: DatabaseEntry) -> RecoveryPoint:
        """Read a database's recovery point from cold storage.

        Raise `Corrupt` for a fork without an archive, because a fork's archive is written before its catalogue entry.
        """
        found = plan_recovery(self._open_recovery_staging_archive(entry.database_id))
        if entry.fork_origin is not None and found.bookmark == str(empty_log_bookmark(entry.database_id)):
            raise Corrupt(
                "cold storage",
                archive_folder(entry.database_id),
                "the database is a fork, and all of its objects are missing",
            )
        return found

    async def upload_recovery_epoch_start(self, entry: DatabaseEntry) -> None:
        """Upload to cold storage the entry with which a recovered database's new log starts.

        Call this before new followers join the database. It does nothing if the database was never recovered.

        Raises:
            Corrupt: The database cannot be rebuilt.
        """
        if entry.last_cold_storage_recovery is None:
            return
        if entry.last_cold_storage_recovery.problem:
            raise Corrupt(
                "cold storage",
                f"database {entry.name!r}",
                "the database could not be rebuilt: "
                f"{strip_corruption_message_prefix(entry.last_cold_storage_recovery.problem).removesuffix('.')}",
                f"Restore the missing or corrupt objects, then run `raylite recover {entry.name}`.",
            )
        await asyncio.get_running_loop().run_in_executor(
            pools.create_recovery_executor(),
            self._commit_recovery_to_archive,
            entry.database_id,
            entry.last_cold_storage_recovery,
        )

    def _commit_recovery_to_archive(self, database_id: str, rebuilt: RecoveryPoint) -> None:
        archive = self._open_archive(database_id)
        RecoveryStagingStore(archive.store, database_id).publish_staged_segments()
        upload_epoch_start_entry(archive, rebuilt)

    def _open_recovery_staging_archive(self, database_id: str) -> Archive:
        """Return a database's archive, including the entries that a recovery has copied from a surviving follower."""
        return Archive(RecoveryStagingStore(self._open_archive(database_id).store, database_id), database_id)

    def _open_archive(self, database_id: str) -> Archive:
        return open_archive(self._settings, database_id)

    async def build_recovery_report(self) -> RecoveryReport:
        """Return the recovered databases with their recovery points."""
        entries = await self._catalogue.list_databases()
        deleted = await self._catalogue.tombstone_ids()
        ids = [self._catalogue_id, *(one.database_id for one in entries)]
        known = (*ids, *deleted)
        own = self._catalogue_recovery_point and RebuiltDatabase(
            REGISTRY_DATABASE_NAME, self._catalogue_id, self._catalogue_recovery_point
        )
        found = [
            RebuiltDatabase(one.name, one.database_id, one.last_cold_storage_recovery)
            for one in entries
            if one.last_cold_storage_recovery
        ]
        return RecoveryReport((own, *found) if own else tuple(found), known)
