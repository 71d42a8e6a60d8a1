"""Has queries wait for a reign that is about to open."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractContextManager

from raylite.actors.platform.machine import boottime
from raylite.actors.primary.dispatcher import Dispatcher
from raylite.actors.stream.connection import Connection, Later
from raylite.actors.writer.file import Ran
from raylite.actors.writer.jobs import FileJob
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Corrupt, NotPrimary, StorageFull, Unreachable
from raylite.policies.query import Answer, Failure, Query


class Opening:
    """Whether the reign over a database, given by name and id, can be asked yet: once its first entry is confirmed and
    its copy is whole. epoch: the reign's, 0 before it has one.
    """

    def __init__(self, database: str, database_id: str, epoch: Callable[[], int]) -> None:
        self._database, self._database_id, self._epoch = database, database_id, epoch
        self._decided = asyncio.Event()
        self._dispatcher: Dispatcher | None = None
        self._drained_until = 0.0
        self.problem: StorageFull | Unreachable | None = None

    def failed(self, problem: StorageFull | Unreachable) -> None:
        """It cannot open for now; it is tried again."""
        self.problem = problem
        self._decided.set()

    def succeeded(self, dispatcher: Dispatcher) -> None:
        """From now on queries can run."""
        self.problem, self._dispatcher = None, dispatcher
        dispatcher.drained_until = self._drained_until
        self._decided.set()

    def never(self) -> None:
        """Another primary reigns, or none will: nobody need wait for this one."""
        self._dispatcher = None
        self._decided.set()

    async def wait(self, seconds: float = limits.START_SECONDS) -> None:
        """Waits a while for a reign that is about to open: whoever finds it then need not ask again."""
        if self._decided.is_set():
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._decided.wait()

    async def drain(self, seconds: float, force: bool) -> bool:
        """See `Dispatcher.drain`. A primary that is not open has nothing to wait for, and will open drained."""
        if self._dispatcher is not None:
            return await self._dispatcher.drain(seconds, force)
        self._drained_until = boottime() + limits.SETTLED_SECONDS
        return True

    def ask(self, query: Query, waited: float, caller: Connection | None) -> Later[Answer | Failure]:
        """See `Dispatcher.submit`; raises as `_required`."""
        return self._required(query.database).submit(query, waited, caller)

    async def run(self, database_id: str, job: FileJob) -> tuple[Ran, Bookmark]:
        """See `Dispatcher.run`; raises as `_required`."""
        return await self._required(database_id).run(job)

    def admitted(self, database: str, bookmark: str) -> AbstractContextManager[None]:
        """See `Dispatcher.admitted`; raises as `_required`."""
        return self._required(database).admitted(bookmark)

    @contextlib.asynccontextmanager
    async def admitted_once_open(self, database_id: str) -> AsyncGenerator[None]:
        """As `admitted`, but first wait for a primary that is opening."""
        await self.wait(limits.OPENING_SECONDS)
        with self.admitted(database_id, ""):
            yield

    def damaged(self, error: Corrupt) -> None:
        """The copy is; see `Dispatcher`."""
        self._required(self._database_id).damaged(error)

    def _required(self, database: str) -> Dispatcher:
        """For queries about that database, by id; raises `NotPrimary`, or why this primary cannot open."""
        if self.problem is not None:
            raise self.problem
        if self._dispatcher is None or database != self._database_id:
            raise NotPrimary(self._database, self._epoch())
        return self._dispatcher
