"""Runs the reads of a primary or replica on read-only connections (docs/internals/architecture.md)."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
from collections.abc import Callable
from functools import partial
from typing import Protocol

from raylite.actors.platform.machine import boottime
from raylite.actors.scheduler.cursors import Cursor
from raylite.actors.scheduler.isolated import IsolatedReader
from raylite.actors.scheduler.isolated_protocol import DatabaseFile, extension_names
from raylite.actors.scheduler.job import Job, wait_until
from raylite.actors.scheduler.memory import MemoryBudget
from raylite.actors.scheduler.request import SEE_QUERIES_ADVICE, Request, RequestQueue, Transition
from raylite.actors.scheduler.watchdog import check_overrun
from raylite.actors.scheduler.workers import DatabaseWorkers
from raylite.actors.sqlite.batching import BatchSink
from raylite.actors.sqlite.engine import Engine, ExtensionFactories
from raylite.actors.sqlite.execution import Execution
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.config import Config
from raylite.policies.errors import Corrupt, Error, Overloaded, Unreachable
from raylite.policies.query import Query
from raylite.policies.sql.hints import SpeedHints

ReadResult = tuple[Execution, Bookmark]
"""The result of a read, and a log position at or after the newest commit that the read saw."""
WriterCounters = tuple[int, int, int]


class ReadSource(Protocol):
    """The state of a primary's or replica's database file that a `ReadPool` needs to run reads on it."""

    def position(self, deadline: float) -> Bookmark:
        """Return a log position at or after the newest commit that any finished read saw.

        A worker thread may block here.
        """
        ...

    def counters(self) -> WriterCounters:
        """Return the values of `last_insert_rowid()`, `changes()` and `total_changes()`."""
        ...

    def is_committing(self) -> bool:
        """Return whether a commit is in progress, in which case `position` may block."""
        ...

    def needs_wal_restart(self) -> bool:
        """Return whether slow reads should pause. SQLite restarts a WAL only while no read is running."""
        ...


class ReadOutcomeHandler(Protocol):
    """Receives the result or error of each read that a `ReadPool` runs."""

    def on_read_finished(self, request: Request, execution: Execution, position: Bookmark) -> None:
        """Send the result of a finished read to its client."""

    def fail(self, request: Request, error: Error) -> None:
        """Respond to the request with an error."""

    def stuck(self, error: Error) -> None:
        """Crash the primary or replica, because a statement cannot be interrupted."""


class _Connection:
    """A read-only connection in this process. A worker thread opens it for its first read."""

    def __init__(self, open_engine: Callable[[], Engine], memory: MemoryBudget) -> None:
        self._open_engine, self._memory = open_engine, memory
        self.engine: Engine | None = None

    def execute(
        self,
        query: Query,
        seconds: float,
        counters: WriterCounters,
        budget: float = math.inf,
        sink: BatchSink | None = None,
    ) -> Execution:
        if self.engine is None:
            try:
                self.engine = self._memory.open(self._open_engine)
            except Corrupt as error:
                return Execution([], False, error)
        self.engine.set_counters(counters)
        return self._memory.execute(self.engine, query, seconds, None, budget, sink)

    def interrupt(self) -> None:
        if self.engine is not None:
            self.engine.interrupt()

    def close(self) -> None:
        engine, self.engine = self.engine, None
        if engine is not None:
            engine.close()


_Reader = _Connection | IsolatedReader


class ReadPool:
    """Runs the reads of one database file on three kinds of connection. Call all methods on the event loop.

    - A long-read connection runs a read until its timeout.
    - The short-read connection takes new reads while the long-read connections are busy or paused, so slow reads cannot
      block fast ones. A read that exceeds `SLOW_SECONDS` there returns to a queue, and restarts once, on a long-read
      connection. So does a read that needs a cursor.
    - Isolated readers run the queries of read-only tokens in child processes, which can be killed.

    A long or isolated read also needs a slot of the process's `Resources`.

    Attributes:
        admission: The process's limit on queries in flight, which the caller applies.
    """

    def __init__(
        self,
        name: str,
        path: str,
        config: Config,
        workers: DatabaseWorkers,
        source: ReadSource,
        sink: ReadOutcomeHandler,
        *,
        on_primary: bool,
        extensions: ExtensionFactories,
    ) -> None:
        self._name, self._workers, self._source, self._outcome_handler = name, workers, source, sink
        open_engine = partial(
            Engine.primary_reader if on_primary else Engine.replica_reader, path, config, extensions
        )
        resources = self._resources = workers.resources
        self.admission, self._allows_inline = resources.admission, resources.allows_inline
        self._free_general_connections = [
            _Connection(open_engine, resources.memory) for _ in range(limits.READ_CONNECTIONS)
        ]
        self._free_express_connections = [_Connection(open_engine, resources.memory)]
        self._file, self._isolated_read_count = (
            DatabaseFile(os.fsencode(path), on_primary, extension_names(extensions)),
            0,
        )
        self._new_reads = RequestQueue[Request](self._on_queue_timeout)
        self._slow = RequestQueue[Request](self._on_queue_timeout)
        self._untrusted_reads = RequestQueue[Request](self._on_queue_timeout)
        self._running: dict[_Reader, Request] = {}
        self._speed_hints = SpeedHints(exclude_counts=True)
        self._pause: asyncio.TimerHandle | None = None
        self._is_scheduling = self._is_closed = False
        workers.add_idle_callback(self._close_connections)

    @property
    def name(self) -> str:
        """The database's name."""
        return self._name

    @property
    def pins_wal(self) -> bool:
        """Whether a read is running that may keep the WAL from restarting for a long time."""
        return len(self._free_general_connections) < limits.READ_CONNECTIONS or self._isolated_read_count > 0

    def read_inline(self, query: Query, seconds: float) -> ReadResult | None:
        """Run a read on the event loop if its SQL was fast before. Return None if the read needs `submit`."""
        if not self._allows_inline:
            return None
        if (
            query.only_reads
            or not self._free_general_connections
            or not self._speed_hints.is_fast(query.statements)
        ):
            return None
        engine, source = self._free_general_connections[-1].engine, self._source
        if engine is None or self._is_closed or not self._workers.may_block_loop or source.is_committing():
            return None
        began, engine.is_on_event_loop = boottime(), True
        try:
            engine.set_counters(source.counters())
            execution = engine.execute(query, seconds, None, limits.SLOW_SECONDS)
        finally:
            engine.is_on_event_loop = False
        took = boottime() - began
        self._workers.add_blocked_time(took)
        if execution.slow_sql or took > limits.SLOW_SECONDS:
            self._speed_hints.forget(query.statements)
        return None if execution.slow_sql else (execution, source.position(began + seconds))

    def submit(self, request: Request) -> None:
        """Queue a read. The `ReadOutcomeHandler` gets its result or error, possibly before this method returns."""
        # Read-only tokens have their own limit, so that they cannot fill the queue of other clients.
        is_untrusted = request.query.only_reads
        waiting = len(self._untrusted_reads) if is_untrusted else len(self._new_reads) + len(self._slow)
        limit = limits.WAITING_QUERIES // 2
        if self._is_closed:
            self._outcome_handler.fail(request, self._closed_error())
        elif waiting >= limit:
            what = f"the read queue of database {self._name!r} is full ({limit:,} reads)"
            self._outcome_handler.fail(request, Overloaded(what, limit, SEE_QUERIES_ADVICE))
        else:
            (self._untrusted_reads if is_untrusted else self._new_reads).push(request)
            self._schedule()

    def stop(self) -> None:
        """Reject queued and later reads, and interrupt running reads."""
        self._is_closed = True
        if self._pause is not None:
            self._pause.cancel()
        self._resources.long_read_slots.cancel_wait(self._schedule)
        self._resources.isolated_slots.cancel_wait(self._schedule)
        for request in (*self._new_reads.drain(), *self._slow.drain(), *self._untrusted_reads.drain()):
            self._outcome_handler.fail(request, self._closed_error())

    async def close(self) -> None:
        """Stop the pool, wait for the running reads and close the connections. Safe to repeat."""
        self.stop()
        await wait_until(lambda: not self._running)  # `_watch` interrupts them, or reports one as stuck
        self._close_connections()

    def _close_connections(self) -> None:
        for connection in (*self._free_general_connections, *self._free_express_connections):
            connection.close()
        for reader in self._resources.free_isolated_readers:
            reader.close_file(self._file)

    def _schedule(self) -> None:
        if self._is_scheduling:
            return
        self._is_scheduling = True
        try:
            while self._start_next():
                pass
        finally:
            self._is_scheduling = False

    def _start_next(self) -> bool:
        if (
            (request := self._slow.first())
            and self._free_general_connections
            and self._may_run_long(request)
            and self._resources.long_read_slots.take(self._schedule)
        ):
            self._slow.remove(request)
            self._start_in_general_lane(request)
        elif (
            (request := self._new_reads.first())
            and self._free_general_connections
            and not self._source.needs_wal_restart()
            and self._resources.long_read_slots.take(self._schedule)
        ):
            self._new_reads.remove(request)
            self._start_in_general_lane(request)
        elif request and self._free_express_connections:
            self._new_reads.remove(request)
            self._start_in_express_lane(request)
        elif (
            (request := self._untrusted_reads.first())
            and self._isolated_read_count < limits.ISOLATED_READERS
            and self._may_run_long(request)
            and self._resources.isolated_slots.take(self._schedule)
        ):
            self._untrusted_reads.remove(request)
            self._start_in_isolated_lane(request)
        else:
            return False
        return True

    def _may_run_long(self, request: Request) -> bool:
        """Return whether a slow read may start. It waits at most half of its timeout for the WAL to restart."""
        if not self._source.needs_wal_restart() or boottime() >= (request.arrived + request.deadline) / 2:
            return True
        if self._pause is None:
            self._pause = asyncio.get_running_loop().call_later(limits.SLOW_SECONDS, self._end_pause)
        return False

    def _end_pause(self) -> None:
        self._pause = None
        self._schedule()

    def _start_in_general_lane(self, request: Request) -> None:
        connection = self._free_general_connections.pop()
        execute = (
            connection.execute
            if request.cursor is None
            else self._make_cursor_executor(request, request.cursor, connection)
        )
        self._run(request, connection, execute, partial(self._release_general, connection))

    def _make_cursor_executor(
        self, request: Request, cursor: Cursor, connection: _Connection
    ) -> Callable[[Query, float, WriterCounters], Execution]:
        """Return a function that runs a read, and responds with its first batch while the rest goes to the cursor."""
        loop = asyncio.get_running_loop()

        def respond(first: Execution) -> None:
            position = self._source.position(request.deadline)
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(self._respond_early, request, first, position)

        def execute(query: Query, seconds: float, counters: WriterCounters) -> Execution:
            cursor.respond = respond
            try:
                return cursor.fill(partial(connection.execute, query, seconds, counters, math.inf))
            finally:
                cursor.respond = None

        return execute

    def _respond_early(self, request: Request, first: Execution, position: Bookmark) -> None:
        if self._is_closed:
            self._outcome_handler.fail(request, self._closed_error())
        elif not request.is_final:
            self._outcome_handler.on_read_finished(request, first, position)

    def _release_general(self, connection: _Connection) -> None:
        self._free_general_connections.append(connection)
        self._resources.long_read_slots.release(self._schedule)

    def _start_in_express_lane(self, request: Request) -> None:
        connection = self._free_express_connections.pop()
        execute = partial(connection.execute, budget=limits.SLOW_SECONDS)
        self._run(request, connection, execute, partial(self._free_express_connections.append, connection))

    def _start_in_isolated_lane(self, request: Request) -> None:
        free = self._resources.free_isolated_readers
        reader = free.pop()
        self._isolated_read_count += 1

        def release() -> None:
            free.append(reader)
            self._isolated_read_count -= 1
            self._resources.isolated_slots.release(self._schedule)

        self._run(request, reader, partial(reader.execute, file=self._file), release)

    def _run(
        self,
        request: Request,
        reader: _Reader,
        execute: Callable[[Query, float, WriterCounters], Execution],
        release: Callable[[], None],
    ) -> None:
        source = self._source

        def read() -> ReadResult:
            execution = execute(request.query, request.deadline - boottime(), source.counters())
            return execution, source.position(request.deadline)

        def done(job: Job[ReadResult]) -> None:
            del self._running[reader]
            release()
            if request.cursor is not None and request.cursor.has_responded:
                with contextlib.suppress(Error):  # the cursor reports the outcome, but a bug must surface
                    job.result()
            elif not request.is_final:
                self._finish(request, job)
            self._schedule()

        request.apply(Transition.START)
        self._running[reader] = request
        self._workers.start(
            read, done, partial(self._watch, reader, request), wait=not request.query.only_reads
        )

    def _finish(self, request: Request, job: Job[ReadResult]) -> None:
        try:
            execution, position = job.result()
        except Error as error:
            self._outcome_handler.fail(request, error)
            return
        except Exception:  # a bug ends only this primary or replica, so its caller still needs a response
            self._outcome_handler.fail(request, self._closed_error())
            raise
        if self._is_closed:
            self._outcome_handler.fail(request, self._closed_error())
        elif execution.slow_sql:
            request.apply(Transition.REQUEUE)
            self._slow.push(request)
        else:
            if (
                self._allows_inline
                and execution.error is None
                and not (execution.forward or request.query.only_reads)
            ):
                self._speed_hints.record(request.query.statements, execution.results)
            self._outcome_handler.on_read_finished(request, execution, position)

    def _watch(self, reader: _Reader, request: Request) -> None:
        if self._is_closed:
            reader.interrupt()
        if isinstance(reader, _Connection) and reader.engine and (error := check_overrun(reader.engine)):
            self._outcome_handler.fail(request, error)
            self._workers.mark_stuck()
            self._outcome_handler.stuck(error)

    def _on_queue_timeout(self, request: Request) -> None:
        what = f"the query timed out waiting for a read connection of database {self._name!r}"
        self._outcome_handler.fail(request, Overloaded(what, len(self._running), SEE_QUERIES_ADVICE))

    def _closed_error(self) -> Unreachable:
        return Unreachable(
            f"database {self._name!r}", "the read cannot run, because the database file is being closed"
        )
