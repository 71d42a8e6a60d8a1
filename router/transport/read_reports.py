"""Reports a client's in-process reads to the replicas, which add them to their statistics."""

from __future__ import annotations

import asyncio
import contextlib

from raylite.actors.ports.client import ReplicaReader
from raylite.actors.ports.rpc import ActorCall
from raylite.policies import limits
from raylite.policies.errors import Error
from raylite.policies.read_counts import REPORT_SECONDS


class ReadReporter:
    """Reports the counts of in-process reads to each replica, at most once in `REPORT_SECONDS`.

    Without reads it has no task and no timer.
    A report is never repeated, so a failed one loses its counts and cannot double them.

    Attributes:
        tracked_readers: The files that are being read, each with its replica and database id.
    """

    def __init__(self, call: ActorCall) -> None:
        self._call, self._loop = call, asyncio.get_running_loop()
        self.tracked_readers: dict[ReplicaReader, tuple[str, str]] = {}
        self._tasks: dict[ReplicaReader, asyncio.Task[None]] = {}
        self._closing = asyncio.Event()

    def watch(self, reader: ReplicaReader, actor: str, database_id: str) -> None:
        """Start reporting the read counts of a replica file periodically, until the file is no longer read.

        Any thread may call this.
        """
        self.tracked_readers[reader] = actor, database_id
        with contextlib.suppress(RuntimeError):  # the event loop has closed
            self._loop.call_soon_threadsafe(self._start, reader)

    def _start(self, reader: ReplicaReader) -> None:
        if reader in self.tracked_readers and reader not in self._tasks and not self._closing.is_set():
            self._tasks[reader] = self._loop.create_task(self._report_while_read(reader))

    async def _report_while_read(self, reader: ReplicaReader) -> None:
        try:
            while not self._closing.is_set():
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(REPORT_SECONDS):
                        await self._closing.wait()
                if not await self._report(reader):
                    return
        finally:
            del self._tasks[reader], self.tracked_readers[reader]

    async def _report(self, reader: ReplicaReader) -> bool:
        """Send a file's read counts to its replica. Return whether there were any reads."""
        (actor, database_id), counts = self.tracked_readers[reader], reader.counter.take()
        if counts.queries:
            with contextlib.suppress(Error):
                await self._call(actor, "count_reads", database_id, counts, seconds=limits.CLOSE_SECONDS)
        return counts.queries > 0

    async def close(self) -> None:
        """Send the remaining read counts, so that the replicas' statistics include short-lived programs too."""
        self._closing.set()
        last = [self._report(reader) for reader in [*self.tracked_readers]]
        await asyncio.gather(*last, *self._tasks.values(), return_exceptions=True)
