"""The asyncio API for functions that run next to the data."""

# ruff: noqa: ASYNC109 - the name that users know; `asyncio.timeout` outside would cancel, and so lose the outcome

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, TypeVar, overload

from raylite.router.execution.askers import Asker
from raylite.router.features.calls.request import FunctionCall

T = TypeVar("T")


class AsyncCalls:
    """The base class of the objects that run functions from asyncio code."""

    _asker: Asker

    @overload
    async def call(
        self, function: Callable[..., Coroutine[Any, Any, T]], /, *args: object, timeout: float | None = None
    ) -> T: ...
    @overload
    async def call(self, function: Callable[..., T], /, *args: object, timeout: float | None = None) -> T: ...
    async def call(self, function: Callable[..., Any], /, *args: object, timeout: float | None = None) -> Any:
        """Run a function in one transaction on the primary's node, and return its result. See `Database.call`.

        The function itself may be blocking or `async def`.
        """
        call = FunctionCall(function, args)
        return call.result(await call.send(self._asker, timeout))
