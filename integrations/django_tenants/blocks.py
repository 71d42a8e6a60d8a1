"""Finds the `tenant` blocks around the running code.

A context variable holds the open blocks, so they follow asyncio's tasks and `sync_to_async`. But a generator has no
context of its own. A block that it keeps open at a `yield` stays in its consumer's context, and the generator can be
resumed or closed inside any other block. A block therefore remembers the frame that has its `with` statement.
"""

from __future__ import annotations

import asyncio
import ctypes
import inspect
import sys
import threading
import weakref
from collections.abc import Callable
from contextvars import ContextVar, Token
from types import AsyncGeneratorType, FrameType
from typing import Any, Final, NamedTuple

from raylite.integrations.django_tenants.visit import Visit

_blocks: Final[ContextVar[tuple[Block, ...]]] = ContextVar("raylite.tenant", default=())
"""The most recent block comes first. A task keeps the blocks in which it was created, even after they have ended."""

_generator_blocks: Final[dict[FrameType, list[Block]]] = {}
"""The open blocks of each generator, innermost first."""

_ENTERING: Final = frozenset(("__enter__", "__aenter__", "enter_context", "enter_async_context"))

_generator_of: Final[Callable[[FrameType], Any]] = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.py_object)(
    ("PyFrame_GetGenerator", ctypes.pythonapi)
)
"""`frame.f_generator`, which Python has only from 3.14 on."""


class Block:
    """Makes a visit the current one, for a single `with` statement.

    Attributes:
        enclosing: The blocks that were around the `with` statement when it began.
        is_dropped: Whether it has ended outside the context in which it began, which therefore still lists it.
        is_parked: Whether its `Scope` is between two steps. Only tasks that began inside the block see it then.
    """

    def __init__(self, visit: Visit, frame: FrameType | None = None) -> None:
        self.visit = visit
        self.frame = frame
        self.enclosing: list[Block] = []
        self.is_dropped = self.is_parked = False
        self._generator: weakref.ref[Any] | None = None
        self._is_async = False
        self._runner: object = None
        self._key = object()
        self._began_during: set[object] = set()
        self._children: list[Block] = []
        self._parent: Block | None = None
        self._token: Token[tuple[Block, ...]] | None = None

    def __enter__(self) -> Visit:
        self.frame = self.frame or _frame_of_with_statement()
        self.enclosing = _classify().running
        self._runner = _current_runner()
        # A generator that is running on another thread may be waiting for this code, as in `async_to_sync`.
        busy = [one for frame, blocks in _generator_blocks.copy().items() if frame.f_back for one in blocks]
        self._began_during = {one._key for one in (*self.enclosing, *busy)}  # keys keep no block alive
        if _is_generator(self.frame):
            generator = _generator_of(self.frame)
            self._generator = weakref.ref(generator)
            self._is_async = isinstance(generator, AsyncGeneratorType)
            _generator_blocks.setdefault(self.frame, []).insert(0, self)
            if self._is_async and self.enclosing:
                self._parent = self.enclosing[0]
                self._parent._children.append(self)
        inherited = _inherited()
        ended = [one for one in inherited if one.frame is None]  # a task needs only the first
        self._token = _blocks.set((self, *(one for one in inherited if one not in ended[1:])))
        return self.visit

    def __exit__(self, *_: object) -> None:
        assert self.frame is not None
        assert self._token is not None
        blocks = _blocks.get()
        self.is_dropped = not (self in blocks and _reset(self._token))
        if self in blocks:
            _blocks.set(tuple(one for one in blocks if one is not self))
        if self._generator is not None:
            _generator_blocks[self.frame].remove(self)
            if not _generator_blocks[self.frame]:
                del _generator_blocks[self.frame]
        if self._parent is not None:
            self._parent._children.remove(self)
        self.frame = self._generator = self._runner = self._parent = self._token = None
        self.enclosing = []

    def is_inside(self, other: Block) -> bool:
        """Return whether code inside another block can have begun this one, which may have ended since."""
        return other in self.enclosing or other._key in self._began_during

    @property
    def is_suspended(self) -> bool:
        """Whether its generator waits at a `yield`. An async generator that awaits is running."""
        if (reference := self._generator) is None or self.is_parked:
            return False
        if (generator := reference()) is None:
            # The collector closes a plain generator at once. It leaves an async one to a later task.
            return self._is_async
        return not (generator.ag_running if self._is_async else generator.gi_running)


class Scope:
    """Keeps a generator's blocks out of its consumer's context. Enter it for each step of the generator."""

    def __init__(self) -> None:
        self._own: tuple[Block, ...] = ()
        self._steps: list[tuple[tuple[Block, ...], Token[tuple[Block, ...]]]] = []

    def __enter__(self) -> None:
        outer = _blocks.get()
        own = [one for one in self._own if one not in outer]
        around = _classify().running
        self._steps.append((outer, _blocks.set((*own, *outer))))
        for block in own:
            block.is_parked = False
            if block.frame is not None:
                block.enclosing = [*(one for one in block.enclosing if one in own), *around]
                block._token = _blocks.set(_blocks.get())  # it now belongs to this step's context

    def __exit__(self, *_: object) -> None:
        outer, token = self._steps.pop()
        blocks = _blocks.get()
        if _reset(token):
            _blocks.set(tuple(one for one in blocks if one in outer))
            self._own = tuple(one for one in blocks if one not in outer and not one.is_dropped)
            for block in self._own:
                block.is_parked = True


class Surroundings(NamedTuple):
    """The blocks that the running code can be in.

    Attributes:
        blocks: The innermost comes first. Those of suspended generators come last, unless they apply.
        rival: A generator's block of another tenant, which the code could mean as well as the first block.
    """

    blocks: list[Block]
    rival: Block | None = None


def surroundings() -> Surroundings:
    """Return the blocks around the caller."""
    if not _generator_blocks:
        return Surroundings(_inherited())
    running, suspended, on_stack = _classify()
    if not running:  # a generator such as a pytest fixture chooses the tenant for its consumer
        return Surroundings(suspended)
    head = running[0]
    consumed = [one for one in suspended if head in one.enclosing]
    if head.visit.name is None:
        return Surroundings([*consumed, *running, *suspended])
    # The caller may be inside a generator that is not on its thread's stack: an async one, or one that closes the
    # operand of its `yield from`. Either the innermost block has resumed it, or it has moved to another task.
    resumed = [
        one
        for one in running[1:]
        if one._generator and one._runner is head._runner and one not in (*on_stack, *head.enclosing)
    ]
    moved = [
        one
        for one in [*head._children]
        if isinstance(task := one._runner, asyncio.Task) and task.done()
        if not (one.is_suspended or one.is_parked)
    ]
    rivals = [one for one in (*consumed, *resumed, *moved) if one.visit.name != head.visit.name]
    return Surroundings([*running, *suspended], rivals[0] if rivals else None)


class _Classified(NamedTuple):
    running: list[Block]
    suspended: list[Block]
    on_stack: list[Block]


def _classify() -> _Classified:
    """Sort the context's blocks, and add those of the generators on the stack, wherever they began."""
    inherited = _inherited()
    if not _generator_blocks:
        return _Classified(inherited, [], [])
    frames = _frames_above(sys._getframe())
    on_stack: list[Block] = []
    if not _generator_blocks.keys().isdisjoint(frames):
        for frame in frames:
            on_stack += _generator_blocks.get(frame) or [one for one in inherited if one.frame is frame]
    others = [one for one in inherited if one not in on_stack]
    suspended = [one for one in others if one.is_suspended]
    others = [one for one in others if one not in suspended]
    # Once the block around a generator has ended, such as a request's, later code here is not its consumer.
    suspended = [one for one in suspended if not one.enclosing or one.enclosing[0] in (*inherited, *on_stack)]
    inner = [one for one in others if on_stack and one.is_inside(on_stack[0])]
    return _Classified([*inner, *on_stack, *(one for one in others if one not in inner)], suspended, on_stack)


def _inherited() -> list[Block]:
    return [one for one in _blocks.get() if not one.is_dropped]


def _reset(token: Token[Any]) -> bool:
    """Reset the variable, and return whether the token is from the current context."""
    try:
        _blocks.reset(token)
    except ValueError:
        return False
    return True


def _frames_above(frame: FrameType) -> list[FrameType]:
    """The frame itself is left out. It holds the list, and that cycle would keep all the others' variables alive."""
    frames = []
    while (caller := frame.f_back) is not None:
        frames.append(frame := caller)
    return frames


def _is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR))


def _frame_of_with_statement() -> FrameType:
    """Skip the context managers that enter a block for their caller, including those made of a generator."""
    frame = sys._getframe(1)
    while (caller := frame.f_back) is not None and (
        frame.f_code.co_name in _ENTERING or (_is_generator(frame) and caller.f_code.co_name in _ENTERING)
    ):
        frame = caller
    return frame


def _current_runner() -> object:
    try:
        return asyncio.current_task() or threading.current_thread()
    except RuntimeError:
        return threading.current_thread()
