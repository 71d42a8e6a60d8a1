"""Creates a client's event loop: uvloop's, or asyncio's own for `raylite-client`, which does not install uvloop."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import suppress
from contextvars import Context
from functools import partial
from selectors import BaseSelector
from typing import Any, TypeVar, TypeVarTuple

if sys.platform == "win32":
    from asyncio import ProactorEventLoop as _PlatformLoop
else:
    from asyncio import SelectorEventLoop as _PlatformLoop

ResultT = TypeVar("ResultT")
ArgumentsT = TypeVarTuple("ArgumentsT")


class _LoopWithExecutor(asyncio.BaseEventLoop):
    """A loop with any default executor. `set_default_executor` accepts only a `ThreadPoolExecutor`."""

    def __init__(self, executor: Executor, *selector: Any) -> None:
        super().__init__(*selector)
        self._own_executor = executor

    def run_in_executor(
        self, executor: Executor | None, func: Callable[[*ArgumentsT], ResultT], *args: *ArgumentsT
    ) -> asyncio.Future[ResultT]:
        return super().run_in_executor(executor or self._own_executor, func, *args)


class _AsyncioLoop(_LoopWithExecutor, _PlatformLoop):
    """The platform's default loop."""


class GreenletLoop(_LoopWithExecutor, asyncio.SelectorEventLoop):
    """A loop that shares its thread with other greenlets, which run while it waits in its selector.

    asyncio assumes that the loop is awake whenever code runs on its thread. If such a greenlet completes a future,
    current Python 3.13 and 3.14 therefore use `call_soon`, which does not wake the selector.
    """

    def __init__(
        self, executor: Executor, selector: BaseSelector, current_greenlet: Callable[[], object]
    ) -> None:
        """Create the loop. The calling greenlet must be the one that runs it."""
        self._current_greenlet = current_greenlet
        self._own_greenlet = current_greenlet()
        super().__init__(executor, selector)

    def call_soon(
        self, callback: Callable[[*ArgumentsT], object], *args: *ArgumentsT, context: Context | None = None
    ) -> asyncio.Handle:
        if self._current_greenlet() is self._own_greenlet:
            return super().call_soon(callback, *args, context=context)
        return self.call_soon_threadsafe(callback, *args, context=context)


def new_event_loop(default_executor: Executor) -> asyncio.AbstractEventLoop:
    """Return a new loop of the fastest installed kind."""
    if sys.platform != "win32":
        with suppress(ImportError):
            import uvloop  # noqa: PLC0415 - it is optional

            class Loop(uvloop.Loop):
                async def getaddrinfo(self, *arguments: Any, **options: Any) -> Any:
                    # Once libuv has started threads for this, a forked child can abort when it joins them at exit.
                    return await self.run_in_executor(
                        None, partial(socket.getaddrinfo, *arguments, **options)
                    )

            loop = Loop()
            loop.set_default_executor(default_executor)
            return loop
    return _AsyncioLoop(default_executor)
