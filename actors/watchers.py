"""Serves the long polls of live queries and change feeds at a primary or replica (docs/internals/architecture.md).

A poll that waits holds no read connection and no admission slot. After a commit, each distinct query runs once, as an
ordinary read, for all polls that wait for it.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import msgspec
from msgspec.structs import replace

from raylite.actors import machine
from raylite.actors.core.history import History
from raylite.actors.machine import boottime
from raylite.actors.service import Service
from raylite.actors.stream.codec import from_failure, to_failure
from raylite.actors.stream.connection import Later
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Error, Invalid, NotAllowed, Overloaded, Unreachable
from raylite.policies.query import NEEDS_WRITER, Answer, Failure, Query, Watch
from raylite.policies.watch import digest_of

Progress = Callable[[], tuple[Bookmark, History]]
"""Returns a committed entry that every later read sees, and the log's history. Raises if the copy cannot serve."""

_RUN_OVERHEAD_SECONDS: Final = 0.0003
"""An estimate of the CPU time of one run outside SQLite."""
_ISOLATED_OVERHEAD_SECONDS: Final = 0.002
"""The same for a run in a child process, which may have to open the file."""
_RESPONSE_OVERHEAD_SECONDS: Final = 0.0001
"""An estimate of the CPU time of one response and of the poll that follows it."""
_NUMBER_BYTES: Final = 6


@dataclass(slots=True, eq=False)
class _Waiter:
    """One long poll. `after` advances while the result stays the same."""

    after: str
    bookmark: str
    digest: bytes
    response: Later[Answer | Failure]

    def is_due(self, position: str) -> bool:
        """Return whether a run that sees `position` can be news to the client, and cannot take it back in time."""
        return position > self.after and position >= self.bookmark


@dataclass(slots=True, eq=False)
class _Group:
    """The polls that wait for the same query, each with the timer that ends it."""

    query: Query
    waiters: dict[_Waiter, asyncio.TimerHandle] = field(default_factory=dict)
    woken: asyncio.Event = field(default_factory=asyncio.Event)


class Watchers:
    """The long polls at one primary or replica, which creates this object for its first poll."""

    def __init__(self, service: Service, progress: Progress, *, primary: bool) -> None:
        self._service, self._progress, self._is_primary = service, progress, primary
        self._budget, self._loop = service.watch_budget, asyncio.get_running_loop()
        self._groups: dict[bytes, _Group] = {}
        self._sleeping: dict[_Group, None] = {}
        self._count = 0
        # Each poll resets the idle timer, so polls must be shorter than the time after which the database hibernates.
        self._poll_seconds = min(
            limits.WATCH_POLL_SECONDS, service.settings.hibernate_seconds / 2 or math.inf
        )
        # Read-only tokens have their own lane, so that their slow queries cannot delay other clients.
        self._lanes = {False: asyncio.Semaphore(limits.WATCH_CONNECTIONS), True: asyncio.Semaphore(1)}

    def __len__(self) -> int:
        return self._count

    def submit(self, query: Query, watch: Watch) -> Awaitable[Answer | Failure]:
        """Start a poll and return its future response. Raises if the copy cannot serve it."""
        position, history = self._progress()
        for text in filter(None, (watch.after, query.bookmark)):
            history.check_database(bookmark := Bookmark.parse(text))
            if history.covers(bookmark):
                history.check(bookmark)
        if query.statements and not watch.after:
            return self._run_first(query, watch, str(position))
        waiter = _Waiter(watch.after, query.bookmark, watch.digest, Later(loop=self._loop))
        is_due = waiter.is_due(str(position))
        if (
            is_due and not query.statements
        ):  # the timer of a short wait could fire before the group's task runs
            waiter.response.give(self._no_rows(str(position), str(position)))
            return waiter.response
        self._check_room()
        shared = Query(
            query.database, query.mode, query.statements, "", watch.run_seconds, dialect=query.dialect,
            only_reads=query.only_reads, recalls=query.recalls,
        )  # fmt: skip
        key = msgspec.msgpack.encode(shared)  # Python's own comparison would confuse 1 and 1.0
        if (group := self._groups.get(key)) is None:
            group = self._groups[key] = _Group(shared)
            self._service.hold(self._serve(key, group))
        seconds = max(0.0, min(self._poll_seconds, watch.wait_seconds, query.seconds))
        group.waiters[waiter] = self._loop.call_later(seconds, self._expire, group, waiter)
        self._count += 1
        self._budget.waiters += 1
        if is_due:
            group.woken.set()
        return waiter.response

    def committed(self) -> None:
        """Note that readers see a new commit."""
        if self._sleeping:
            sleeping, self._sleeping = self._sleeping, {}
            for group in sleeping:
                group.woken.set()

    def stop(self) -> None:
        """Fail all polls, so that their clients move to another copy."""
        for group in self._groups.values():
            self._fail(group, Unreachable(self._service.name, "the actor has stopped"))

    def _check_room(self) -> None:
        for count, limit, where in (
            (self._count, limits.WATCHERS, self._service.name),
            (self._budget.waiters, limits.HOST_WATCHERS, f"the host of {self._service.name}"),
        ):
            if count >= limit:
                what = f"{where} has reached its limit of {limit:,} waiting live queries and change feeds"
                raise Overloaded(what, limit, "Close some of them, or spread them over more replicas.")

    async def _run_first(self, query: Query, watch: Watch, position: str) -> Answer | Failure:
        """Run a client's first poll at once and alone, so that its result is as fresh as any other read's."""
        answer = await self._read(replace(query, watch=None, seconds=min(query.seconds, watch.run_seconds)))
        if isinstance(answer, Failure):
            return answer
        is_known = bool(watch.digest) and digest_of(answer.results) == watch.digest
        return replace(answer, results=[] if is_known else answer.results, seen=max(position, query.bookmark))

    async def _serve(self, key: bytes, group: _Group) -> None:
        """Rerun a query after commits, for as long as a poll waits for it."""
        try:
            while group.waiters:
                try:
                    await self._step(group)
                except Error as error:
                    self._fail(group, error)
        finally:
            del self._groups[key]
            self._sleeping.pop(group, None)

    async def _step(self, group: _Group) -> None:
        position = str(self._progress()[0])
        due = [one for one in group.waiters if one.is_due(position)]
        if not due:
            self._sleeping[group] = None
            group.woken.clear()
            await group.woken.wait()
        elif not group.query.statements:
            for waiter in due:
                self._respond(group, waiter, self._no_rows(position, position))
        else:
            async with self._lanes[group.query.only_reads]:
                cost_seconds = await self._rerun(group) if group.waiters else 0.0
            # The group outlives its polls during the pause, so a client cannot avoid it by polling again.
            await self._budget.pause(cost_seconds)

    async def _rerun(self, group: _Group) -> float:
        """Run the query, respond to the polls whose result differs, and return the cost in seconds."""
        # A response's bookmark can be newer than what the read saw, so only the position before the read is certain.
        seen, began = str(self._progress()[0]), boottime()
        number = int.from_bytes(machine.here.token(_NUMBER_BYTES))
        answer = await self._read(replace(group.query, bookmark=seen, number=number))
        ended, digest = boottime(), None
        # The elapsed time would include waits for a quorum, so it counts only if the statement itself failed.
        cost_seconds = _ISOLATED_OVERHEAD_SECONDS if group.query.only_reads else _RUN_OVERHEAD_SECONDS
        if isinstance(answer, Answer):
            answer, digest = replace(answer, seen=seen), digest_of(answer.results)
            cost_seconds += sum(one.meta.duration_ms for one in answer.results) / 1000
        elif isinstance(from_failure(answer), Invalid):
            cost_seconds += ended - began
        for waiter in [one for one in group.waiters if one.is_due(seen)]:
            if waiter.digest == digest:
                waiter.after = seen
            else:
                self._respond(group, waiter, answer)
                cost_seconds += _RESPONSE_OVERHEAD_SECONDS
        return cost_seconds + boottime() - ended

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

    def _no_rows(self, bookmark: str, seen: str) -> Answer:
        service = self._service
        return Answer([], bookmark, service.name, service.region, self._is_primary, False, seen=seen)

    def _expire(self, group: _Group, waiter: _Waiter) -> None:
        """End a poll without results. A bookmark after `seen` tells the client that a run is still due."""
        try:
            self._respond(group, waiter, self._no_rows(str(self._progress()[0]), waiter.after))
        except Error as error:
            self._respond(group, waiter, to_failure(error))

    def _fail(self, group: _Group, error: Error) -> None:
        for waiter in [*group.waiters]:
            self._respond(group, waiter, to_failure(error))

    def _respond(self, group: _Group, waiter: _Waiter, answer: Answer | Failure) -> None:
        if (timer := group.waiters.pop(waiter, None)) is None:
            return
        timer.cancel()
        self._count -= 1
        self._budget.waiters -= 1
        if not group.waiters:
            group.woken.set()
        waiter.response.give(answer)
