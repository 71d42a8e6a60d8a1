"""The `tenant` blocks around the running code.

A context variable holds the open blocks, so they follow asyncio's tasks and `sync_to_async`. But a generator has no
context of its own. A block that it kept open at a `yield` would reach its consumer, and the generator could be resumed
inside any other block. Only a generator that runs in a `Scope` may therefore open one.
"""

from __future__ import annotations

import inspect
import sys
from contextlib import suppress
from contextvars import ContextVar
from traceback import walk_stack
from types import FrameType
from typing import Final

from raylite.integrations.django_tenants.visit import Visit

open_blocks: Final[ContextVar[tuple[Block, ...]]] = ContextVar("raylite.tenant", default=())
"""The innermost block comes first. A task keeps the blocks in which it was created, even after they have ended."""

_scoped_generator: Final[ContextVar[FrameType | None]] = ContextVar("raylite.generator", default=None)
_FIXTURE_RUNNERS: Final = ("_pytest.fixtures", "pytest_asyncio.plugin")


class Block:
    """Makes a visit the current one, for a single `with` statement.

    Attributes:
        imports: The number of imports that were running when the block was created.
    """

    def __init__(self, visit: Visit, *, ends_visit: bool = False) -> None:
        self.visit = visit
        self.imports = count_running_imports()
        self._ends_visit = ends_visit
        self._has_ended = False

    def __enter__(self) -> Visit:
        outer = open_blocks.get()
        ended = [one for one in outer if one._has_ended]  # a task needs only the first
        open_blocks.set((self, *(one for one in outer if one not in ended[1:])))
        return self.visit

    def __exit__(self, *_: object) -> None:
        self._has_ended = True
        self.visit.has_ended |= self._ends_visit
        if self in (blocks := open_blocks.get()):
            open_blocks.set(tuple(one for one in blocks if one is not self))


class Scope:
    """Keeps a generator's blocks out of its consumer's context. Enter it for each step of the generator.

    The consumer's blocks stay around the generator's, so that a query notices their transactions.
    """

    def __init__(self, generator: FrameType | None) -> None:
        self._generator = generator
        self._own: tuple[Block, ...] = ()

    def __enter__(self) -> None:
        self._outer = open_blocks.get()
        self._tokens = open_blocks.set((*self._own, *self._outer)), _scoped_generator.set(self._generator)

    def __exit__(self, *_: object) -> None:
        blocks = open_blocks.get()
        with suppress(ValueError):  # the collector has closed an abandoned step in another context
            open_blocks.reset(self._tokens[0])
            _scoped_generator.reset(self._tokens[1])
            self._own = tuple(one for one in blocks if one in self._own or one not in self._outer)


def leaking_generator() -> str | None:
    """Return the name of a generator that could yield inside the block that the calling `__enter__` opens."""
    outlasts_caller = False
    for frame, _ in walk_stack(sys._getframe(1)):
        code = frame.f_code
        if code.co_name in ("__enter__", "__aenter__"):
            outlasts_caller = False  # a context manager closes what it has opened
        elif code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR):
            if frame is _scoped_generator.get():
                return None
            consumer = frame.f_back or frame
            if consumer.f_globals.get("__name__") in _FIXTURE_RUNNERS:
                return None
            if consumer.f_code.co_name not in ("__enter__", "__aenter__", "__exit__", "__aexit__"):
                return code.co_qualname
        elif (
            outlasts_caller or "__enter__" in code.co_names
        ):  # as in `ExitStack`, but not in a `with` statement
            outlasts_caller = True
        else:
            return None
    return None


def count_running_imports() -> int:
    """Return how many imports the caller is inside."""
    count = 0
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        count += frame.f_code.co_name == "_find_and_load"
        frame = frame.f_back
    return count
