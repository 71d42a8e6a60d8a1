"""One OS thread for one database: jobs go in from an asyncio loop, results come back to it.

Jobs run one at a time in the order of `run`. The thread works off all that waits, then wakes the loop once for all
results: two threads that take turns job by job fight over the interpreter lock (measured, point reads of 32 callers:
70 microseconds each, with one wake-up 25). So that no quick result waits long for a slow job behind it, the loop
looks for results by itself too, every millisecond while jobs wait. A lone caller's round trip takes 30 microseconds.
"""

from __future__ import annotations

import asyncio
import math
import queue
import re
from collections import deque
from collections.abc import Callable
from typing import Final, Generic, Protocol, TypeVar

from raylite.actors import machine
from raylite.actors.machine import boottime
from raylite.actors.sqlite.authorizer import keeps_compiled
from raylite.actors.sqlite.engine import Execution
from raylite.policies import limits
from raylite.policies.errors import Error, LimitExceeded, Overloaded, Unreachable
from raylite.policies.query import Mode, Query, form

T = TypeVar("T")

_LOOK_SECONDS: Final = 0.002
_LONGEST_LOOK_SECONDS: Final = 0.008
_COUNTS: Final = re.compile(r"\bcount\s*\(", re.IGNORECASE)
_EMPTIES: Final = re.compile(r"\s*DELETE\b(?:(?!\bWHERE\b).)*", re.IGNORECASE | re.DOTALL)


class _Work(Protocol):
    def run(self) -> None: ...

    def refuse(self, name: str) -> None: ...

    def give_up(self, error: Error) -> None: ...

    def deliver(self) -> None: ...


class _Job(Generic[T]):
    """A job and what came of it; `run` and `refuse` belong to the thread, `deliver` to the loop."""

    __slots__ = ("_error", "_function", "_future", "_result")

    def __init__(self, function: Callable[[], T], future: asyncio.Future[T]) -> None:
        self._function, self._future = function, future
        self._result: list[T] = []
        self._error: BaseException | None = None

    def run(self) -> None:
        if self._future.cancelled():
            return
        try:
            self._result.append(self._function())
        except BaseException as error:  # noqa: BLE001 - the thread's outermost frame; the caller gets the error
            self._error = error

    def refuse(self, name: str) -> None:
        self._error = _stopping_error(name)

    def give_up(self, error: Error) -> None:
        """Tells who waits, though the thread has not ended it; from the loop."""
        if not self._future.done():
            self._future.set_exception(error)

    def deliver(self) -> None:
        if self._future.done():
            return
        if self._error is not None:
            self._future.set_exception(self._error)
        else:
            self._future.set_result(self._result[0])


class Bounded(Protocol):
    """What a thread's jobs run on, as the loop sees it. on_loop: whether the loop runs one itself."""

    on_loop: bool

    @property
    def ends_at(self) -> float:
        """When the statement under way must have ended, on the clock of `boottime`; infinite if there is none."""
        ...

    def expire(self) -> None:
        """Ends that statement, as far as SQLite can."""
        ...


class QuickTexts:
    """Which texts are known to run well and quickly by themselves: so they may run on the event loop, or with others.

    `_from`: the time from which one may, and with it all others of the same `form`.
    """

    def __init__(self) -> None:
        self._from: dict[str, float] = {}

    def has(self, query: Query, now: float) -> bool:
        """Whether the query has no other texts, and is no script."""
        if query.mode not in (Mode.RUN, Mode.BATCH):
            return False
        for one in query.statements:
            begins = self._from.get(one.sql)
            if query.only_reads and (begins is None or one.params):
                return False  # who may only read is a stranger: other values may be meant to take long
            if begins is None:
                begins = self._from.get(form(one.sql), math.inf)
            if begins > now:
                return False
        return True

    def learn(self, query: Query, execution: Execution) -> None:
        """It has run by itself, and this came of it."""
        if execution.error is not None or query.mode not in (Mode.RUN, Mode.BATCH):
            return
        for statement, result in zip(query.statements, execution.results, strict=False):
            sql, quick = statement.sql, result.meta.duration_ms < limits.QUICK_MS
            if sql in self._from or not quick or len(sql) > limits.REMEMBERED_TEXT_CHARACTERS:
                continue
            if _may_be_quick(sql):
                if len(self._from) >= limits.REMEMBERED_TEXTS:
                    self._from.clear()
                self._from[sql] = self._from.setdefault(form(sql), 0.0)

    def put_off(self, query: Query | None) -> None:
        """This one failed, or took long: the next that have its texts run by themselves, and not on the loop."""
        for statement in query.statements if query else ():
            for sql in {statement.sql, form(statement.sql)} & self._from.keys():  # others do so anyway
                self._from[sql] = boottime() + limits.APART_SECONDS


def _may_be_quick(sql: str) -> bool:
    """SQLite may count or empty a whole table in one step, in which nothing stops it: that is never for the loop."""
    return keeps_compiled(sql) and not (_COUNTS.search(sql) or _EMPTIES.fullmatch(sql))


class DatabaseThread:
    """A named thread and its bounded queue. All methods belong to the loop that is running when it is made.

    name: shown by debuggers and in errors; limit: jobs that may wait or run when one more client asks; first: called on
    the loop before results are delivered, for what else the jobs have made; held_up: called there now and then while a
    job has taken LONG_READ_SECONDS and others wait; waiting: jobs that were taken and not delivered; holder: whose
    jobs alone run until its `release`, None for anybody's. `_held`: those of others, in order, with the holders that
    they make.
    """

    def __init__(
        self,
        name: str,
        limit: int = limits.WAITING_QUERIES,
        first: Callable[[], None] = lambda: None,
    ) -> None:
        self._name, self._limit, self._first = name, limit, first
        self._loop = asyncio.get_running_loop()
        self._jobs: queue.SimpleQueue[_Work | None] = machine.here.queue()
        self._ended: deque[_Work] = deque()
        self._waking = self._looking = False
        self.waiting = 0
        self._running: _Work | None = None
        self.holder: object = None
        self._held_at = 0.0
        self._held: deque[tuple[object, _Work]] = deque()
        self._delivered, self._seen, self._seen_at = 0, -1, 0.0
        self.held_up: Callable[[], None] = lambda: None
        self._bounded: Bounded | None = None
        self._stuck: Callable[[Error], None] = _ignore
        self._stopping = False
        self._stopped = self._loop.create_future()
        self._thread = machine.here.thread(self._main, name)

    def is_held_up(self, seconds: float) -> bool:
        """Whether jobs wait, and none has ended for so long, or somebody has held the thread for that."""
        if self._held:
            return boottime() - self._held_at > seconds
        is_stuck = self._looking and self._delivered == self._seen
        return is_stuck and boottime() - self._seen_at > seconds

    def run(self, job: Callable[[], T], holder: object = None) -> asyncio.Future[T]:
        """The job's result or exception, once the thread has run it; raises `Unreachable` after `stop`.

        holder: from this job's turn until `release` only jobs with this one run, all others wait.

        This is for the actor's own work, which has bounds of its own and is never refused for clients that wait. A
        future that is cancelled before its job's turn keeps that from running; later it only drops the result.
        """
        if self._stopping:
            raise _stopping_error(self._name)
        future: asyncio.Future[T] = self._loop.create_future()
        self.waiting += 1
        self._put(holder, _Job(job, future))
        if not self._looking:
            self._looking, self._seen = True, -1
            self._loop.call_later(_LOOK_SECONDS, self._look, _LOOK_SECONDS)
        return future

    def release(self) -> None:
        """The holder's last job has ended: what waited for that goes on, up to the next holder's."""
        waiting, self._held, self.holder = self._held, deque(), None
        for holder, work in waiting:
            self._put(holder, work)

    def _put(self, holder: object, work: _Work) -> None:
        if self.holder is None or self.holder is holder:
            if self.holder is not holder:
                self.holder, self._held_at = holder, boottime()
            self._jobs.put(work)
        else:
            self._held.append((holder, work))

    def run_here(self, job: Callable[[], T]) -> T:
        """What the job comes to, run on the loop itself, which only a short one may; and only while nothing waits."""
        assert not self.waiting, "its thread may be using what the job does"
        assert self.holder is None, "what it has done may be taken back"
        if self._stopping:
            raise _stopping_error(self._name)
        if self._bounded is not None:
            self._bounded.on_loop = True
        try:
            return job()
        finally:
            if self._bounded is not None:
                self._bounded.on_loop = False
            self._first()

    def run_query(self, job: Callable[[], T]) -> asyncio.Future[T]:
        """As `run`, for a client: raises `Overloaded` when `limit` jobs wait or run already."""
        if self.waiting >= self._limit:
            raise Overloaded(
                f"the query queue of the SQLite thread {self._name!r} is full ({self._limit:,} queries)",
                self._limit,
            )
        return self.run(job)

    def watch(self, bounded: Bounded, stuck: Callable[[Error], None]) -> None:
        """From here on a statement that is over its time is ended. stuck: hears of one that cannot be, once."""
        self._bounded, self._stuck = bounded, stuck

    async def stop(self, seconds: float) -> None:
        """Lets the running job end, fails those that wait with `Unreachable`, and returns when the thread is gone.

        Raises `Unreachable` if the running job takes longer than `seconds`; interrupt it first if it may. Calling it
        again waits again.
        """
        if not self._stopping:
            self._stopping = True
            for _, work in self._held:
                self._jobs.put(work)
            self._jobs.put(None)
        try:
            await asyncio.wait_for(asyncio.shield(self._stopped), seconds)
        except TimeoutError:
            raise Unreachable(
                "cannot close the database",
                f"the SQLite thread {self._name!r} did not stop within {seconds:g} s",
            ) from None
        self._thread.join()

    def _main(self) -> None:
        while (job := self._jobs.get()) is not None:
            if self._stopping:
                job.refuse(self._name)
            else:
                self._running = job
                job.run()
                self._running = None
            self._ended.append(job)
            del job  # its result may be large, and the next job far off
            if self._jobs.empty() and not self._waking and not self._wake(self._deliver):
                return
        self._wake(self._finish)

    def _wake(self, callback: Callable[[], None]) -> bool:
        self._waking = True
        try:
            self._loop.call_soon_threadsafe(callback)
        except RuntimeError:  # the loop is closed: nobody waits any more
            return False
        return True

    def _look(self, seconds: float) -> None:
        """Delivers what has ended while more waits; less often while a job takes long."""
        seconds = _LOOK_SECONDS if self._ended else min(2 * seconds, _LONGEST_LOOK_SECONDS)
        self._deliver()
        self._looking = self.waiting > 0
        if self._looking:
            self._check_time()
            self._check_progress()
            self._loop.call_later(seconds, self._look, seconds)

    def _check_time(self) -> None:
        """One step of SQLite's machine may take hours, and nothing ends that but the end of its process."""
        late = boottime() - self._bounded.ends_at if self._bounded is not None else 0.0
        if late <= 0 or self._bounded is None:
            return
        self._bounded.expire()
        running = self._running
        if late > limits.STUCK_SECONDS and running is not None:
            error = LimitExceeded(
                "the time that a statement kept running after its timeout",
                round(late, 3),
                limits.STUCK_SECONDS,
                "seconds",
                "raylite restarts the actor that ran the statement. Simplify the statement before you run it again.",
            )
            running.give_up(error)
            stuck, self._stuck = self._stuck, _ignore
            stuck(error)

    def _check_progress(self) -> None:
        if self._held:
            self.held_up()
        elif self._delivered != self._seen:
            self._seen, self._seen_at = self._delivered, boottime()
        elif self.waiting > 1 and self.is_held_up(limits.LONG_READ_SECONDS):
            self.held_up()

    def _deliver(self) -> None:
        # First the flag: what ends from here on wakes the loop again, at worst for nothing.
        self._waking = False
        ended = len(self._ended)  # whatever ends from here on has made things that `_first` may not see
        self._first()
        self._delivered += ended
        for _ in range(ended):
            self.waiting -= 1
            self._ended.popleft().deliver()

    def _finish(self) -> None:
        self._deliver()
        if not self._stopped.done():
            self._stopped.set_result(None)


def _ignore(_: Error) -> None:
    """Nobody wants to hear of it, or somebody has."""


def _stopping_error(name: str) -> Unreachable:
    return Unreachable("the database is closing", f"the SQLite thread {name!r} is stopping")
