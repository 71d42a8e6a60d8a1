"""An event loop whose time jumps to whatever comes next, and the processes and threads that take turns on it.

The services run on it unchanged. A thread is a greenlet: it runs until it blocks, so nothing else happens meanwhile,
and what it does takes the time that it waits. So is each process's own event loop: while its disk is busy with what it
was told there, nothing else of the process runs but its threads. Everything is one operating system thread, and all
chance comes from the seed: the same seed does the same.
"""

from __future__ import annotations

import asyncio
import contextvars
import heapq
import queue
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Executor
from contextlib import contextmanager, nullcontext
from itertools import count
from random import Random
from typing import Any, TypeVar, TypeVarTuple

from greenlet import getcurrent, greenlet

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

SWITCH_SECONDS = (0.000005, 0.00005)
"""How long a thread takes to go on once somebody wakes it."""
JOB_SECONDS = (0.00002, 0.0004)
"""How long a thread is busy with a job that it was handed."""
BRIEF_SECONDS = 0.01
"""The longest wait for a thread that an event loop may make."""
MAX_EVENTS_AT_ONCE = 200_000
"""More events at one instant are a busy loop, in which simulated time would never pass."""

running: contextvars.ContextVar[Process | None] = contextvars.ContextVar("process", default=None)
"""Whose code runs: callbacks and threads belong to the process that made them."""


class Deadlock(Exception):
    """Everybody waits, and nothing will ever happen."""


class Livelock(Exception):
    """There is no end to what happens."""


class GoOn:
    """Lets a thread go on, or an event loop that was blocked; once."""

    def __init__(self, thread: greenlet) -> None:
        self._thread, self._done = thread, False

    def __call__(self, woken: bool) -> None:
        if not self._done:
            self._done = True
            self._thread.switch(woken)


class Process:
    """An operating system's process on a node. Nothing of it runs while it is paused, or ever again once it is dead.

    at_death: frees what the operating system frees when a process ends.
    """

    def __init__(self, loop: Loop, name: str, node: str) -> None:
        self.name, self.node = name, node
        self.alive, self._paused, self._starved = True, False, False
        self.pid = len(loop.processes) + 1
        loop.processes[self.pid] = self
        self.at_death: list[Callable[[], None]] = []
        self.died: asyncio.Future[None] = contextvars.Context().run(loop.create_future)
        self._loop = loop
        self._kept: list[asyncio.Handle] = []
        self._turns = greenlet(self._run_all, loop.hub)
        self._blocked, self._blocked_at = False, 0.0
        loop.keep(self._turns)

    def __repr__(self) -> str:
        return self.name

    @property
    def is_on_loop(self) -> bool:
        """Whether the calling code runs on this process's event loop, rather than on one of its threads."""
        return getcurrent() is self._turns

    def run(self, handle: asyncio.Handle) -> None:
        """Runs this callback, or keeps it for later. A dead process's stay: no `finally` of it may run either."""
        of_thread = type(handle._callback) is GoOn
        if not self.alive or self._paused or (self._blocked and not of_thread):
            self._kept.append(handle)
            return
        self._loop.note(self, handle)
        if of_thread:
            handle._run()
        else:
            self._turns.switch(handle)

    def _run_all(self, handle: asyncio.Handle) -> None:
        while True:
            handle._run()
            handle = self._loop.hub.switch()

    @contextmanager
    def blocked(self, *, by_thread: bool) -> Generator[None]:
        """While its event loop waits, if that is who runs."""
        if not self.is_on_loop:
            yield
            return
        assert not by_thread, "an event loop must not wait for a thread"
        task = asyncio.current_task(self._loop)
        self._blocked, self._blocked_at = True, self._loop.now
        if task:
            asyncio.tasks._leave_task(self._loop, task)
        yield
        if task:
            asyncio.tasks._enter_task(self._loop, task)
        self._blocked = False
        self._release()

    @property
    def paused(self) -> bool:
        return self._paused

    def pause(self) -> None:
        """As SIGSTOP: connections stay open, and nobody is there."""
        self._paused, self._starved = True, False

    def starve(self) -> None:
        """As `pause`, but the kernel shows that the process waits for a CPU."""
        self._paused = self._starved = True

    @property
    def cpu_seconds(self) -> float:
        """Only a callback that blocks the event loop takes time."""
        return self._loop.now - self._blocked_at if self._blocked else 0.0

    @property
    def is_stopped(self) -> bool:
        return self.alive and self._paused and not self._starved

    def resume(self) -> None:
        """As SIGCONT."""
        self._paused = False
        self._release()

    def _release(self) -> None:
        kept, self._kept = self._kept, []
        self._loop.ready.extend(kept)

    def kill(self) -> None:
        """As SIGKILL."""
        self.alive = False
        for free in reversed(self.at_death):
            free()
        self._loop.call_soon(self.died.set_result, None, context=contextvars.Context())


class Task(asyncio.Task[Any]):
    """Its place in a set does not depend on where it lies in memory."""

    def __init__(self, *args: Any, loop: Loop, **kwargs: Any) -> None:
        self.number = next(loop.numbers)
        super().__init__(*args, loop=loop, **kwargs)

    def __hash__(self) -> int:
        return self.number


class Future(asyncio.Future[Any]):
    """As `Task`."""

    def __init__(self, *, loop: Loop) -> None:
        self.number = next(loop.numbers)
        super().__init__(loop=loop)

    def __hash__(self) -> int:
        return self.number


class Loop(asyncio.BaseEventLoop):
    """now: seconds since some beginning; random: chance around the processes; trace: a number for all that happened."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.now = 1000.0
        self.random = Random(f"world {seed}")
        self.events, self.most_events = 0, 3_000_000
        self._events_before_now = 0
        self.trace = 0
        self.clock_rates: dict[str, float] = {}
        self._names: dict[str, int] = {}
        self.log: list[str] | None = None
        self.ready: deque[asyncio.Handle] = deque()
        self.hub = getcurrent()
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self.numbers = count()
        self.processes: dict[int, Process] = {}
        self._kept: list[object] = []
        self.set_task_factory(self._make_task)

    # The event loop

    get_debug = staticmethod(
        bool
    )  # every callback and future asks, and this returns False without a Python frame

    def time(self) -> float:
        return self.now

    def clock_rate(self) -> float:
        """Return how fast the monotonic clock of the running process's node goes."""
        process = running.get() if self.clock_rates else None
        return self.clock_rates.get(process.node, 1.0) if process else 1.0

    def create_future(self) -> asyncio.Future[Any]:
        return Future(loop=self)

    def _make_task(
        self,
        _: asyncio.AbstractEventLoop,
        work: Coroutine[Any, Any, Any] | Generator[Any, None, Any],
        **options: Any,
    ) -> Task:
        task = Task(work, loop=self, **options)
        self._kept.append(task)
        return task

    def call_soon(
        self,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: contextvars.Context | None = None,
    ) -> asyncio.Handle:
        handle = asyncio.Handle(
            callback, args, self, contextvars.copy_context() if context is None else context
        )
        self.ready.append(handle)
        return handle

    def call_soon_threadsafe(
        self,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: contextvars.Context | None = None,
    ) -> asyncio.Handle:
        return self.call_soon(callback, *args, context=context)

    def call_later(
        self,
        delay: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        when = self.now + (delay / self.clock_rate() if self.clock_rates else delay)
        return self.call_at(when, callback, *args, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(
            when, callback, args, self, contextvars.copy_context() if context is None else context
        )
        heapq.heappush(self._timers, (when, next(self.numbers), handle))
        return handle

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """It is left out when its time comes."""

    def _run_once(self) -> None:
        """One turn: all that is ready, or what comes next, at its time."""
        timers = self._timers
        while timers and timers[0][2]._cancelled:
            heapq.heappop(timers)
        if not self.ready:
            if not timers:
                raise Deadlock
            self.now, self._events_before_now = max(self.now, timers[0][0]), self.events
        elif self.events - self._events_before_now > MAX_EVENTS_AT_ONCE:
            handle = self.ready[0]
            raise Livelock(f"{handle._context.get(running)} loops without waiting, in {handle}")
        while timers and timers[0][0] <= self.now:
            self.ready.append(heapq.heappop(timers)[2])
        for _ in range(len(self.ready)):
            handle = self.ready.popleft()
            if handle._cancelled:
                continue
            if process := handle._context.get(running):
                process.run(handle)
            else:
                self.note(process, handle)
                handle._run()

    def note(self, process: Process | None, handle: asyncio.Handle) -> None:
        """Counts it, and makes it part of the trace."""
        self.events += 1
        if self.events > self.most_events:
            raise Livelock(f"{self.events} events")
        callback = handle._callback
        owner = getattr(callback, "__self__", None)
        named = owner.get_coro() if isinstance(owner, Task) else callback
        what = getattr(named, "__qualname__", "")
        self.trace = hash((self.trace, self.now, self._names.setdefault(what, len(self._names))))
        if self.log is not None:
            self.log.append(f"{self.now!r} {process} {what or type(named).__name__}\n")

    def run_in_executor(
        self, executor: Executor | None, func: Callable[[*Ts], T], *args: *Ts
    ) -> asyncio.Future[T]:
        future = self.create_future()

        def work() -> None:
            self.park(self.random.uniform(*JOB_SECONDS))
            try:
                self.call_soon(_settle, future, func(*args), None)
            except Exception as error:  # noqa: BLE001 - whoever waits for the thread gets it
                self.call_soon(_settle, future, None, error)

        Thread(self, work, "executor").start()
        return future

    async def shutdown_default_executor(self, *_: Any, **__: Any) -> None:
        """There is none."""

    # Threads

    def keep(self, thread: object) -> None:
        """Nothing of it may be collected, for what it would do then."""
        self._kept.append(thread)

    def park(self, seconds: float | None, waiting: deque[Callable[[], object]] | None = None) -> bool:
        """Blocks this thread for so long, or until somebody calls what `waiting` got; whether somebody did.

        An event loop may be blocked for some time, but only briefly by another thread.
        """
        me, process = getcurrent(), running.get()
        assert me is not self.hub, "what belongs to no process must not block"
        go_on = GoOn(me)
        if waiting is not None:
            context = contextvars.copy_context()
            waiting.append(
                lambda: self.call_later(self.random.uniform(*SWITCH_SECONDS), go_on, True, context=context)
            )
        if seconds is not None:
            self.call_later(max(0.0, seconds), go_on, False)
        is_brief = seconds is not None and seconds <= BRIEF_SECONDS
        with process.blocked(by_thread=waiting is not None and not is_brief) if process else nullcontext():
            return bool(self.hub.switch())


class Device:
    """Something that does one piece of work at a time, in order of arrival, such as a disk or a network link."""

    def __init__(self, loop: Loop) -> None:
        self._loop, self._free_at = loop, 0.0

    def occupy(self, seconds: float) -> None:
        """Block until the earlier work and this piece are done. Code outside any process takes no time."""
        if seconds and getcurrent() is not self._loop.hub:
            self._free_at = max(self._free_at, self._loop.now) + seconds
            self._loop.park(self._free_at - self._loop.now)


def _settle(future: asyncio.Future[Any], found: object, error: Exception | None) -> None:
    if future.done():
        return
    if error is not None:
        future.set_exception(error)
    else:
        future.set_result(found)


class Thread(threading.Thread):
    """A greenlet that belongs to the process that starts it."""

    def __init__(self, loop: Loop, work: Callable[[], object], name: str) -> None:
        super().__init__(name=name)
        self._loop, self._work, self._over = loop, work, False
        self._joining: deque[Callable[[], object]] = deque()

    def start(self) -> None:
        thread = greenlet(self._main, self._loop.hub)
        thread.gr_context = contextvars.copy_context()
        self._loop.keep(thread)
        self._loop.call_later(self._loop.random.uniform(*SWITCH_SECONDS), GoOn(thread), True)

    def is_alive(self) -> bool:
        return not self._over

    def join(self, timeout: float | None = None) -> None:
        while not self._over and self._loop.park(timeout, self._joining):
            pass

    def _main(self, _: bool) -> None:
        self._work()
        self._over = True
        for wake in self._joining:
            wake()


class Condition(threading.Condition):
    """Nothing else runs while a thread holds it, so there is nothing to lock."""

    def __init__(self, loop: Loop) -> None:
        super().__init__()
        self._loop = loop
        self._parked: deque[Callable[[], object]] = deque()

    def __enter__(self) -> bool:
        return True

    def __exit__(self, *_: object) -> None:
        return None

    def wait_for(self, predicate: Callable[[], Any], timeout: float | None = None) -> Any:
        end = None if timeout is None else self._loop.now + timeout
        while not (found := predicate()):
            left = None if end is None else end - self._loop.now
            if left is not None and left <= 0:
                break
            self._loop.park(left, self._parked)
        return found

    def notify(self, n: int = 1) -> None:
        while self._parked:
            self._parked.popleft()()


class Event(threading.Event):
    """A flag over such a condition."""

    def __init__(self, loop: Loop) -> None:
        super().__init__()
        self._changed, self._is_set = Condition(loop), False

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        self._changed.notify()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout: float | None = None) -> bool:
        return self._is_set or bool(self._changed.wait_for(self.is_set, timeout))


class Signal(Event):
    """A held lock that is released once."""

    release = Event.set

    def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        return self.wait(timeout) if blocking else self.is_set()


class Queue(queue.SimpleQueue[Any]):
    """Each thing that is taken costs the taker the time of a job; now and then `slow` seconds."""

    def __init__(self, loop: Loop, slow: Callable[[], float]) -> None:
        self._loop, self._slow = loop, slow
        self._items: deque[Any] = deque()
        self._changed = Condition(loop)

    def put(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        self._items.append(item)
        self._changed.notify()

    def empty(self) -> bool:
        return not self._items

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        self._changed.wait_for(lambda: self._items)
        self._loop.park(self._loop.random.uniform(*JOB_SECONDS) + self._slow())
        return self._items.popleft()
