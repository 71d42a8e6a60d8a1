"""Schedules the restarts of the actors of `raylite.local()`.

Under Ray, the start of a new process slows down an actor that keeps failing. In one process, nothing else would.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raylite.policies.backoff import Backoff
from raylite.runtime.platform import machine

RESTART_BACKOFF: Final = Backoff(0.1, 10.0)
"""Delays of the restarts of an actor that keeps failing."""
UPTIME_TO_RESET_BACKOFF_SECONDS: Final = 30.0
"""Time without a failure after which an actor's earlier failures are forgotten."""


class RestartScheduler:
    """Restarts an actor at once after its first failure, and after a growing delay if it keeps failing."""

    def __init__(self) -> None:
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._recent_failures: dict[str, tuple[int, float]] = {}
        """The number of an actor's consecutive failures, and the time of the last one."""

    def schedule(self, name: str, start: Callable[[], object]) -> None:
        """Count a failure of an actor that has stopped, and call `start` when its restart is due."""
        loop = asyncio.get_running_loop()
        now = loop.time()
        self._recent_failures = {
            one: last
            for one, last in self._recent_failures.items()
            if now - last[1] < UPTIME_TO_RESET_BACKOFF_SECONDS
        }
        earlier, _ = self._recent_failures.get(name, (0, now))
        self._recent_failures[name] = earlier + 1, now
        self.cancel(name)
        if earlier:
            delay = RESTART_BACKOFF.delay_seconds(earlier - 1, machine.current_machine.random())
            self._timers[name] = loop.call_later(delay, self._on_restart_due, name, start)
        else:
            start()

    def cancel(self, name: str) -> None:
        """Drop an actor's pending restart, if there is one."""
        if (timer := self._timers.pop(name, None)) is not None:
            timer.cancel()

    def cancel_all(self) -> None:
        """Drop all pending restarts."""
        for name in [*self._timers]:
            self.cancel(name)

    def _on_restart_due(self, name: str, start: Callable[[], object]) -> None:
        del self._timers[name]
        start()
