"""Serializes the changes to each database, and keeps the catalogue and its mirror in memory in step."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Sequence
from typing import Final

import msgspec

from raylite.actors.registry.catalogue.awake import ENTRIES_PER_TURN, AwakeDatabases
from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry, DatabaseState
from raylite.protocol.errors import DatabaseNotFound, Unreachable
from raylite.protocol.query import Statement
from raylite.protocol.quorum import Members
from raylite.protocol.rebuilt import RecoveryPoint
from raylite.protocol.system import primary_actor_name
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime

_DATABASE_LOCK_TIMEOUT_SECONDS: Final = 2 * limits.ACTOR_START_TIMEOUT_SECONDS
"""Time that a change waits for earlier changes to the same database."""


class DatabaseEntryStore:
    """The catalogue's databases, with a lock for each name and an in-memory copy of the awake ones.

    Invariant: a task holds a name's lock while it changes that database or starts or stops its actors, and it holds no
    other lock of this class. Only a rename holds two, which it takes in the order of their names. A batch of moves
    holds many, but waits for none.

    Args:
        catalogue: The durable state.
        on_in_doubt: Called with a database's name after a write whose outcome is unknown.
    """

    def __init__(self, catalogue: Catalogue, on_in_doubt: Callable[[str], None]) -> None:
        self.catalogue = catalogue
        self.awake_databases = AwakeDatabases()
        self._on_write_in_doubt = on_in_doubt
        self._locks: dict[str, asyncio.Lock] = {}
        self._lock_refcounts: Counter[str] = Counter()
        self._possibly_stale: set[str] = set()

    async def load_awake_databases(self) -> None:
        """Read the awake databases from the catalogue."""
        after = ""
        while page := await self.catalogue.list_page(after, ENTRIES_PER_TURN, awake=True):
            after = page[-1].name
            for entry in page:
                self.awake_databases.update_entry(entry.name, entry)
            await asyncio.sleep(0)

    async def finish_changes(self, seconds: float) -> None:
        """Wait up to `seconds` until no task holds or awaits the lock of any database."""
        until = boottime() + seconds
        while self._locks and boottime() < until:  # noqa: ASYNC110 - a short, rare wait
            await asyncio.sleep(seconds / 100)

    def find_active_database(self, name: str) -> DatabaseEntry | None:
        """Return the in-memory catalogue entry of a database in the state ACTIVE. This needs no lock.

        Return None for any other database, or if a write with an unknown outcome may have changed the entry.
        """
        entry = self.awake_databases.entries_by_name.get(name)
        return (
            entry
            if entry and entry.state is DatabaseState.ACTIVE and name not in self._possibly_stale
            else None
        )

    async def get(self, name: str, database_id: str = "") -> DatabaseEntry:
        """Return the database with this name, and with this id if one is given. Raises `DatabaseNotFound`."""
        entry = self.find_active_database(name) or await self.catalogue.get_by_name(name)
        if database_id not in ("", entry.database_id):
            raise DatabaseNotFound(name)
        return entry

    @contextlib.asynccontextmanager
    async def lock_database_name(self, name: str) -> AsyncGenerator[None]:
        """Hold the lock of a database name during the block. Meanwhile the in-memory entry for that name is current."""
        lock = self._locks.setdefault(name, asyncio.Lock())
        self._lock_refcounts[name] += 1
        try:
            try:
                async with asyncio.timeout(_DATABASE_LOCK_TIMEOUT_SECONDS):
                    await lock.acquire()
            except TimeoutError:
                reason = f"an earlier change to the database did not finish within {_DATABASE_LOCK_TIMEOUT_SECONDS:g} s"
                raise Unreachable(f"database {name!r}", reason) from None
            try:
                if name in self._possibly_stale:
                    await self._reload_entry(name)
                yield
            finally:
                lock.release()
        finally:
            self._lock_refcounts[name] -= 1
            if not self._lock_refcounts[name]:
                del self._locks[name], self._lock_refcounts[name]

    @contextlib.asynccontextmanager
    async def lock_free_databases(self, names: Iterable[str]) -> AsyncGenerator[list[DatabaseEntry]]:
        """Lock those of the named databases that are active and that no task is changing, and yield their entries."""
        async with contextlib.AsyncExitStack() as locks:
            entries = []
            for name in names:
                if name not in self._locks and (entry := self.find_active_database(name)):
                    await locks.enter_async_context(self.lock_database_name(name))
                    entries.append(entry)
            yield entries

    @contextlib.asynccontextmanager
    async def lock_and_get_current_entry(self, entry: DatabaseEntry) -> AsyncGenerator[DatabaseEntry]:
        """Lock a database and yield its current entry. Raise `DatabaseNotFound` if it has been deleted."""
        async with self.lock_database_name(entry.name):
            yield await self.get(entry.name, entry.database_id)

    async def record_raft_membership(self, database_id: str, members: Members) -> None:
        """Store which followers hold a database's log, as its primary reports them.

        This needs no lock, because the record only tells the next primary whom to contact first.
        """
        entry = self.awake_databases.find_by_id(database_id)
        if entry is not None and entry.members == members:
            return
        await self.catalogue.record_raft_membership(database_id, members)
        entry = self.awake_databases.find_by_id(database_id)
        if entry is not None and entry.state is DatabaseState.ACTIVE:
            self.awake_databases.update_entry(entry.name, msgspec.structs.replace(entry, members=members))

    # The caller of each of the following methods holds the lock.

    async def commit_entry(self, entry: DatabaseEntry, members: Members | None = None) -> DatabaseEntry:
        """Store a database's changed catalogue entry, with new members if given. Return the stored entry."""
        with self._mark_for_reload_on_error(entry.name):
            await self.catalogue.update_database(entry, members)
        return self._remember(entry, members)

    async def commit_hosts(self, entries: Sequence[DatabaseEntry]) -> list[DatabaseEntry]:
        """Store the changed hosts of many databases at once. Return the stored entries."""
        with contextlib.ExitStack() as doubts:
            for entry in entries:
                doubts.enter_context(self._mark_for_reload_on_error(entry.name))
            await self.catalogue.update_hosts(entries)
        return [self._remember(entry, None) for entry in entries]

    def _remember(self, entry: DatabaseEntry, members: Members | None) -> DatabaseEntry:
        current = self.awake_databases.find_by_id(entry.database_id) or entry
        if current.state is entry.state and _primary_location(current) != _primary_location(entry):
            text = f"from {_primary_location(current)} to {_primary_location(entry)}"
            log.write_log_event(log.event_of(primary_actor_name(entry.name), "moved", text))
        entry = msgspec.structs.replace(entry, members=members or current.members)
        self.awake_databases.update_entry(entry.name, entry)
        return entry

    async def rename(self, entry: DatabaseEntry, renamed: DatabaseEntry) -> None:
        """Store a database's new name, with the hosts of its new actors."""
        with self._mark_for_reload_on_error(entry.name), self._mark_for_reload_on_error(renamed.name):
            await self.catalogue.rename(renamed)
        current = self.awake_databases.find_by_id(entry.database_id) or entry
        self.awake_databases.update_entry(
            renamed.name, msgspec.structs.replace(renamed, members=current.members)
        )

    async def delete(self, entry: DatabaseEntry, deleted_us: int, then: Sequence[Statement] = ()) -> None:
        """Replace a database with its tombstone, and `then` run further statements in the same transaction."""
        with self._mark_for_reload_on_error(entry.name):
            await self.catalogue.delete(entry, deleted_us, then)
        self.awake_databases.update_entry(entry.name, None)

    async def record_database_rebuild(self, entry: DatabaseEntry, rebuilt: RecoveryPoint) -> None:
        """Record that a database has lost its log, with the recovery point from which its new log continues."""
        with self._mark_for_reload_on_error(entry.name):
            await self.catalogue.record_database_rebuild(entry.database_id, rebuilt)
            await self._reload_entry(entry.name)

    @contextlib.contextmanager
    def _mark_for_reload_on_error(self, name: str) -> Generator[None]:
        try:
            yield
        except BaseException:  # a cancelled write may commit too
            self._possibly_stale.add(name)
            self._on_write_in_doubt(name)
            raise

    async def _reload_entry(self, name: str) -> None:
        self.awake_databases.update_entry(name, await self.catalogue.find_by_name(name, after_writes=True))
        self._possibly_stale.discard(name)


def _primary_location(entry: DatabaseEntry) -> str:
    return entry.primary_process if entry.is_hosted else f"its own actor in {entry.region}"
