"""A function that runs on a worker thread for an event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, Generic, TypeVar

from raylite.runtime.platform import machine

ResultT = TypeVar("ResultT")

JOB_CHECK_INTERVAL_SECONDS: Final = 0.01
"""Interval at which the event loop checks the jobs on worker threads, for example for timeouts."""
STUCK_JOB_CHECK_INTERVAL_SECONDS: Final = 0.25
"""Interval at which the event loop checks a job that cannot be stopped."""
_INITIAL_POLL_INTERVAL_SECONDS: Final = 0.001


class ThreadJob(Generic[ResultT]):
    """A function that runs on a worker thread.

    Attributes:
        on_done: Called on the loop with the finished job.
        periodic_watchdog_callback: Called on the loop every `JOB_CHECK_INTERVAL_SECONDS` while the job runs.
        seconds: How long the function ran.
    """

    __slots__ = (
        "_error",
        "_function",
        "_result",
        "on_done",
        "periodic_watchdog_callback",
        "seconds",
    )

    def __init__(
        self,
        function: Callable[[], ResultT],
        done: Callable[[ThreadJob[ResultT]], None],
        watch: Callable[[], None] | None,
    ) -> None:
        self._function = function
        self.on_done = done
        self.periodic_watchdog_callback = watch
        self._error: BaseException | None = None
        self.seconds = 0.0

    def run(self) -> None:
        """Call the function and keep its result or exception."""
        began = machine.current_machine.boottime()
        try:
            self._result = self._function()
        except BaseException as error:  # noqa: BLE001 - `result` raises it on the loop
            self._error = error
        self.seconds = machine.current_machine.boottime() - began

    def result(self) -> ResultT:
        if self._error is not None:
            raise self._error
        return self._result


async def wait_until(condition: Callable[[], object]) -> None:
    """Poll a condition at growing intervals, so that a wait for a stuck thread costs little."""
    pause = _INITIAL_POLL_INTERVAL_SECONDS
    while not condition():
        await asyncio.sleep(pause)
        pause = min(1.5 * pause, STUCK_JOB_CHECK_INTERVAL_SECONDS)
