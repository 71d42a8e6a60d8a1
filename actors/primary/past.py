"""What a primary does with earlier states of its database: reading, restoring, forking, and a check that they hold."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from contextlib import closing
from pathlib import Path

from raylite.actors.cold.fork import fork_base
from raylite.actors.features.files.imports import take_snapshot
from raylite.actors.features.files.transfers import Taken
from raylite.actors.platform import threads
from raylite.actors.primary.archiving import Archiving
from raylite.actors.primary.opening import Opening
from raylite.actors.primary.replacement import Replacement
from raylite.actors.scheduler.cursors import Cursor
from raylite.actors.sqlite.execution import Execution
from raylite.actors.sqlite.snapshot import Snapshot
from raylite.actors.storage.generation import Generation
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.catalogue import Fork
from raylite.policies.errors import Corrupt, DatabaseNotFound, Error, NotAllowed, NotPrimary
from raylite.policies.query import Query
from raylite.policies.status import Restored, TimeSpan, Verified


class PrimaryPast:
    """Earlier states of one primary's database. cold: whether there is cold storage; archive: None before the reign is
    open; place: where a database's primary, if it is on this node, has its files; hold: keeps what goes on when a call
    has ended.
    """

    def __init__(
        self,
        database: str,
        database_id: str,
        opening: Opening,
        *,
        cold: bool,
        archive: Callable[[], Archiving | None],
        place: Callable[[str], Path],
        hold: Callable[[Coroutine[object, object, None]], object],
    ) -> None:
        self._database, self._database_id, self._cold = database, database_id, cold
        self._opening, self._archive = opening, archive
        self._place, self._hold = place, hold

    def of(self, database_id: str) -> PrimaryPast:
        """This one, if it is that database's; raises `DatabaseNotFound`."""
        if database_id != self._database_id:
            raise DatabaseNotFound(self._database, self._database_id)
        return self

    async def read(self, query: Query, cursor: Cursor | None = None) -> tuple[Execution, Bookmark]:
        """What the query finds in the database as it was; see `Archiving.read`."""
        with self._opening.admitted(query.database, query.at):
            goal = Bookmark.parse(query.at)
            return await self._required().read(query, goal, cursor), goal

    async def moment(self, time_us: int) -> str:
        """See `Archiving.moment`."""
        await self._opening.wait()
        return await self._required().moment(time_us)

    async def span(self) -> TimeSpan:
        """See `Archiving.span`."""
        await self._opening.wait()
        return await self._required().span()

    async def prepare(self, bookmark: str) -> Path:
        """The database as it was at that bookmark, in a file of this node's cache. Raises what `Past.file` raises."""
        await self._opening.wait()
        with self._opening.admitted(self._database_id, bookmark):
            return await self._required().file(Bookmark.parse(bookmark))

    async def restore(self, bookmark: str) -> Restored:
        """Makes the database what it was at that bookmark, as one entry. Raises what a write raises."""
        with closing(Replacement(await self.prepare(bookmark), bookmark)) as replacement:
            _, mark = await self._opening.run(self._database_id, replacement)
            return Restored(str(mark), replacement.undo)

    async def fork(self, fork_id: str, bookmark: str) -> Fork:
        """Makes what a database of that id begins with, in cold storage. bookmark: "" for what this one is now.

        Of what this database is now a clone is laid where the fork's primary looks first, if it starts on this node.
        Raises `BookmarkError` if that entry is not kept any more, and `Unreachable` if cold storage is away.
        """
        await self._opening.wait()
        with self._opening.admitted(self._database_id, bookmark):
            taken = await take_snapshot(self._opening, self._database_id, bookmark)
            goal = Bookmark.parse(bookmark) if bookmark else taken.bookmark
            try:
                if goal.digest == taken.bookmark.digest:
                    await self._seed(fork_id, goal, taken.snapshot)
            finally:
                taken.snapshot.close()  # before cold storage is asked, which may take long
            time_us = await self._required().fork(fork_id, goal)
        return Fork(self._database, str(goal), time_us)

    async def _seed(self, fork_id: str, goal: Bookmark, snapshot: Snapshot) -> None:
        """Whoever does not find it, whole, builds the file from cold storage. It goes if nobody takes it in a while."""
        place, base = self._place(fork_id), fork_base(fork_id, goal)
        self._hold(_unseed_later(place))
        with contextlib.suppress(Error, OSError):
            await threads.run(Generation.seed, place, fork_id, base, snapshot.clone)

    async def take(self) -> Taken:
        """What the database is now, confirmed; whoever asked closes the snapshot."""
        await self._opening.wait()
        return await take_snapshot(self._opening, self._database_id, "")

    async def verify(self) -> Verified:
        """Compares the database, whole, with what cold storage alone gives at the same entry; see `cold.verify`.

        If it is the primary's own copy that is damaged, that one is given up.
        """
        taken = await self.take()
        try:
            found = await self._required().verify(taken.snapshot, taken.bookmark)
        finally:
            taken.snapshot.close()
        if isinstance(found, Corrupt):
            self._opening.damaged(found)
            raise found
        return found

    def _required(self) -> Archiving:
        archive = self._archive()
        if archive is not None:
            return archive
        if not self._cold:
            raise NotAllowed(
                "using time travel, fork or verify without cold storage",
                "Restart raylite with cold storage: pass a directory or URL to `raylite up --cold` "
                "or `raylite.init(cold=...)`.",
            )
        raise NotPrimary(self._database, 0)


async def _unseed_later(place: Path) -> None:
    await asyncio.sleep(limits.SEED_SECONDS)
    with contextlib.suppress(OSError):
        await threads.run(Generation.unseed, place)
