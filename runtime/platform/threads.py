"""Blocking work that must not outlive the task that started it.

Cancelling `asyncio.to_thread` does not stop the thread. The cancelled task then closes a descriptor or releases a
directory that the thread still uses, and the thread writes into whichever file gets that descriptor next. The functions
here delay the cancellation until the thread is done. Giving up early would be unsafe, so the work itself must be
bounded.

Use them when the thread borrows a descriptor, a connection or a locked directory, or returns something that must be
closed. Plain `asyncio.to_thread` is right only for work that owns everything that it touches.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import Callable
from typing import TypeVar, TypeVarTuple

ResultT = TypeVar("ResultT")
PositionalArgTypes = TypeVarTuple("PositionalArgTypes")


async def run_in_thread(
    work: Callable[[*PositionalArgTypes], ResultT],
    *args: *PositionalArgTypes,
    discard: Callable[[ResultT], object] | None = None,
) -> ResultT:
    """Run `work(*args)` in the loop's default executor and return its result.

    If cancelled, this waits for the work to end before raising.
    """
    context = contextvars.copy_context()
    future = asyncio.get_running_loop().run_in_executor(None, lambda: context.run(work, *args))
    return await await_thread_result(future, discard=discard)


async def await_thread_result(
    future: asyncio.Future[ResultT], *, discard: Callable[[ResultT], object] | None = None
) -> ResultT:
    """Return the result of work in another thread. If cancelled, wait for the work to end before raising.

    Args:
        future: Resolves when the thread is done, like the result of `loop.run_in_executor`.
        discard: Releases a result that the cancelled caller will never see, such as an open file.
    """
    try:
        await asyncio.wait([future])
    except asyncio.CancelledError:
        while not future.done():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait([future])
        if not future.cancelled() and future.exception() is None and discard is not None:
            discard(future.result())
        raise
    return future.result()
