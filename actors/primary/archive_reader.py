"""Serves a primary's time travel, forks and verifications from cold storage."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from pathlib import Path

from raylite.actors.cold import pools, timeline
from raylite.actors.cold.access import Access, Worker
from raylite.actors.cold.fork import fork
from raylite.actors.cold.past import Past, copied, verify
from raylite.actors.platform import threads
from raylite.actors.platform.machine import boottime, wall
from raylite.actors.scheduler.cursors import Cursor
from raylite.actors.scheduler.past_read import read_past
from raylite.actors.sqlite.execution import Execution
from raylite.actors.sqlite.snapshot import Snapshot
from raylite.actors.storage.directory import scratch_folder
from raylite.actors.storage.files import RealFiles
from raylite.policies.bookmark import Bookmark
from raylite.policies.config import Config
from raylite.policies.errors import Corrupt, NotAllowed
from raylite.policies.query import Query
from raylite.policies.status import TimeSpan, Verified


class ArchiveReader:
    """Reads one database's archive. Each `goal` is a committed entry, which `flush` uploads first.

    `directory` is the primary's, and `past` is the node's cache of earlier states.
    """

    def __init__(
        self,
        access: Access,
        flush: Callable[[Bookmark], Awaitable[None]],
        directory: Path,
        past: Path,
        config: Config,
    ) -> None:
        self._access, self._flush, self._directory = access, flush, directory
        self._past, self._config = past, config
        self._reads, self._queries = Worker(access, pools.reads()), Worker(access, pools.queries())

    async def moment(self, goal: Bookmark, time_us: int, now_us: Callable[[], int]) -> str:
        """Return the bookmark of the newest entry that is not later than `time_us`, in microseconds since 1970.

        Raises `ParameterError` if no such entry is kept, and `Unreachable` if the store fails.
        """
        await self._flush(goal)
        found = await self._reads.work(partial(timeline.find, self._access.archive(), time_us, now_us()))
        return str(found.bookmark)

    async def span(self, goal: Bookmark) -> TimeSpan:
        """Return the range of history that can be read."""
        await self._flush(goal)
        found = await self._reads.work(partial(timeline.span, self._access.archive()))
        oldest, newest = found.oldest, found.newest
        return TimeSpan(str(oldest.bookmark), oldest.time_us, str(newest.bookmark), newest.time_us)

    async def read(self, query: Query, goal: Bookmark, cursor: Cursor | None = None) -> Execution:
        """Run a query on the database as it was at `goal`.

        Raises `BookmarkError` if that state is no longer kept, and `NotAllowed` if the query would write.
        """
        deadline = boottime() + query.seconds
        path = await self.file(goal)
        ran = await self._queries.work(
            lambda: read_past(path, query, deadline - boottime(), self._config, cursor)
        )
        if ran.forward:
            raise NotAllowed(
                "writing to a past state of the database",
                "Write to the current database, without `at()` or `--at`, or fork the database at that point and write "
                "to the fork.",
            )
        return ran

    async def file(self, goal: Bookmark) -> Path:
        """Return a file with the database as it was at `goal`. Later calls may evict it from the cache.

        Raises `BookmarkError` if that state is no longer kept, `StorageFull`, and what the store raises.
        """
        await self._flush(goal)
        archive = self._access.archive()
        return await self._reads.work(lambda: Past(self._past, RealFiles(), wall).file(archive, goal))

    async def fork(self, fork_id: str, goal: Bookmark) -> int:
        """Start the archive of a fork at `goal`, and return that entry's time in microseconds. Safe to repeat."""
        await self._flush(goal)
        manifest = await self._reads.work(partial(fork, self._access.archive(), fork_id, goal, boottime))
        return manifest.state.time_us

    async def verify(self, snapshot: Snapshot, goal: Bookmark) -> Verified | Corrupt:
        """Compare the live database at `goal` with a restore from cold storage.

        The snapshot is copied and closed first, because cold storage can be slow.
        """
        self._access.check()
        async with scratch(self._directory) as folder:
            live = await threads.run(copied, snapshot, folder)
            await self._flush(goal)
            try:
                return await self._queries.work(partial(verify, self._access.archive(), goal, live))
            except OSError:
                self._access.check()  # the next primary has removed the folder
                raise


@contextlib.asynccontextmanager
async def scratch(directory: Path) -> AsyncGenerator[Path]:
    """Yield the path for a temporary folder in a copy's directory, and remove the folder afterwards."""
    folder = scratch_folder(directory)
    try:
        yield folder
    finally:
        await threads.run(partial(shutil.rmtree, folder, ignore_errors=True))
