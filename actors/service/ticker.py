"""One timer for all primaries of a process."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raylite.protocol import limits


class Ticker:
    """Calls its callbacks together every `PRIMARY_TICK_SECONDS`. Without callbacks, it has no timer."""

    def __init__(self) -> None:
        self._callbacks: dict[Callable[[], None], None] = {}
        self._timer: asyncio.TimerHandle | None = None

    def add(self, callback: Callable[[], None]) -> None:
        """Call `callback` at each tick until it is removed. It must not raise."""
        self._callbacks[callback] = None
        self._schedule()

    def remove(self, callback: Callable[[], None]) -> None:
        self._callbacks.pop(callback, None)

    def _schedule(self) -> None:
        if self._timer is None and self._callbacks:
            self._timer = asyncio.get_running_loop().call_later(limits.PRIMARY_TICK_SECONDS, self._tick)

    def _tick(self) -> None:
        self._timer = None
        self._schedule()
        for callback in [*self._callbacks]:
            callback()
