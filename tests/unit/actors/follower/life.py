"""One run of a follower's logs on a simulated disk."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine

from tests.support.log_disk import Disk
from tests.support.log_model import (
    begin,
    chunk_of,
    entries,
    opened,
    position_of,
)
from tests.unit.actors.follower.journals import stored

from raylite.actors.follower.log_store import LogStore
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.replication import messages as m
from raylite.runtime.stream.codec import WireMessage
from raylite.runtime.stream.connection import WriteBatcher

INCARNATION = "incarnation of a"
ENTRIES = entries("a", 12)


class Life:
    """One process's logs, and why it had to end, if it had to; answers: in the order in which they left."""

    def __init__(self, disk: Disk, segment_bytes: int = 24 << 10) -> None:
        self.crashes: list[BaseException] = []
        self.answers: list[WireMessage] = []
        self.journal = opened(disk, segment_bytes=segment_bytes)
        self.logs = LogStore(
            self.journal, self._hold, self.crashes.append, WriteBatcher(asyncio.get_running_loop())
        )
        self._reading = set[asyncio.Task[None]]()

    def _answered(self, answer: asyncio.Future[WireMessage]) -> None:
        if not answer.cancelled():
            self.answers.append(answer.result())

    def _hold(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._reading.add(task)
        task.add_done_callback(self._finished)
        return task

    def _finished(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()):
            self.crashes.append(error)

    def ask(self, message: m.FollowerRequest) -> asyncio.Future[WireMessage]:
        """Its answer, which may wait."""
        answer: asyncio.Future[WireMessage]
        received = self.logs.receive(message)
        if isinstance(received, asyncio.Future):
            answer = received
        else:
            answer = asyncio.get_running_loop().create_future()
            answer.set_result(received)
        answer.add_done_callback(self._answered)
        return answer


def append(first: int, end: int, *, number: int = 0, committed: int = 0, epoch: int = 1) -> m.AppendRequest:
    """Some entries of database a, from its leader of this epoch."""
    positions = [empty_log_bookmark("a"), *map(position_of, ENTRIES)]
    encoded = [chunk_of(one).encoded for one in ENTRIES[first:end]]
    return m.AppendRequest(
        "a", INCARNATION, number or end, epoch, "directory", positions[first], encoded,
        positions[end], positions[committed]
    )  # fmt: skip


def play(disk: Disk, body: Callable[[Life], Awaitable[None]]) -> Life:
    """Runs `body` with the logs of a journal that knows database a."""

    async def main() -> Life:
        stored(disk, begin("a"))
        life = Life(disk)
        async with asyncio.timeout(20):
            await body(life)
        return life

    return asyncio.run(main())
