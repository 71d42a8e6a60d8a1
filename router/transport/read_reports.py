"""Reports a client's in-process reads to the replicas, which add them to their statistics."""

from __future__ import annotations

import asyncio
import contextlib

from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.read_counts import MIN_REPORT_INTERVAL_SECONDS
from raylite.runtime.platform.tasks import wait_for_event
from raylite.runtime.ports.client import ReplicaFileReader
from raylite.runtime.ports.rpc import ActorMethodCaller


class InProcessReadReporter:
    """Tells each replica how many reads this client has run directly on the replica's file.

    It reports at most once in `MIN_REPORT_INTERVAL_SECONDS`, and has no task or timer without reads.
    A failed report is not retried, so reads can go uncounted but are never counted twice.

    Attributes:
        tracked_replica_readers: The files that are being read, each with its replica and database id.
    """

    def __init__(self, call: ActorMethodCaller) -> None:
        self._call = call
        self._loop = asyncio.get_running_loop()
        self.tracked_replica_readers: dict[ReplicaFileReader, tuple[str, str]] = {}
        self._tasks: dict[ReplicaFileReader, asyncio.Task[None]] = {}
        self._closing_event = asyncio.Event()

    def track_replica_reader(self, reader: ReplicaFileReader, actor: str, database_id: str) -> None:
        """Start reporting the read counts of a replica file periodically, until the file is no longer read.

        Any thread may call this.
        """
        self.tracked_replica_readers[reader] = actor, database_id
        with contextlib.suppress(RuntimeError):  # the event loop has closed
            self._loop.call_soon_threadsafe(self._start_report_task, reader)

    def _start_report_task(self, reader: ReplicaFileReader) -> None:
        if (
            reader in self.tracked_replica_readers
            and reader not in self._tasks
            and not self._closing_event.is_set()
        ):
            self._tasks[reader] = self._loop.create_task(self._report_read_counts_until_idle(reader))

    async def _report_read_counts_until_idle(self, reader: ReplicaFileReader) -> None:
        try:
            while not self._closing_event.is_set():
                await wait_for_event(self._closing_event, MIN_REPORT_INTERVAL_SECONDS)
                if not await self._send_read_counts(reader):
                    return
        finally:
            del self._tasks[reader], self.tracked_replica_readers[reader]

    async def _send_read_counts(self, reader: ReplicaFileReader) -> bool:
        """Send a file's read counts to its replica. Return whether there were any reads."""
        (actor, database_id) = self.tracked_replica_readers[reader]
        counts = reader.unreported_read_counter.take_unreported_read_counts()
        if counts.queries:
            with contextlib.suppress(Error):
                await self._call(
                    actor,
                    "record_client_side_reads",
                    database_id,
                    counts,
                    seconds=limits.CONNECTION_CLOSE_TIMEOUT_SECONDS,
                )
        return counts.queries > 0

    async def close(self) -> None:
        """Send the remaining read counts, so that the replicas' statistics include short-lived programs too."""
        self._closing_event.set()
        last = [self._send_read_counts(reader) for reader in [*self.tracked_replica_readers]]
        await asyncio.gather(*last, *self._tasks.values(), return_exceptions=True)
