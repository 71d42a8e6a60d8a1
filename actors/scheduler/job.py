"""A function that runs on a worker thread for an event loop."""

from __future__ import annotations

import asyncio
import contextlib
import queue
from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar

from raylite.actors.platform import machine

T = TypeVar("T")

WATCH_SECONDS: Final = 0.01
"""Interval at which the loop looks at running jobs."""
STUCK_WATCH_SECONDS: Final = 0.25
"""Interval at which it looks at a job that does not end."""
_FIRST_POLL_SECONDS: Final = 0.001


class Job(Generic[T]):
    """A function that runs on a worker thread. `done` and `watch` are called on the loop."""

    __slots__ = ("_error", "_function", "_result", "detached", "done", "ended", "watch")

    def __init__(
        self, function: Callable[[], T], done: Callable[[Job[T]], None], watch: Callable[[], None] | None
    ) -> None:
        self._function, self.done, self.watch = function, done, watch
        self._error: BaseException | None = None
        self.ended = machine.here.signal()
        self.detached = False

    def run(self) -> None:
        """Call the function and keep its result or exception."""
        try:
            self._result = self._function()
        except BaseException as error:  # noqa: BLE001 - `result` raises it on the loop
            self._error = error

    def result(self) -> T:
        """Return the function's result, or raise its exception."""
        if self._error is not None:
            raise self._error
        return self._result


Inbox = queue.SimpleQueue[Job[Any] | None]


def work(inbox: Inbox, loop: asyncio.AbstractEventLoop, finish: Callable[[Job[Any]], None]) -> None:
    """Run a worker thread until it receives None. `finish` is called on the loop for each detached job."""
    while (job := inbox.get()) is not None:
        job.run()
        job.ended.release()
        if job.detached:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(finish, job)
        del job  # its result may be large, and the next job far off


async def wait_until(condition: Callable[[], object]) -> None:
    """Poll a condition at growing intervals, so that a wait for a stuck thread costs little."""
    pause = _FIRST_POLL_SECONDS
    while not condition():
        await asyncio.sleep(pause)
        pause = min(1.5 * pause, STUCK_WATCH_SECONDS)
