"""Sets up the timers and tasks around a wait only if there is one. Most steps of a small request never wait."""

from __future__ import annotations

import types
from collections.abc import Awaitable, Callable, Generator
from typing import Any, TypeVar

ResultT = TypeVar("ResultT")


@types.coroutine
def guard_if_waiting(
    work: Awaitable[ResultT], guard: Callable[..., Awaitable[ResultT]], *arguments: object
) -> Generator[Any, Any, ResultT]:
    """Run `work` in the current task. If it suspends, continue with `await guard(rest_of_work, *arguments)`.

    The guard must await the rest of the work before it waits for anything else.
    """
    steps = work.__await__()
    try:
        awaited = next(steps)
    except StopIteration as done:
        result: ResultT = done.value
        return result
    return (yield from guard(_resume(steps, awaited), *arguments).__await__())


@types.coroutine
def _resume(steps: Generator[Any, Any, ResultT], awaited: object) -> Generator[Any, Any, ResultT]:
    """Act as `yield from steps`, for steps that have already yielded once."""
    while True:
        try:
            yield awaited
            break
        except BaseException as error:  # noqa: BLE001 - a cancellation, or the future's error
            try:
                awaited = steps.throw(error)
            except StopIteration as done:
                result: ResultT = done.value
                return result
    return (yield from steps)
