"""Takes each operation to its one handler, which is a method of the part of the registry that owns the subject."""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, NamedTuple, TypeVar, cast

from raylite.protocol.operations import Operation

ResultT = TypeVar("ResultT")
PartT = TypeVar("PartT")
OperationT = TypeVar("OperationT")

_Method = Callable[[PartT, OperationT], Coroutine[Any, Any, ResultT]]
_DECLARATION: Final = "_handles"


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

    def register(self, part: object) -> None:
        """Add the handlers that a part's class declares."""
        for name, method in vars(type(part)).items():
            if declaration := getattr(method, _DECLARATION, None):
                kind, needs = declaration
                if kind in self.handlers:
                    raise TypeError(f"{kind.__name__} has two handlers")
                self.handlers[kind] = Handler(getattr(part, name), needs)

    async def perform(self, operation: Operation[ResultT], /) -> ResultT:
        handler = self.handlers.get(type(operation))
        if handler is None:
            raise TypeError(f"the registry has no handler for {type(operation).__name__}")
        await self._ensure(handler.needs)
        return cast("ResultT", await handler.method(operation))
