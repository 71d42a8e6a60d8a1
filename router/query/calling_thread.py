"""Lets a blocking call run the start of its coroutine on the calling thread, and the rest on the event loop.

A write whose first attempt succeeds never needs the loop, and so wakes no other thread. Both APIs still run the same
coroutine. That coroutine must await `move_to_event_loop` before it uses asyncio, and be thread-safe up to that point.
Until it has moved, it can get a signal handler's exception or `GeneratorExit` where a task would be cancelled.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import types
from collections.abc import Callable, Generator

from raylite.runtime.platform.signals import reraise_if_from_signal_handler


class Interrupt(BaseException):
    """Carries a raylite error that a signal handler raised, so that the coroutine does not take it for the query's."""

    def __init__(self, error: Exception) -> None:
        self.error = error


class _ThreadState(threading.local):
    loop: asyncio.AbstractEventLoop | None = None
    may_block = True


_state = _ThreadState()


def run_step(loop: asyncio.AbstractEventLoop, step: Callable[[], object]) -> None:
    """Call `step`, which starts or closes a coroutine that belongs to `loop`, on this thread."""
    outer = _state.loop  # a finalizer or a signal handler can run a query inside another one
    try:
        _state.loop = loop
        step()
    except Interrupt as interrupt:
        raise interrupt.error from interrupt.error.__cause__
    finally:
        _state.loop = outer


def may_block() -> bool:
    """Return whether the current coroutine still runs on its calling thread, and may block there."""
    return _state.loop is not None and _state.may_block


@contextlib.contextmanager
def writes_on_event_loop() -> Generator[None]:
    """Send this thread's writes from the event loop, which receives a response even after an interrupt."""
    outer = _state.may_block
    try:
        _state.may_block = False
        yield
    finally:
        _state.may_block = outer


@types.coroutine
def move_to_event_loop() -> Generator[None, None, None]:
    """Continue the current coroutine on its event loop. Do nothing if it already runs there."""
    if _state.loop is not None:
        yield


def call_on_event_loop(callback: Callable[[], object]) -> None:
    """Call a function on the current coroutine's event loop, at once if the coroutine already runs there."""
    if _state.loop is None:
        callback()
    else:
        call_soon_unless_closed(_state.loop, callback)


def call_soon_unless_closed(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
    """Schedule a callback from any thread. Do nothing if the loop is closed, because so are its connections."""
    try:
        loop.call_soon_threadsafe(callback)
    except RuntimeError as error:
        reraise_if_from_signal_handler(error)
