"""What is left of deleted databases goes, wherever it is (docs/internals/architecture.md)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection

from raylite.actors.cold import marker
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.folder import open_store
from raylite.actors.cold.fork import fork
from raylite.actors.cold.retention import remove, settled, strays
from raylite.actors.cold.store import Store
from raylite.actors.core import messages as m
from raylite.actors.machine import boottime
from raylite.actors.registry.catalogue import Catalogue, Deleted, Former
from raylite.policies.catalogue import Fork
from raylite.policies.errors import Error, NotAllowed, Unavailable
from raylite.policies.limits import (
    COLD_CLOCK_SECONDS,
    COLD_GRACE_SECONDS,
    COLD_LONGEST_RETRY_SECONDS,
    COLD_SWEEP_SECONDS,
    DELETED_SECONDS,
    FOLLOWER_GONE_SECONDS,
)
from raylite.policies.system import Settings

Ask = Callable[[str, m.Drop], Awaitable[object]]


class Removal:
    """Tells followers of databases that the catalogue notes as deleted, until all that may hold something have gone.

    A follower drops its log and removes what copies there are on its node; one that is away is told when it is back.
    All are told at once, and again after a while: by then no process that was about to start can start any more. A
    member that stays away is not waited for: it asks about what it has when it comes back.

    cold: whether cold storage has something of them, too; then the note stays until that is gone.
    """

    def __init__(self, catalogue: Catalogue, ask: Ask, *, cold: bool) -> None:
        self.due = True
        self._catalogue, self._ask, self._cold = catalogue, ask, cold
        self._done: dict[tuple[str, bool], set[str]] = {}

    async def run(self, present: Collection[str], now_us: int) -> None:
        """One round over these followers, if there is anything to tell; raises what the catalogue raises."""
        if not self.due:
            return
        deleted = await self._catalogue.untold()
        self.due, answer = bool(deleted), set(present)
        for one in deleted:
            seconds = (now_us - one.deleted_us) / 1e6
            if await self._tell(one, present, answer, seconds) and seconds >= DELETED_SECONDS:
                await self._catalogue.note_told(one.database_id)
                if not self._cold:
                    await self._catalogue.forget(one.database_id)
                for final in (False, True):
                    self._done.pop((one.database_id, final), None)

    async def _tell(
        self, deleted: Deleted, present: Collection[str], answer: set[str], seconds: float
    ) -> bool:
        """Whether all those present, and all that were members, have nothing of it any more.

        answer: who did so far; who does not is asked again in the next round. seconds: since it was deleted.
        """
        done = self._done.setdefault((deleted.database_id, seconds >= DELETED_SECONDS), set())
        asked = sorted(answer - done)
        request = m.Drop(deleted.database_id)
        answers = await asyncio.gather(*(self._ask(one, request) for one in asked), return_exceptions=True)
        answer -= {one for one, said in zip(asked, answers, strict=True) if isinstance(said, BaseException)}
        done |= {one for one, answer in zip(asked, answers, strict=True) if isinstance(answer, m.Dropped)}
        members = deleted.members.everyone if deleted.members and seconds < FOLLOWER_GONE_SECONDS else ()
        return done >= {one.follower for one in members}.union(present)


Clock = Callable[[], int]


class ColdRemoval:
    """Removes from cold storage what it has of databases that are deleted, or of forks that were never made.

    A deleted database's objects stay for as long as every entry can be restored. A fork is in cold storage first and in
    the catalogue last: one whose maker went away in between has a pin there, and no name. It is noted as deleted, and
    goes as those do; so there is time to find out when a rebuilt catalogue does not name what it should.

    clock_us: wall clock, microseconds since 1970; problem: why something that should go does not, in words, or "".
    is_foreign: whether cold storage holds another history of the catalogue. Then this system may be a clone.
    """

    def __init__(
        self,
        catalogue: Catalogue,
        removal: Removal,
        settings: Settings,
        clock_us: Clock,
        open_at: Callable[[str], Store] = open_store,
        is_foreign: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        self.problem, self._is_away = "", False
        self._open_at, self._is_foreign = open_at, is_foreign
        self._catalogue, self._removal, self._settings = catalogue, removal, settings
        self._clock_us = clock_us

    async def run(self) -> None:
        """Looks once a day, sooner again when something went wrong, until it is cancelled; if there is cold storage."""
        while self._settings.cold:
            await self.look()
            pause = COLD_SWEEP_SECONDS if self.problem else COLD_GRACE_SECONDS
            await asyncio.sleep(COLD_LONGEST_RETRY_SECONDS if self._is_away else pause)

    async def look(self) -> None:
        """One round; what goes wrong is the `problem` until the next."""
        problems: list[str] = []
        self._is_away = False
        try:
            store = await asyncio.to_thread(self._open)
            now = await asyncio.to_thread(store.now)
            apart = now - self._clock_us() / 1e6
            if abs(apart) > COLD_CLOCK_SECONDS:
                problems.append(
                    f"the clock of cold storage differs from the registry's clock by {apart:+.0f} s. "
                    "Deleted databases stay in cold storage until the wrong clock is corrected"
                )
            else:
                settled_at = await asyncio.to_thread(settled, store, now)
                if settled_at is not None and self._is_foreign is not None and await self._is_foreign():
                    problems.append(
                        "deleted databases are not removed from cold storage, because cold storage holds a "
                        "conflicting history of the catalogue. See docs/operations/recovery.md"
                    )
                elif settled_at is not None:
                    await self._note_strays(store, settled_at)
                    until_us = int((settled_at - self._settings.retention_seconds) * 1e6)
                    due = await self._catalogue.deleted(until_us)
                    problems += [await self._remove(store, one, settled_at) for one in due]
        except Error as error:
            self._is_away = isinstance(error, Unavailable)
            problems.append(f"could not remove deleted databases from cold storage: {error.summary}")
        self.problem = "; ".join(one for one in problems if one)

    async def fork(self, former: Former, fork_id: str) -> Fork:
        """Makes what a database of that id begins with: the deleted one as it was last.

        Raises `NotAllowed` if cold storage has nothing of it, or none any more, `Corrupt` if it has a gap, and what the
        store raises.
        """
        if not self._settings.cold:
            raise NotAllowed(
                "undeleting a database without cold storage",
                "Cold storage is turned off for this system, so raylite kept no copy of the data.",
            )

        def make() -> Fork:
            archive = Archive(self._open(), former.deleted.database_id)
            seconds = (self._clock_us() - former.deleted.deleted_us) / 1e6
            held = archive.held() if seconds < self._settings.retention_seconds else None
            if held is None:
                raise NotAllowed(
                    f"undeleting database {former.name!r}, which has no data in cold storage,",
                    "The retention period has passed, or the database was never uploaded. "
                    "`raylite create` makes an empty database with the same name.",
                )
            held.check_whole()
            goal = held.newest.bookmark
            return Fork(former.name, str(goal), fork(archive, fork_id, goal, boottime).state.time_us)

        return await asyncio.to_thread(make)

    async def _remove(self, store: Store, database_id: str, now: float) -> str:
        """Removes what may go; what went wrong, in words: it holds no other database up."""
        try:
            segments = await asyncio.to_thread(Archive(store, database_id).segments)
            deleted_by = now - self._settings.retention_seconds + COLD_CLOCK_SECONDS
            if any(one.modified > deleted_by for _, one in segments):
                return ""  # a clone's original still uploads to it, or the store was copied since
            if await asyncio.to_thread(remove, store, database_id, now):
                await self._catalogue.forget(database_id)
        except Error as error:
            return f"could not remove deleted database {database_id} from cold storage: {error.summary}"
        return ""

    async def _note_strays(self, store: Store, now: float) -> None:
        known = [*await self._catalogue.ids(), *await self._catalogue.deleted()]
        for one in sorted(await asyncio.to_thread(strays, store, frozenset(known), now)):
            await self._catalogue.note_stray(one, self._clock_us())
            self._removal.due = True

    def _open(self) -> Store:
        store = self._open_at(self._settings.cold)
        marker.upgrade(store, self._settings.system_id)
        return store
