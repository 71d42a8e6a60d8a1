"""Removes the data of deleted databases from nodes and from cold storage (docs/internals/architecture.md)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from weakref import WeakValueDictionary

from raylite.actors.cold import encryption, marker
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.fork import fork
from raylite.actors.cold.retention import advance_lagging_retention_clock, delete_archive, find_orphaned_forks
from raylite.actors.cold.store import Store
from raylite.actors.registry.catalogue.catalogue import Catalogue, DeletedDatabase, Tombstone
from raylite.protocol.catalogue import Fork
from raylite.protocol.errors import Error, NotAllowed, Unavailable
from raylite.protocol.jurisdictions import Jurisdiction, id_suffix_of
from raylite.protocol.limits import (
    COLD_MAINTENANCE_SECONDS,
    COLD_STORAGE_MAX_RETRY_SECONDS,
    DROP_LOG_REQUEST_RESEND_SECONDS,
    FOLLOWER_GONE_SECONDS,
    MAX_OBJECT_STORE_CLOCK_SKEW_SECONDS,
    UNREFERENCED_OBJECT_GRACE_SECONDS,
)
from raylite.protocol.replication import messages as m
from raylite.protocol.system import Settings
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.work_queue import WorkQueue

SendDropRequest = Callable[[str, m.DeleteDatabaseLogRequest], Awaitable[object]]


class FollowerDataRemover:
    """Asks the followers to drop deleted databases, until none of them can hold any data.

    A follower drops its log and removes the database's files on its node. Every follower is asked immediately, and
    again after `DROP_LOG_REQUEST_RESEND_SECONDS`, when no pending start of a process can create files any more. An
    absent follower is asked when it returns. After `FOLLOWER_GONE_SECONDS` it is no longer awaited, because it checks
    its own logs with the registry on its return.

    With `cold`, a tombstone stays until `ColdStorageRemover` has removed the database's objects too.

    Attributes:
        may_have_databases_to_drop: Whether a tombstone may need another round.
    """

    def __init__(self, catalogue: Catalogue, ask: SendDropRequest, *, cold: bool) -> None:
        self.may_have_databases_to_drop = True
        self._catalogue = catalogue
        self._send_drop_request = ask
        self._has_cold_storage = cold
        self._confirmed: dict[tuple[str, bool], set[str]] = {}

    async def drop_deleted_database_logs(self, present: Collection[str], now_us: int) -> None:
        """Ask the followers on live nodes (`present`) to drop the data of deleted databases, if any is left.

        `now_us` is the Unix time in microseconds. Raises an `Error` if a catalogue query fails.
        """
        if not self.may_have_databases_to_drop:
            return
        deleted = await self._catalogue.tombstones_awaiting_follower_drop()
        self.may_have_databases_to_drop = bool(deleted)
        responsive = set(present)
        for one in deleted:
            seconds = (now_us - one.deleted_us) / 1e6
            if (
                await self._drop_database_on_followers(one, present, responsive, seconds)
                and seconds >= DROP_LOG_REQUEST_RESEND_SECONDS
            ):
                await self._catalogue.mark_dropped_by_followers(one.database_id)
                if not self._has_cold_storage:
                    await self._catalogue.remove_tombstone(one.database_id)
                for final in (False, True):
                    self._confirmed.pop((one.database_id, final), None)

    async def _drop_database_on_followers(
        self, deleted: Tombstone, present: Collection[str], responsive: set[str], seconds: float
    ) -> bool:
        """Ask the `responsive` followers to drop a deleted database's data.

        Return whether all `present` followers and the database's last members have confirmed the drop. Absent
        members count only until `seconds`, the time since the deletion, reaches `FOLLOWER_GONE_SECONDS`.
        A follower that fails is removed from `responsive`, and is skipped until the next round.
        """
        done = self._confirmed.setdefault(
            (deleted.database_id, seconds >= DROP_LOG_REQUEST_RESEND_SECONDS), set()
        )
        asked = sorted(responsive - done)
        request = m.DeleteDatabaseLogRequest(deleted.database_id)
        answers = await asyncio.gather(
            *(self._send_drop_request(one, request) for one in asked), return_exceptions=True
        )
        responsive -= {
            one for one, answer in zip(asked, answers, strict=True) if isinstance(answer, BaseException)
        }
        done |= {
            one
            for one, answer in zip(asked, answers, strict=True)
            if isinstance(answer, m.DeleteDatabaseLogReply)
        }
        members = deleted.members.all_members if deleted.members and seconds < FOLLOWER_GONE_SECONDS else ()
        return done >= {one.follower for one in members}.union(present)


GetUnixTimeMicroseconds = Callable[[], int]


class ColdStorageRemover:
    """Removes the objects of deleted databases and abandoned forks from cold storage.

    A deleted database's objects stay for the retention period. A fork is written to cold storage before the catalogue,
    so a client that dies in between leaves a pin that no database owns. Such a fork gets a tombstone and the same
    retention, which leaves time to notice that a rebuilt catalogue lacks a database.

    Args:
        catalogue: Holds the tombstones.
        removal: Is told that a tombstone is pending when an abandoned fork gets one.
        settings: The system's settings.
        clock_us: Returns the Unix time in microseconds.
        open_at: Opens the store at a location.
        is_foreign: Returns whether cold storage holds another history of the catalogue, so that this system may be a
            clone.
    """

    def __init__(
        self,
        catalogue: Catalogue,
        removal: FollowerDataRemover,
        settings: Settings,
        clock_us: GetUnixTimeMicroseconds,
        open_at: Callable[[str], Store] = open_store,
        is_foreign: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        self._open_store = open_at
        self._has_archive_conflict = is_foreign
        self._catalogue = catalogue
        self._data_remover = removal
        self._settings = settings
        self._get_unix_time_us = clock_us
        self._archive_locks = WeakValueDictionary[str, asyncio.Lock]()

    def start(self, queue: WorkQueue) -> None:
        """Remove expired data from each cold store once a day, and sooner after a failure."""

        def pause_seconds(error: Error | None) -> float:
            if isinstance(error, Unavailable):
                return COLD_STORAGE_MAX_RETRY_SECONDS
            return COLD_MAINTENANCE_SECONDS if error else UNREFERENCED_OBJECT_GRACE_SECONDS

        for one in self._settings.cold_stores if self._settings.cold else ():
            work = partial(self.remove_expired_data, one)
            queue.every(pause_seconds, work, "could not remove deleted databases from cold storage")

    async def remove_expired_data(self, jurisdiction: Jurisdiction) -> None:
        """Remove the expired data of deleted databases from one store. Raises an `Error` if any of it has to stay."""
        store, now = await self.open_for_deletion(jurisdiction)
        settled_at = await asyncio.to_thread(advance_lagging_retention_clock, store, now)
        if settled_at is None:
            return
        await self._tombstone_abandoned_forks(store, jurisdiction, settled_at)
        until_us = int((settled_at - self._settings.retention_seconds) * 1e6)
        due = _ids_in(jurisdiction, await self._catalogue.tombstone_ids(until_us))
        problems = [await self._remove_expired_objects(store, one, settled_at) for one in due]
        if any(problems):
            raise Error("; ".join(filter(None, problems)))

    async def open_for_deletion(self, jurisdiction: Jurisdiction) -> tuple[Store, float]:
        """Return a store and its time. Raises an `Error` if a clock is wrong, or if this system may be a clone."""
        store = await asyncio.to_thread(self._open_cold_store, jurisdiction)
        now = await asyncio.to_thread(store.now)
        skew = now - self._get_unix_time_us() / 1e6
        if abs(skew) > MAX_OBJECT_STORE_CLOCK_SKEW_SECONDS:
            raise Error(
                f"the clock of cold storage differs from the registry's clock by {skew:+.0f} s. "
                "Deleted databases stay in cold storage until the wrong clock is corrected"
            )
        if self._has_archive_conflict is not None and await self._has_archive_conflict():
            raise Error(
                "cold storage holds a conflicting history of the catalogue. See docs/operations/conflicts.md"
            )
        return store, now

    def lock_archive(self, database_id: str) -> asyncio.Lock:
        """Return the lock that a task holds while it deletes from an archive. It does not stop a former registry."""
        return self._archive_locks.setdefault(database_id, asyncio.Lock())

    async def fork_deleted_database(self, former: DeletedDatabase, fork_id: str) -> Fork:
        """Create the archive of a new database, `fork_id`, from a deleted database's last state in cold storage.

        Return a record of that origin. The errors of cold storage propagate.

        Raises:
            NotAllowed: Cold storage has no data of the database.
            Corrupt: The database's archive has a gap.
        """
        if not self._settings.cold:
            raise NotAllowed(
                "undeleting a database without cold storage",
                "Cold storage is turned off for this system, so raylite kept no copy of the data.",
            )

        def make() -> Fork:
            database_id = former.tombstone.database_id
            archive = Archive(self._open_cold_store(self._settings.cold_store_of(database_id)), database_id)
            seconds = (self._get_unix_time_us() - former.tombstone.deleted_us) / 1e6
            held = archive.read_state() if seconds < self._settings.retention_seconds else None
            if held is None:
                raise NotAllowed(
                    f"undeleting database {former.name!r}, which has no data in cold storage,",
                    "The retention period has passed, or the database was never uploaded. "
                    "`raylite create` makes an empty database with the same name. For a remote system, add `--url`.",
                )
            held.check_no_gap()
            goal = held.newest_restore_point.bookmark
            return Fork(former.name, str(goal), fork(archive, fork_id, goal, boottime).snapshot_state.time_us)

        return await asyncio.to_thread(make)

    async def _remove_expired_objects(self, store: Store, database_id: str, now: float) -> str:
        """Remove a deleted database's expired objects from cold storage. Return an error message, or "".

        A failure is returned instead of raised, so that the caller continues with the other databases.
        """
        try:
            segments = await asyncio.to_thread(Archive(store, database_id).list_segments)
            deleted_by = now - self._settings.retention_seconds + MAX_OBJECT_STORE_CLOCK_SKEW_SECONDS
            if any(one.modified_at > deleted_by for _, one in segments):
                return ""  # a clone's original still uploads to it, or the store was copied since
            async with self.lock_archive(database_id):
                is_gone = await asyncio.to_thread(delete_archive, store, database_id, now)
            if is_gone:
                await self._catalogue.remove_tombstone(database_id)
        except Error as error:
            return f"database {database_id}: {error.summary}"
        return ""

    async def _tombstone_abandoned_forks(self, store: Store, jurisdiction: Jurisdiction, now: float) -> None:
        known = _ids_in(
            jurisdiction, [*await self._catalogue.database_ids(), *await self._catalogue.tombstone_ids()]
        )
        for one in sorted(await asyncio.to_thread(find_orphaned_forks, store, frozenset(known), now)):
            await self._catalogue.add_abandoned_fork_tombstone(one, self._get_unix_time_us())
            self._data_remover.may_have_databases_to_drop = True

    def _open_cold_store(self, jurisdiction: Jurisdiction) -> Store:
        store = self._open_store(jurisdiction.cold)
        owner = marker.check_owner_and_upgrade_format(store, self._settings.system_id)
        marker.check_jurisdiction(store, owner, jurisdiction.name)
        return encryption.unlock(store, owner)


def _ids_in(jurisdiction: Jurisdiction, database_ids: list[str]) -> list[str]:
    suffix = jurisdiction.id_suffix
    return [one for one in database_ids if id_suffix_of(one) == suffix]
