"""Repeats a change whose outcome is unknown, without ever denying it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from raylite.protocol.errors import Invalid, OutcomeUnknown, Unavailable
from raylite.runtime.platform.retry import retry

ResultT = TypeVar("ResultT")


async def repeat_while_in_doubt(send: Callable[[], Awaitable[ResultT]], seconds: float) -> ResultT:
    """Call `send` again after `OutcomeUnknown`, for `seconds` from the start.

    A refusal says that nothing has changed, but an earlier attempt may have made the change. After a doubt, a refusal
    is therefore raised as the cause of that `OutcomeUnknown`.
    """
    doubt: OutcomeUnknown | None = None

    async def attempt() -> ResultT:
        nonlocal doubt
        try:
            return await send()
        except OutcomeUnknown as error:
            doubt = error
            raise
        except Unavailable as error:
            if doubt is None:
                raise
            raise doubt from error

    try:
        return await retry(attempt, {OutcomeUnknown: seconds})
    except Invalid as error:
        if doubt is None:
            raise
        raise doubt from error
