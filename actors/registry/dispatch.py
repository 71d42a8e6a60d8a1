"""Takes each operation to its one handler, which is a method of the part of the registry that owns the subject."""

from __future__ import annotations

import asyncio
import contextlib
import enum
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Generator
from typing import Any, Final, NamedTuple, TypeVar, cast

from raylite.protocol.errors import Unreachable
from raylite.protocol.operations import Operation
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.registry import WaitUntilReady
from raylite.runtime.ports.rpc import REGISTRY_MOVING_REASON

ResultT = TypeVar("ResultT")
PartT = TypeVar("PartT")
OperationT = TypeVar("OperationT")

_Method = Callable[[PartT, OperationT], Coroutine[Any, Any, ResultT]]
_DECLARATION: Final = "_handles"
_TRANSIT_SECONDS: Final = 1.0
"""Time in which a change arrives after the registry has responded to its client's `WaitUntilReady`."""


class Needs(enum.IntEnum):
    """What the dispatch ensures before it calls a handler. Each level includes those before it."""

    NOTHING = enum.auto()
    OPEN_CATALOGUE = enum.auto()
    """The awake databases are in memory. Reading them needs no quorum."""
    QUORUM = enum.auto()
    """The catalogue has a quorum, or the dispatch has waited a limited time for one."""
    CURRENT_SYSTEM = enum.auto()
    """No recovered system has replaced this one. A user's change would otherwise be lost."""


class Handler(NamedTuple):
    """A part's bound method, and what it needs."""

    method: Callable[[Any], Awaitable[Any]]
    needs: Needs


def handles(
    kind: type[Operation[ResultT]], needs: Needs
) -> Callable[[_Method[PartT, OperationT, ResultT]], _Method[PartT, OperationT, ResultT]]:
    """Declare a method as the handler of an operation. The type checker compares their result types."""

    def declare(method: _Method[PartT, OperationT, ResultT]) -> _Method[PartT, OperationT, ResultT]:
        setattr(method, _DECLARATION, (kind, needs))
        return method

    return declare


class Dispatcher:
    """The table of handlers. `ensure` returns when a handler's needs are met, or raises."""

    def __init__(self, ensure: Callable[[Needs], Awaitable[None]]) -> None:
        self._ensure = ensure
        self.handlers: dict[type[Operation[Any]], Handler] = {}
        self._running_changes = 0
        self._moves = 0

    @property
    def is_moving(self) -> bool:
        """Whether the registry is about to move, so that a running change must respond soon."""
        return self._moves > 0

    def register(self, part: object) -> None:
        """Add the handlers that a part's class declares."""
        for name, method in vars(type(part)).items():
            if inspect.isfunction(method) and (declaration := getattr(method, _DECLARATION, None)):
                kind, needs = declaration
                if kind in self.handlers:
                    raise TypeError(f"{kind.__name__} has two handlers")
                self.handlers[kind] = Handler(getattr(part, name), needs)

    @contextlib.contextmanager
    def refusing_changes(self) -> Generator[None]:
        """Have clients keep their changes for the next registry. They poll `WaitUntilReady` meanwhile."""
        self._moves += 1
        try:
            yield
        finally:
            self._moves -= 1

    async def wait_for_changes(self, seconds: float) -> bool:
        """Wait up to `seconds` until every user's change has its response. Return whether that is so.

        A change that is still on its way gets a refusal as its response, so the caller must be `refusing_changes`.
        """
        until = boottime() + seconds
        await asyncio.sleep(_TRANSIT_SECONDS)
        while self._running_changes and boottime() < until:  # noqa: ASYNC110 - a short, rare wait
            await asyncio.sleep(seconds / 100)
        return not self._running_changes

    async def perform(self, operation: Operation[ResultT], /) -> ResultT:
        handler = self.handlers.get(type(operation))
        if handler is None:
            raise TypeError(f"the registry has no handler for {type(operation).__name__}")
        is_change = handler.needs is Needs.CURRENT_SYSTEM
        if self.is_moving and (is_change or isinstance(operation, WaitUntilReady)):
            raise Unreachable("the registry", REGISTRY_MOVING_REASON)
        self._running_changes += is_change
        try:
            await self._ensure(handler.needs)
            return cast("ResultT", await handler.method(operation))
        finally:
            self._running_changes -= is_change
