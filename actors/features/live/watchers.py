"""Serves the long polls of live queries and change feeds at a primary or replica (docs/internals/architecture.md).

A poll that waits holds no read connection and no admission slot. After a commit, each distinct query runs once, as an
ordinary read, for all polls that wait for it. Slow queries have separate slots, so they cannot block fast ones.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import msgspec
from msgspec.structs import replace

from raylite.actors.core.history import LogHistory
from raylite.actors.features.live.budget import LiveQueryBudget
from raylite.actors.platform import machine
from raylite.actors.platform.cancellation import cancel
from raylite.actors.platform.machine import boottime
from raylite.actors.service.idle_timer import IdleTimer
from raylite.actors.service.service import Service
from raylite.actors.stream.connection import DeferredReply
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Error, Invalid, LimitExceeded, NotAllowed, Overloaded, Unreachable
from raylite.policies.features.watch import results_digest
from raylite.policies.query import (
    NEEDS_WRITER,
    Answer,
    Failure,
    Query,
    Statement,
    Watch,
    from_failure,
    to_failure,
)

Progress = Callable[[], tuple[Bookmark, LogHistory]]
"""A function that returns a committed log position which every later read sees, and the log's history.

It raises if the actor cannot serve reads.
"""

_RUN_OVERHEAD_SECONDS: Final = 0.0003
"""The estimated CPU time that one execution of a live query takes outside SQLite."""
_ISOLATED_OVERHEAD_SECONDS: Final = 0.002
"""The estimated CPU overhead of executing a live query in a child process, which may have to open the database."""
_RESPONSE_OVERHEAD_SECONDS: Final = 0.0001
"""The estimated CPU time of responding to one long poll and receiving the client's next poll."""
_QUERY_NUMBER_BYTES: Final = 6
LINGER_SECONDS: Final = 2.0
"""How long a live query is kept after its last long poll, in case a client polls again. Then it is cancelled."""
SLOW_RUN_SECONDS: Final = 1.0
"""Run time after which a live query counts as slow, and must free its slot among the fast queries."""


@dataclass(slots=True, eq=False)
class _LongPoll:
    """One long poll that waits for a live query's result to change.

    `after` is the latest log position at which the result is known to be unchanged.
    """

    after: str
    bookmark: str
    digest: bytes
    response: DeferredReply[Answer | Failure]

    def is_due(self, position: str) -> bool:
        """Return whether this poll needs the query's result at the log position `position`.

        It does if `position` is after that of its last result, and at or after the client's bookmark.
        """
        return position > self.after and position >= self.bookmark


@dataclass(slots=True, eq=False)
class _PollGroup:
    """The long polls that wait for the same live query. The group stays alive between two polls of a client.

    Attributes:
        waiters: The polls, each with the timer that ends it.
        linger: The timer that ends the group. It runs while there are no polls.
        due_at: When the query began to wait for a concurrency slot, or None if it is not waiting.
        is_slow: Whether the query's last execution took `SLOW_RUN_SECONDS` or longer.
    """

    key: bytes
    query: Query
    task: asyncio.Task[None] = field(init=False)
    waiters: dict[_LongPoll, asyncio.TimerHandle] = field(default_factory=dict)
    woken: asyncio.Event = field(default_factory=asyncio.Event)
    linger: asyncio.TimerHandle | None = None
    due_at: float | None = None
    is_slow: bool = False
    is_pausing: bool = False


@dataclass(slots=True)
class _LiveQueryRun:
    """One execution of a live query, whose result all waiting polls share.

    Attributes:
        seen: A committed log position that this execution certainly sees.
        answer: The result or failure, or None if the execution was cancelled and must be repeated.
    """

    seen: str
    answer: Answer | Failure | None = None
    seconds: float = 0.0


class _QueryLanes:
    """Two semaphores that limit how many fast and how many slow live queries run at once, to `width` each."""

    def __init__(self, width: int) -> None:
        self.fast, self.slow = asyncio.Semaphore(width), asyncio.Semaphore(width)


class LongPolls:
    """Serves the long polls of one primary or replica, which creates this object when the first poll arrives.

    Each group counts as work in `idleness`, so a database with a waiting client is neither hibernated nor evicted.
    """

    def __init__(
        self,
        service: Service,
        budget: LiveQueryBudget,
        progress: Progress,
        idleness: IdleTimer,
        *,
        primary: bool,
    ) -> None:
        self._service, self._get_commit_progress, self._is_primary = service, progress, primary
        self._budget, self._idle_timer, self._loop = budget, idleness, asyncio.get_running_loop()
        self._groups: dict[bytes, _PollGroup] = {}
        self._groups_awaiting_commit: dict[_PollGroup, None] = {}
        self._count = 0
        # Read-only tokens have their own slots, so that their queries cannot delay other clients.
        self._lanes = {False: _QueryLanes(limits.WATCH_CONNECTIONS), True: _QueryLanes(1)}

    def __len__(self) -> int:
        return self._count

    def submit(self, query: Query, watch: Watch) -> Awaitable[Answer | Failure]:
        """Start a poll and return its future response. Raises if the actor cannot serve it."""
        position, history = self._get_commit_progress()
        for encoded in filter(None, (watch.after, query.bookmark)):
            history.check_same_database(bookmark := Bookmark.parse(encoded))
            if history.covers(bookmark):
                history.check(bookmark)
        if query.statements and not watch.after:
            return self._run_first_poll(query, watch, str(position))
        waiter = _LongPoll(watch.after, query.bookmark, watch.digest, DeferredReply(loop=self._loop))
        is_due = waiter.is_due(str(position))
        if (
            is_due and not query.statements
        ):  # the timer of a short wait could fire before the group's task runs
            waiter.response.resolve(self._empty_answer(str(position), str(position)))
            return waiter.response
        self._check_limits()
        shared = Query(
            query.database, query.mode, query.statements, "", watch.run_seconds, dialect=query.dialect,
            only_reads=query.only_reads, recalls=query.recalls,
        )  # fmt: skip
        key = msgspec.msgpack.encode(shared)  # Python's own comparison would confuse 1 and 1.0
        if (group := self._groups.get(key)) is None:
            group = self._groups[key] = _PollGroup(key, shared)
            group.task = self._service.spawn(self._serve(group))
            self._idle_timer.add(1)
        if group.linger is not None:
            group.linger.cancel()
            group.linger = None
        seconds = max(0.0, min(limits.WATCH_POLL_SECONDS, watch.wait_seconds, query.seconds))
        group.waiters[waiter] = self._loop.call_later(seconds, self._expire, group, waiter)
        self._count += 1
        self._budget.waiters += 1
        if is_due or len(group.waiters) == 1:
            group.woken.set()
        return waiter.response

    def committed(self) -> None:
        """Wake the queries that wait for a commit, because readers now see a new one."""
        if self._groups_awaiting_commit:
            sleeping, self._groups_awaiting_commit = self._groups_awaiting_commit, {}
            for group in sleeping:
                group.woken.set()

    def stop(self) -> None:
        """Fail all polls, so that their clients move to another actor."""
        for group in [*self._groups.values()]:
            self._fail_group(group, Unreachable(self._service.name, "the actor has stopped"))
            self._remove_group(group)

    def _check_limits(self) -> None:
        for count, limit, where in (
            (self._count, limits.WATCHERS, self._service.name),
            (self._budget.waiters, limits.HOST_WATCHERS, f"the host of {self._service.name}"),
        ):
            if count >= limit:
                what = f"{where} has reached its limit of {limit:,} waiting live queries and change feeds"
                raise Overloaded(what, limit, "Close some of them, or spread them over more replicas.")

    async def _run_first_poll(self, query: Query, watch: Watch, position: str) -> Answer | Failure:
        """Run the query of a client's first poll immediately, without sharing the result with other polls.

        The result is then as fresh as that of any other read.
        """
        answer = await self._read(replace(query, watch=None, seconds=min(query.seconds, watch.run_seconds)))
        if isinstance(answer, Failure):
            return answer
        is_known = bool(watch.digest) and results_digest(answer.results) == watch.digest
        return replace(answer, results=[] if is_known else answer.results, seen=max(position, query.bookmark))

    async def _serve(self, group: _PollGroup) -> None:
        """Rerun a poll group's live query after each commit, until `_remove_group` cancels this task."""
        while True:
            await _wait_for_poll(group)
            try:
                await self._step(group)
            except Error as error:
                self._fail_group(group, error)

    async def _step(self, group: _PollGroup) -> None:
        position = str(self._get_commit_progress()[0])
        due = [one for one in group.waiters if one.is_due(position)]
        if not due:
            self._groups_awaiting_commit[group] = group.due_at = None
            group.woken.clear()
            await group.woken.wait()
        elif not group.query.statements:
            for waiter in due:
                self._respond(group, waiter, self._empty_answer(position, position))
        else:
            run = await self._rerun_query(group, position)
            await _wait_for_poll(group)  # the run may have ended between two polls
            group.is_pausing = True
            await self._budget.pause(self._deliver(group, run))
            group.is_pausing = False

    async def _rerun_query(self, group: _PollGroup, position: str) -> _LiveQueryRun:
        """Run a group's live query once a concurrency slot is free. Fail it if the wait exceeds its timeout."""
        lanes, seconds = self._lanes[group.query.only_reads], group.query.seconds
        due_at = group.due_at = group.due_at or boottime()
        waited = boottime() - due_at
        # A busy machine can make a fast query look slow, so it tries for a fast slot again at growing intervals.
        if group.is_slow and await _acquire_lane(
            lanes.slow, min(max(waited, SLOW_RUN_SECONDS), seconds - waited)
        ):
            run = await self._run_in_lane(group, lanes, lanes.slow)
        elif (left := due_at + seconds - boottime()) > 0 and await _acquire_lane(lanes.fast, left):
            run = await self._run_in_lane(group, lanes, lanes.fast)
        else:
            run, group.is_slow = (
                _LiveQueryRun(position, _lane_timeout_failure(boottime() - due_at, seconds)),
                False,
            )
        is_overloaded = isinstance(run.answer, Failure) and run.answer.error == Overloaded.__name__
        if is_overloaded and run.seconds >= seconds / 2:  # a timeout in the read queue, not a rejection
            run = _LiveQueryRun(run.seen, _lane_timeout_failure(boottime() - due_at, seconds))
        if run.answer is not None or not group.is_slow:
            group.due_at = None
        return run

    async def _run_in_lane(
        self, group: _PollGroup, lanes: _QueryLanes, lane: asyncio.Semaphore
    ) -> _LiveQueryRun:
        """Run a live query, and release the concurrency slot that the caller acquired.

        A query that turns out to be slow moves to a slot for slow queries, or is cancelled if none is free.
        """
        number = int.from_bytes(machine.here.token(_QUERY_NUMBER_BYTES))
        reading: asyncio.Task[None] | None = None
        try:
            if group.query.only_reads and lane is lanes.fast and lanes.slow.locked():
                # A cancellation kills the child process. The start of the next one must not make this run look slow.
                await self._read(replace(group.query, statements=(Statement("SELECT 1"),)))
            # A response's bookmark can be newer than what the read saw, so only the position before it is certain.
            run, began = _LiveQueryRun(str(self._get_commit_progress()[0])), boottime()

            async def read() -> None:
                run.answer = await self._read(replace(group.query, bookmark=run.seen, number=number))
                run.seconds = boottime() - began

            reading = self._service.spawn(read())
            await asyncio.wait([reading], timeout=SLOW_RUN_SECONDS)
            group.is_slow = not reading.done()
            if group.is_slow and lane is lanes.fast:
                if lanes.slow.locked():
                    return _LiveQueryRun(run.seen, None, boottime() - began)
                await lanes.slow.acquire()
                lane.release()
                lane = lanes.slow
            if not await _wait_for_run_while_needed(group, reading, run.seen):
                group.is_slow = False  # the statement may be fast in the newer state
                return _LiveQueryRun(run.seen)
            return run
        finally:
            lane.release()
            if reading is not None and not reading.done():
                cancel(number)

    def _deliver(self, group: _PollGroup, run: _LiveQueryRun) -> float:
        """Send a live query's new result to the polls that have a different one. Return the CPU cost in seconds."""
        answer, digest, began = run.answer, None, boottime()
        if answer is None:
            return run.seconds
        # The elapsed time would include waits for a quorum, so it counts only if the statement itself failed.
        cost_seconds = _ISOLATED_OVERHEAD_SECONDS if group.query.only_reads else _RUN_OVERHEAD_SECONDS
        if isinstance(answer, Answer):
            answer, digest = replace(answer, seen=run.seen), results_digest(answer.results)
            cost_seconds += sum(one.meta.duration_ms for one in answer.results) / 1000
        elif isinstance(from_failure(answer), Invalid):
            cost_seconds += run.seconds
        for waiter in [one for one in group.waiters if one.is_due(run.seen)]:
            if waiter.digest == digest:
                waiter.after = run.seen
            else:
                self._respond(group, waiter, answer)
                cost_seconds += _RESPONSE_OVERHEAD_SECONDS
        return cost_seconds + boottime() - began

    async def _read(self, query: Query) -> Answer | Failure:
        try:
            response = self._service.handle(None, replace(query, expect_read=True))
            answer = await response if isinstance(response, Awaitable) else response
        except Error as error:
            return to_failure(error)
        assert isinstance(answer, Answer | Failure), "a query is answered by nothing else"
        if answer == NEEDS_WRITER:
            return to_failure(NotAllowed("watching a statement that writes", "Watch a SELECT statement."))
        return answer

    def _empty_answer(self, bookmark: str, seen: str) -> Answer:
        service = self._service
        return Answer([], bookmark, service.name, service.region, self._is_primary, False, seen=seen)

    def _expire(self, group: _PollGroup, waiter: _LongPoll) -> None:
        """Respond without results to a poll that has timed out.

        If the response's bookmark is after its `seen`, the client knows that the query has yet to run again.
        """
        try:
            self._respond(
                group, waiter, self._empty_answer(str(self._get_commit_progress()[0]), waiter.after)
            )
        except Error as error:
            self._respond(group, waiter, to_failure(error))

    def _fail_group(self, group: _PollGroup, error: Error) -> None:
        for waiter in [*group.waiters]:
            self._respond(group, waiter, to_failure(error))

    def _respond(self, group: _PollGroup, waiter: _LongPoll, answer: Answer | Failure) -> None:
        if (timer := group.waiters.pop(waiter, None)) is None:
            return
        timer.cancel()
        self._count -= 1
        self._budget.waiters -= 1
        if not group.waiters:
            self._start_linger_timer(group)
        waiter.response.resolve(answer)

    def _start_linger_timer(self, group: _PollGroup) -> None:
        group.linger = self._loop.call_later(LINGER_SECONDS, self._on_linger_timeout, group)

    def _on_linger_timeout(self, group: _PollGroup) -> None:
        if group.is_pausing:  # a client must not avoid the pause by polling later
            self._start_linger_timer(group)
        else:
            self._remove_group(group)

    def _remove_group(self, group: _PollGroup) -> None:
        """Remove a group that has no waiting polls, and cancel its live query if that is running."""
        if group.linger is not None:
            group.linger.cancel()
        group.task.cancel()
        del self._groups[group.key]
        self._groups_awaiting_commit.pop(group, None)
        self._idle_timer.add(-1)


async def _acquire_lane(lane: asyncio.Semaphore, seconds: float) -> bool:
    try:
        async with asyncio.timeout(seconds):
            return await lane.acquire()
    except TimeoutError:
        return False


async def _wait_for_poll(group: _PollGroup) -> None:
    while not group.waiters:
        group.woken.clear()
        await group.woken.wait()


async def _wait_for_run_while_needed(group: _PollGroup, reading: asyncio.Task[None], seen: str) -> bool:
    """Wait for a running live query to finish.

    Return False early if all remaining polls need a newer database state than the query sees.
    """
    misses = 0
    while not reading.done():
        misses = 0 if any(one.is_due(seen) for one in group.waiters) else misses + 1
        if misses > 1:  # one miss may be the gap between two polls
            return False
        await asyncio.wait([reading], timeout=LINGER_SECONDS)
    return True


def _lane_timeout_failure(waited: float, seconds: float) -> Failure:
    """Return the failure for a live query that timed out before it ran.

    It is not an `Overloaded`, because clients would retry that.
    """
    advice = "Other slow queries kept it from running. See `raylite queries`, or set a longer timeout."
    what = "the live query's wait for a read connection"
    return to_failure(LimitExceeded(what, round(waited, 3), round(seconds, 3), "seconds", advice))
