"""Saves the timers around a request's waits. Most steps of a small request never wait, and the others not for long."""

from __future__ import annotations

import asyncio
import types
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Generator
from typing import Any, Final

_TIMER_RESOLUTION_SECONDS: Final = 0.001


def run_until_waiting(work: Awaitable[None]) -> Awaitable[None] | None:
    """Run `work` in the current task. If it suspends, return the rest, which the task must await next."""
    steps = work.__await__()
    for awaited in steps:
        return _resume(steps, awaited)
    return None


@types.coroutine
def _resume(steps: Generator[Any, Any, None], awaited: object) -> Generator[Any, Any, None]:
    """Act as `yield from steps`, for steps that have already yielded once."""
    while True:
        try:
            yield awaited
            break
        except BaseException as error:  # noqa: BLE001 - a cancellation, or the future's error
            try:
                awaited = steps.throw(error)
            except StopIteration:
                return
    yield from steps


class DelayedCalls:
    """Calls that all have the same delay, and are nearly always cancelled. They share one timer."""

    def __init__(self, delay_seconds: float) -> None:
        self._delay_seconds = delay_seconds
        self._due_at: OrderedDict[Callable[[], None], float] = OrderedDict()
        self._timer: asyncio.TimerHandle | None = None

    def schedule(self, loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
        """Call a function after the delay. It must not raise."""
        due_at = self._due_at[callback] = loop.time() + self._delay_seconds
        if self._timer is None:
            self._timer = loop.call_at(due_at, self._run_due_calls, loop)

    def cancel(self, callback: Callable[[], None]) -> None:
        """Prevent a call, unless it was already made."""
        self._due_at.pop(callback, None)

    def _run_due_calls(self, loop: asyncio.AbstractEventLoop) -> None:
        while self._due_at:
            callback, due_at = next(iter(self._due_at.items()))
            if due_at > loop.time() + _TIMER_RESOLUTION_SECONDS:
                self._timer = loop.call_at(due_at, self._run_due_calls, loop)
                return
            del self._due_at[callback]
            callback()
        self._timer = None
