"""Records erasures, and performs their steps until none is left. A new registry continues them."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable
from typing import Final

from raylite.actors.cold import erasure as archives
from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.actors.registry.dispatch import Needs, handles
from raylite.actors.registry.erasure.remains import Remains
from raylite.actors.registry.erasure.store import COLD_STORAGE, STATISTICS, Erased, ErasureStore, Step
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.lifecycle.deletion import DatabaseDeleter
from raylite.actors.registry.lifecycle.removal import ColdStorageRemover, SendDropRequest
from raylite.actors.registry.repair.audit import member_follower_names
from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import DatabaseNotFound, Error, NotAllowed, OutcomeUnknown
from raylite.protocol.errors.name_rules import is_database_id
from raylite.protocol.features.erasure import Erasure
from raylite.protocol.operations import EraseDatabase
from raylite.protocol.replication import messages as m
from raylite.protocol.system import Settings
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.retry import back_off
from raylite.runtime.platform.work_queue import WorkQueue

_MAX_CONCURRENT_PLACES: Final = 32
_STEPS_PER_BATCH: Final = 16
_RETRY_BACKOFF: Final = Backoff(0.1, 10.0)
_POLL_BACKOFF: Final = Backoff(0.1, 0.5)
"""Each poll reads the catalogue, and many erasures can wait for the same slow node."""


class Eraser:
    """Erases databases. Each place has its own task, so an absent node or a slow bucket delays no other place.

    Args:
        catalogue: Holds the erasures.
        deleter: Deletes a database that still exists.
        undelete_lock: Keeps undeletes out while an erasure is recorded.
        cold: Opens cold storage.
        remains: Makes the reports.
        nodes: Knows the followers.
        ask: Sends a request to a follower.
        erase_usage: Deletes the query statistics of an id.
        upload_catalogue: Returns once cold storage has the catalogue's commits.
        clock_us: Returns the Unix time in microseconds.
        is_registry_moving: Returns whether a caller must get its response now.
        settings: The system's settings.
        queue: Runs the background work.
    """

    def __init__(
        self,
        catalogue: Catalogue,
        deleter: DatabaseDeleter,
        undelete_lock: asyncio.Lock,
        cold: ColdStorageRemover,
        remains: Remains,
        nodes: FollowerNodeMonitor,
        ask: SendDropRequest,
        erase_usage: Callable[[str], Awaitable[None]],
        upload_catalogue: Callable[[], Awaitable[None]],
        clock_us: Callable[[], int],
        is_registry_moving: Callable[[], bool],
        settings: Settings,
        queue: WorkQueue,
    ) -> None:
        self._catalogue = catalogue
        self._store = ErasureStore(catalogue)
        self._deleter = deleter
        self._undelete_lock = undelete_lock
        self._cold = cold
        self._remains = remains
        self._nodes = nodes
        self._ask = ask
        self._erase_usage = erase_usage
        self._upload_catalogue = upload_catalogue
        self._clock_us = clock_us
        self._is_registry_moving = is_registry_moving
        self._settings = settings
        self._may_have_steps = True
        self._lane = queue.lane(
            "an erasure could not finish in {}", self._erase_place, _MAX_CONCURRENT_PLACES, _RETRY_BACKOFF
        )

    def start(self, queue: WorkQueue) -> None:
        failure = "could not continue the erasures"
        queue.every(limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS, self._schedule_due_places, failure)
        queue.every(limits.UNREFERENCED_OBJECT_GRACE_SECONDS, self._repeat_in_cold_storage, failure)

    @handles(EraseDatabase, Needs.CURRENT_SYSTEM)
    async def erase(self, operation: EraseDatabase) -> Erasure:
        async with self._deleter.deleting(), self._undelete_lock:
            erased = await self._begin(operation.database, operation.database_id)
        try:
            return await self._wait_and_report(erased)
        except Error as error:  # its text could say that nothing was changed
            reason = f"the erasure continues, but its progress is not known ({error.summary})"
            raise OutcomeUnknown(erased.name or erased.head, reason) from error

    async def _begin(self, key: str, database_id: str) -> Erased:
        """Record the erasure of the existing database with this name or id, or else of a deleted one.

        An id that has only objects in cold storage counts as deleted. No undelete may run meanwhile. With
        `database_id`, only the database of that id is erased, and not one that an undelete has made from it.

        Raises:
            DatabaseNotFound: No existing or deleted database matches.
            NotAllowed: The database is protected, several deleted databases had the name, or the id is that of the
                catalogue or of a fork that is being created.
        """
        places = {COLD_STORAGE, STATISTICS, *(site.follower for site in self._nodes.follower_locations)}
        try:
            while entry := await self._find_existing(key):
                if database_id not in ("", entry.database_id):
                    raise DatabaseNotFound(key)
                places.update(member_follower_names(entry.members))
                record = self._store.begin(entry.database_id, places, self._clock_us())
                with contextlib.suppress(DatabaseNotFound):
                    await self._deleter.discard(entry, record)
                    return Erased(entry.database_id, entry.name)
                key = entry.database_id  # it has just been renamed or deleted, so its name may mean another
            erased = await self._find_deleted(key, database_id)
            places |= await self._remains.last_members([erased.head])
            await self._catalogue.run_statements(*self._store.begin(erased.head, places, self._clock_us()))
            return erased
        finally:
            self._may_have_steps = True  # also after an unknown outcome

    async def _find_existing(self, key: str) -> DatabaseEntry | None:
        with contextlib.suppress(DatabaseNotFound):
            return await self._catalogue.get_by_id_or_name(key)
        return None

    async def _find_deleted(self, key: str, database_id: str) -> Erased:
        found = await self._store.find_deleted(key)
        if not found and database_id in ("", key) and await self._is_leftover(key):
            await self._store.adopt_leftover(key, self._clock_us())
            found = await self._store.find_deleted(key)
        if not (found := [one for one in found if database_id in ("", one.head)]):
            raise DatabaseNotFound(key)
        # An erased database counts too, because this call may repeat its erasure.
        if len(found) > 1 and len(await self._store.filter_erased([one.head for one in found])) < len(found):
            raise NotAllowed(
                f"erasing {key!r} by its name, which {len(found):,} deleted or erased databases have had,",
                f"Give an id instead. The last one to be deleted was {found[0].head}. "
                "`raylite list --deleted` shows those that still have data. For a remote system, add `--url`.",
            )
        return found[0]

    async def _is_leftover(self, key: str) -> bool:
        """Return whether cold storage has objects of this id, which is that of no existing or deleted database."""
        # A folder can ignore case, so another spelling could lead to an existing database.
        if not (self._settings.cold and is_database_id(key) and key == key.lower()):
            return False
        if key == self._catalogue.database_id:
            raise NotAllowed("erasing the catalogue of databases", "That id belongs to raylite itself.")
        store, now = await self._cold.open_for_deletion(self._settings.cold_store_of(key))
        return await asyncio.to_thread(archives.is_leftover, store, key, now)

    async def _wait_and_report(self, erased: Erased) -> Erasure:
        """Wait a limited time for the places that can be reached, and return what remains."""
        until = boottime() + limits.ERASE_WAIT_SECONDS
        await self._schedule_due_places()
        for attempt in itertools.count():
            left = await self._store.unerased_places(erased.head)
            reachable = await self._reachable_places()
            if reachable.isdisjoint(left) or boottime() >= until or self._is_registry_moving():
                break
            await back_off(_POLL_BACKOFF, attempt)
        problems = {one: self._lane.errors.get(one, "the work continues") for one in left if one in reachable}
        return await self._remains.report(erased, [one for one in left if one not in reachable], problems)

    async def _reachable_places(self) -> set[str]:
        return {COLD_STORAGE, STATISTICS, *await self._remains.present_followers()}

    async def _schedule_due_places(self) -> None:
        if not self._may_have_steps:
            return
        self._may_have_steps = False
        due_times: dict[str, int] | None = {}
        try:
            due_times = await self._store.next_due_times(await self._reachable_places())
        finally:
            self._may_have_steps |= due_times is not None
        for place, due_us in (due_times or {}).items():
            if due_us <= self._clock_us():
                self._lane.add(place)

    async def _repeat_in_cold_storage(self) -> None:
        """Remove what a restored backup has brought back, and what forks have stopped needing."""
        await self._store.repeat_in_cold_storage()
        self._may_have_steps = True

    async def _erase_place(self, place: str) -> bool:
        """Attempt every due step of a place, and return whether all are done. Raise the first `Error`, if any."""
        outcomes = list[bool | Error]()
        after = ""
        while place in await self._reachable_places() and (
            steps := await self._store.due_steps(place, self._clock_us(), after, _STEPS_PER_BATCH)
        ):
            if place == COLD_STORAGE and self._settings.cold and not after:
                # Otherwise a recovery could find a database without its archive. This also fails in a clone.
                await self._upload_catalogue()
            outcomes += await asyncio.gather(*(self._attempt(place, one) for one in steps))
            after = steps[-1].database_id
        if error := next((one for one in outcomes if isinstance(one, Error)), None):
            raise error
        return all(outcomes)

    async def _attempt(self, place: str, step: Step) -> bool | Error:
        try:
            if place == COLD_STORAGE:
                await self._erase_cold_storage(step.database_id)
            elif place == STATISTICS:
                await self._erase_usage(step.database_id)
            else:
                reply = await self._ask(place, m.DeleteDatabaseLogRequest(step.database_id, erase=True))
                if not isinstance(reply, m.DeleteDatabaseLogReply):
                    return False
            repeat_us = self._clock_us() + int(limits.DROP_LOG_REQUEST_RESEND_SECONDS * 1e6)
            await self._store.finish(place, step, repeat_us)
        except Error as error:
            return error
        return True

    async def _erase_cold_storage(self, database_id: str) -> None:
        """Erase an archive, and then what erased ancestors have kept for it."""
        if not self._settings.cold:
            return
        store, now = await self._cold.open_for_deletion(self._settings.cold_store_of(database_id))
        ancestors = await asyncio.to_thread(archives.read_ancestor_ids, store, database_id)
        for one in (database_id, *await self._store.filter_erased(ancestors)):
            async with self._cold.lock_archive(one):
                await asyncio.to_thread(archives.erase_archive, store, one, now)
