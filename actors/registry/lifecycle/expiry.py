"""Makes the history of hibernating databases expire, by waking each one briefly when its archive needs a sweep."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable
from typing import Final

from raylite.actors.cold.archive import Archive
from raylite.actors.cold.connections import STORE_OWNERSHIP_CHECK_TTL_SECONDS, connect_for_database
from raylite.actors.cold.expiry import next_scrub_time
from raylite.actors.cold.retention import RetentionPass, advance_lagging_retention_clock, describe_clock_skew
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.actors.registry.catalogue.expiry import ExpirySchedule
from raylite.actors.registry.lifecycle.hibernation import MIN_IDLE_SECONDS_BEFORE_EVICTION
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import DatabaseNotFound, Error, Unavailable, Unreachable
from raylite.protocol.jurisdictions import id_suffix_of
from raylite.protocol.system import Settings
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.work_queue import WorkQueue

MAX_CONCURRENT_EXPIRIES: Final = 4
"""Maximum number of hibernating databases that are inspected or awake for a sweep at a time."""
_DATABASES_PER_PAGE: Final = 200
_RETRY_SECONDS: Final = 23 * 3600.0
"""Time after which a failed or unfinished expiry continues. With the job's interval, that is within a day."""
_REHIBERNATE_SECONDS: Final = 10.0
"""Time for which the registry tries to hibernate a database again after its sweep."""

AwakePrimary = Callable[[DatabaseEntry, float, float], contextlib.AbstractAsyncContextManager[Primary]]
"""Wakes a database for a block. See `FollowerReconciler.awake_primary`."""


class HistoryExpirer:
    """Inspects the archives of hibernating and hosted databases when they are due, and has their primaries sweep them.

    Only a primary changes an archive, because only it can tell the database's own history from a clone's. A database
    whose history has shrunk to one state is not inspected again until something else wakes it.

    Args:
        catalogue: Holds the due times.
        settings: The system's settings.
        clock_us: Returns the Unix time in microseconds.
        awake_primary: Wakes a database briefly.
    """

    def __init__(
        self,
        catalogue: Catalogue,
        settings: Settings,
        clock_us: Callable[[], int],
        awake_primary: AwakePrimary,
    ) -> None:
        self._catalogue = catalogue
        self._schedule = ExpirySchedule(catalogue.run_statement, settings.retention_seconds)
        self._settings = settings
        self._get_unix_time_us = clock_us
        self._awake_primary = awake_primary
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_EXPIRIES)
        self._failures: dict[str, tuple[str, float]] = {}

    def start(self, queue: WorkQueue) -> None:
        if self._settings.cold:
            queue.every(
                limits.COLD_MAINTENANCE_SECONDS,
                self.expire_due_histories,
                "could not delete the expired history of hibernating databases",
            )

    async def expire_due_histories(self) -> None:
        """Handle every database that is due. Raises an `Error` while the last attempt for any of them has failed."""
        settled: dict[str, float | Error] = {}
        after = ""
        while due := await self._schedule.list_due(self._now(), after, _DATABASES_PER_PAGE):
            after = due[-1]
            for one in due:  # one store's outage costs one request, and spares the other jurisdictions
                if id_suffix_of(one) not in settled:
                    settled[id_suffix_of(one)] = await asyncio.to_thread(self._read_retention_clock, one)
            ready = {one: at for one in due if not isinstance(at := settled[id_suffix_of(one)], Error)}
            if ready:
                await self._begin_inspection(*ready)
                await asyncio.gather(*(self._attempt(one, at) for one, at in ready.items()))
        self._failures = {one: found for one, found in self._failures.items() if found[1] > self._now()}
        if error := next((one for one in settled.values() if isinstance(one, Error)), None):
            raise error
        if self._failures:
            (reason, _), *others = self._failures.values()
            raise Error(reason + (f" ({len(others):,} more have failed)" if others else ""))

    def _now(self) -> float:
        return self._get_unix_time_us() / 1e6

    def _begin_inspection(self, *database_ids: str) -> Awaitable[None]:
        now = self._now()
        return self._schedule.begin_inspection(database_ids, now, now + limits.COLD_MAINTENANCE_SECONDS)

    async def _attempt(self, database_id: str, settled_at: float) -> None:
        async with self._slots:
            self._failures.pop(database_id, None)
            name = database_id
            try:
                entry = await self._catalogue.find_by_id(database_id)
                if entry is not None:
                    name = entry.name
                    await self._expire(entry, settled_at)
            except DatabaseNotFound:
                pass
            except Error as error:
                # After an outage, the due time of `_begin_inspection` stays.
                retry_at = self._now() + (0.0 if isinstance(error, Unavailable) else _RETRY_SECONDS)
                if not isinstance(error, Unavailable):
                    with contextlib.suppress(Error):
                        await self._schedule.set_due(database_id, retry_at)
                until = retry_at + 2 * limits.COLD_MAINTENANCE_SECONDS
                self._failures[database_id] = f"database {name!r}: {error.summary}", until

    async def _expire(self, entry: DatabaseEntry, settled_at: float) -> None:
        database_id = entry.database_id
        due_at = await asyncio.to_thread(self._find_due_time, database_id, settled_at)
        if due_at <= self._now():
            await self._sweep(entry)
            await self._begin_inspection(database_id)
            due_at = await asyncio.to_thread(self._find_due_time, database_id, settled_at)
            due_at = max(due_at, self._now() + _RETRY_SECONDS)
        await self._schedule.set_due(database_id, due_at if math.isfinite(due_at) else None)

    async def _sweep(self, entry: DatabaseEntry) -> None:
        deadline = boottime() + 2 * limits.COLD_SNAPSHOT_TIMEOUT_SECONDS
        async with self._awake_primary(
            entry, MIN_IDLE_SECONDS_BEFORE_EVICTION, _REHIBERNATE_SECONDS
        ) as primary:
            while not await primary.expire_history(entry.database_id):
                if boottime() > deadline:
                    raise Unreachable("its primary", "the retention sweep has not finished in time")

    def _open_archive(self, database_id: str) -> Archive:
        store = connect_for_database(self._settings, database_id, STORE_OWNERSHIP_CHECK_TTL_SECONDS)
        return Archive(store, database_id)

    def _read_retention_clock(self, database_id: str) -> float | Error:
        """Return the time from which retention measures ages in a database's store, or why it is unknown. Blocks."""
        try:
            store = self._open_archive(database_id).store
            now = store.now()
            if problem := describe_clock_skew(store, now - self._now()):
                return Error(problem)
            return advance_lagging_retention_clock(store, now) or 0.0
        except Error as error:
            return error

    def _find_due_time(self, database_id: str, settled_at: float) -> float:
        """Return when to inspect an archive again. A time that has passed means that it needs a sweep now. Blocks."""
        archive, seconds = self._open_archive(database_id), self._settings.retention_seconds
        if (state := archive.read_state()) is None:
            return math.inf
        if (scrub_at := next_scrub_time(archive, state, seconds)) <= self._now():
            return scrub_at
        expires_at = RetentionPass(archive, self._now, seconds).next_deletion_time(settled_at)
        if expires_at <= settled_at:
            return expires_at
        # The retention clock lags by at least a day.
        lagging_at = expires_at + limits.UNREFERENCED_OBJECT_GRACE_SECONDS
        return min(scrub_at, max(lagging_at, self._now() + _RETRY_SECONDS))
