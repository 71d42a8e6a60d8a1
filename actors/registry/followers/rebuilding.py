"""Recovers databases that have lost their quorum, from cold storage (docs/operations/recovery.md).

This applies to all databases of a lost system, or to one database of a running system. One transaction removes a
database's members and records its *recovery point*: the last entry in cold storage. The recovery report shows that
point, and the new log continues from it (`cold.rebuild`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection

import msgspec

from raylite.actors.cold.archive import Archive, strip_corruption_prefix
from raylite.actors.cold.catch_up import open_archive
from raylite.actors.cold.names import folder
from raylite.actors.cold.recovery import RescueStore, archive_recovery_entry, plan_recovery
from raylite.actors.cold.snapshot import SnapshotUpload
from raylite.actors.cold.uploader import chunks_before_clock_regression
from raylite.actors.core import messages as m
from raylite.actors.platform.machine import boottime, token_hex
from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.policies import limits
from raylite.policies.bookmark import origin
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.errors import Corrupt, Error, NotAllowed
from raylite.policies.quorum import Member, Members, is_quorum
from raylite.policies.rebuilt import Rebuilt, RebuiltDatabase, Recovery
from raylite.policies.system import REGISTRY_DATABASE, Settings

CallFollower = Callable[[str, m.InspectLog | m.CheckLogs | m.ReadChunks], Awaitable[object]]
"""Sends a request to the named follower and returns the response, or raises an `Error`."""


class RemainingLogs(msgspec.Struct, frozen=True):
    """The logs that followers still hold of a database that has lost its quorum.

    `longest` names the follower with the longest log, or is "".
    """

    members: Members
    logs: dict[str, m.LogStatus]
    longest: str


_UNREAD_RECOVERY_POINT = Rebuilt("", 0, problem="cold storage has not been read yet")


def _format_retry_problem(error: Error) -> str:
    """Return the message that the status shows while a recovery is being retried after this error."""
    return f"recovery from cold storage failed and will be retried: {error.summary}"


class DatabaseRebuilder:
    """Rebuilds databases that have lost their quorum from cold storage, and records their recovery points.

    `rebuilt` is the catalogue's own recovery point, or None if the system was never rebuilt.

    Attributes:
        problem: Why the recovery of the system is waiting, or "".
    """

    def __init__(
        self,
        catalogue: Catalogue,
        settings: Settings,
        registry_id: str,
        rebuilt: Rebuilt | None,
        ask: CallFollower,
    ) -> None:
        self._catalogue, self._settings, self._ask = catalogue, settings, ask
        self._registry_id, self._catalogue_recovery_point = registry_id, rebuilt
        self.problem = ""
        self._recovery_points: dict[str, Rebuilt] = {}

    async def run(self) -> None:
        """Record the recovery points of all databases, once per rebuilt system. Retry while cold storage fails."""
        system_id = self._settings.system_id
        while self._catalogue_recovery_point is not None and not await self._catalogue.was_rebuilt_for(
            system_id
        ):
            try:
                await self._record_recovery_points(system_id)
            except Error as error:  # even for denied access, because the registry cannot open without it
                self.problem = _format_retry_problem(error)
                await asyncio.sleep(limits.COLD_RETRY_SECONDS)
        self.problem = ""

    async def _record_recovery_points(self, system_id: str) -> None:
        """Read each database's recovery point from cold storage, and record all of them in the catalogue.

        A retry reuses the points that were read already, because each read takes about a second.
        """
        entries, slots = await self._catalogue.all(), asyncio.Semaphore(limits.CONCURRENT_RECONCILIATIONS)

        async def read_point(entry: DatabaseEntry) -> None:
            async with slots:
                if self._recovery_points.get(entry.database_id, _UNREAD_RECOVERY_POINT).problem:
                    try:
                        self._recovery_points[entry.database_id] = await asyncio.to_thread(
                            self._recovery_point_or_problem, entry
                        )
                    except Error as error:
                        self.problem = _format_retry_problem(
                            error
                        )  # now, because the other reads may take long
                        raise

        for failed in await asyncio.gather(*map(read_point, entries), return_exceptions=True):
            if failed is not None:
                raise failed
        await self._catalogue.rebuild(system_id, self._recovery_points)

    async def choose_recovery_point(
        self, entry: DatabaseEntry, present: Collection[str], gone: Collection[str]
    ) -> Rebuilt:
        """Return a database's recovery point. See `Registry.recover`. `present` has the followers on live nodes.

        First copy to cold storage the entries that only the longest surviving log has. They may have been acknowledged.
        """
        if not self._settings.cold:
            raise NotAllowed(
                f"recovering database {entry.name!r} without cold storage",
                "Recovery rebuilds a database from cold storage, which is turned off for this system.",
            )
        left = await self.inspect_remaining_logs(entry, present, gone)
        if left.longest:
            if entry.members is not None:  # otherwise the recorded recovery point needs the rescued entries
                await self._drop_stale_rescue(entry.database_id, left.logs[left.longest])
            await self._rescue_entries(entry.database_id, left.longest, left.logs[left.longest].incarnation)
        found = await asyncio.to_thread(self._read_recovery_point, entry)
        held = (Member(one, log.incarnation) for one, log in left.logs.items())
        recorded = entry.members.all_members if entry.members else ()
        return msgspec.structs.replace(
            found, former=tuple(sorted({*left.members.all_members, *recorded, *held}))
        )

    async def inspect_remaining_logs(
        self, entry: DatabaseEntry, present: Collection[str], gone: Collection[str]
    ) -> RemainingLogs:
        """Ask the followers which logs they still hold of a database.

        Raise `NotAllowed` unless the database has certainly lost its quorum.
        """
        recorded = entry.members.all_members if entry.members else ()
        asked = sorted({*present, *(one.follower for one in recorded)}.difference(gone))
        requests = (self._ask(one, m.InspectLog(entry.database_id)) for one in asked)
        answers = dict(zip(asked, await asyncio.gather(*requests, return_exceptions=True), strict=True))
        logs = {one: answer for one, answer in answers.items() if isinstance(answer, m.LogStatus)}
        longest = max(logs, key=lambda one: (logs[one].tail.epoch, logs[one].tail.sequence), default="")
        members = logs[longest].members if longest else entry.members
        if members is None and entry.rebuilt and entry.rebuilt.problem:  # cold storage may be repaired by now
            return RemainingLogs(Members(()), logs, longest)
        if members is None:
            raise NotAllowed(
                f"recovering database {entry.name!r} before it has followers",
                "The database needs no recovery. raylite assigns its followers at the next query.",
            )
        await self._check_quorum_lost(entry, members, gone)
        return RemainingLogs(members, logs, longest)

    async def _check_quorum_lost(self, entry: DatabaseEntry, members: Members, gone: Collection[str]) -> None:
        """Raise `NotAllowed` if a quorum has the log, or if an unresponsive follower may have acknowledged writes.

        The followers of a new database hold it before they know its members. The members in the catalogue are checked
        too, because `members` may come from the log of a follower that was replaced.
        """
        recorded = entry.members.all_members if entry.members else ()
        asked = [one for one in dict.fromkeys((*recorded, *members.all_members)) if one.follower not in gone]
        requests = (
            self._ask(one.follower, m.CheckLogs("", ((entry.database_id, one.incarnation),))) for one in asked
        )
        answers = dict(zip(asked, await asyncio.gather(*requests, return_exceptions=True), strict=True))
        holding = [one for one in members.all_members if answers.get(one) == m.MissingLogs("", ())]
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

    async def _drop_stale_rescue(self, database_id: str, log: m.LogStatus) -> None:
        """Discard the entries that a failed recovery copied to cold storage, if the follower's `log` is newer."""

        def drop() -> None:
            rescue = RescueStore(self._open_archive(database_id).store, database_id)
            if rescue.last_staged_entry < (log.tail.epoch, log.tail.sequence):
                rescue.discard_staged()

        await asyncio.to_thread(drop)

    async def _rescue_entries(self, database_id: str, follower: str, incarnation: str) -> None:
        archive = self._archive_with_rescue(database_id)
        held = await asyncio.to_thread(archive.inspect)
        if held is None:
            await asyncio.to_thread(archive.bootstrap, SnapshotUpload(token_hex(8), boottime))
        after, last_us = (held.newest.bookmark, held.last_us) if held else (origin(database_id), 0)
        while True:
            found = await self._ask(
                follower, m.ReadChunks(database_id, incarnation, after, limits.READ_BYTES)
            )
            if not isinstance(found, m.Chunks) or not found.chunks:
                return
            chunks = chunks_before_clock_regression(found.chunks, last_us)
            segment = await asyncio.to_thread(archive.upload, after, chunks)
            after, last_us = segment.last, segment.last_us

    def _recovery_point_or_problem(self, entry: DatabaseEntry) -> Rebuilt:
        try:
            return self._read_recovery_point(entry)
        except Corrupt as error:
            return Rebuilt("", 0, problem=error.summary)

    def _read_recovery_point(self, entry: DatabaseEntry) -> Rebuilt:
        """Read a database's recovery point from cold storage.

        Raise `Corrupt` for a fork without an archive, because a fork's archive is written before its catalogue entry.
        """
        found = plan_recovery(self._archive_with_rescue(entry.database_id))
        if entry.fork is not None and found.bookmark == str(origin(entry.database_id)):
            raise Corrupt(
                "cold storage",
                folder(entry.database_id),
                "the database is a fork, and all of its objects are missing",
            )
        return found

    async def write_log_base(self, entry: DatabaseEntry) -> None:
        """Write the base of a recovered database's new log to cold storage. Call this before followers join.

        Raises:
            Corrupt: The database cannot be rebuilt.
        """
        if entry.rebuilt is None:
            return
        if entry.rebuilt.problem:
            raise Corrupt(
                "cold storage",
                f"database {entry.name!r}",
                "the database could not be rebuilt: "
                f"{strip_corruption_prefix(entry.rebuilt.problem).removesuffix('.')}",
                f"Restore the missing or corrupt objects, then run `raylite recover {entry.name}`.",
            )
        await asyncio.to_thread(self._write_log_base, entry.database_id, entry.rebuilt)

    def _write_log_base(self, database_id: str, rebuilt: Rebuilt) -> None:
        archive = self._open_archive(database_id)
        RescueStore(archive.store, database_id).publish()
        archive_recovery_entry(archive, rebuilt, SnapshotUpload(token_hex(8), boottime))

    def _archive_with_rescue(self, database_id: str) -> Archive:
        """Return a database's archive, including the entries that a recovery has copied from a surviving follower."""
        return Archive(RescueStore(self._open_archive(database_id).store, database_id), database_id)

    def _open_archive(self, database_id: str) -> Archive:
        return open_archive(self._settings.cold, self._settings.system_id, database_id)

    async def report(self) -> Recovery:
        """Return the recovered databases with their recovery points."""
        entries, deleted = await self._catalogue.all(), await self._catalogue.tombstone_ids()
        ids = [self._registry_id, *(one.database_id for one in entries)]
        known = (*ids, *deleted)
        own = self._catalogue_recovery_point and RebuiltDatabase(
            REGISTRY_DATABASE, self._registry_id, self._catalogue_recovery_point
        )
        found = [RebuiltDatabase(one.name, one.database_id, one.rebuilt) for one in entries if one.rebuilt]
        return Recovery((own, *found) if own else tuple(found), known)
