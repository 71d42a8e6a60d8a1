"""The queue for the primary's only write connection (docs/internals/architecture.md).

The queue lives on the event loop, and a worker thread gets one job at a time. So a request that times out is removed
by the loop before any thread has seen it, and certainly never runs.
"""

from __future__ import annotations

import asyncio
import enum
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice, takewhile
from typing import Any, Final, Protocol, TypeVar

from raylite.actors.features.calls.group import CallGroup
from raylite.actors.features.calls.run import CallSite
from raylite.actors.platform.machine import boottime
from raylite.actors.scheduler.job import Job, wait_until
from raylite.actors.scheduler.request import SEE_QUERIES, Request, RequestQueue, RequestState, Transition
from raylite.actors.scheduler.watchdog import check_overrun
from raylite.actors.scheduler.workers import Workers, resolve
from raylite.actors.sqlite.execution import Apart
from raylite.actors.writer.file import PrimaryFile, Ran
from raylite.actors.writer.handoff import HandOver
from raylite.actors.writer.jobs import Transaction, WriteRequest
from raylite.policies import limits
from raylite.policies.errors import Error, OutcomeUnknown, Overloaded, TransactionLost, Unreachable
from raylite.policies.query import Mode

T = TypeVar("T")


class WriterState(enum.IntEnum):
    """What the write connection is doing."""

    IDLE = enum.auto()
    EXECUTING = enum.auto()
    IN_TRANSACTION = enum.auto()
    """A transaction holds the connection and waits for its client."""
    CLOSED = enum.auto()


class WriterEvent(enum.IntEnum):
    """A job starts, ends, or ends and leaves a transaction open (HOLD); or the writer closes."""

    START = enum.auto()
    END = enum.auto()
    HOLD = enum.auto()
    CLOSE = enum.auto()


WRITER_TRANSITIONS: Final = {
    (WriterState.IDLE, WriterEvent.START): WriterState.EXECUTING,
    (WriterState.IN_TRANSACTION, WriterEvent.START): WriterState.EXECUTING,
    (WriterState.EXECUTING, WriterEvent.END): WriterState.IDLE,
    (WriterState.EXECUTING, WriterEvent.HOLD): WriterState.IN_TRANSACTION,
    (WriterState.CLOSED, WriterEvent.END): WriterState.CLOSED,
    (WriterState.CLOSED, WriterEvent.HOLD): WriterState.CLOSED,
    **{(state, WriterEvent.CLOSE): WriterState.CLOSED for state in WriterState},
}


class Owner(Protocol):
    """What the writer needs from the rest of the primary."""

    def write_finished(self, request: WriteRequest, ran: Ran) -> None:
        """Respond to a request that has run, once its log entry has a quorum."""

    def fail(self, request: Request, error: Error) -> None:
        """Respond with an error."""

    def awaits_quorum(self) -> bool:
        """Return whether log entries are waiting for a quorum."""
        ...

    def refusal(self) -> Error | None:
        """Return the error that a write gets now, for example because the followers' disks are full."""

    def wal_refusal(self) -> Error | None:
        """Return why writes must wait for a checkpoint, if they must."""

    def damaged(self, error: Exception) -> None:
        """End the primary, because the file no longer matches the log."""

    def stuck(self, error: Error) -> None:
        """End the primary, because a statement cannot be stopped."""

    def crash(self, error: BaseException) -> None:
        """End the primary because of a bug. In a host, this and `damaged` return after `Writer.stop` has run."""


class Writer:
    """Runs one job at a time on the write connection. All methods belong to the event loop.

    The next job is, in this order: a request that overtakes an open transaction, which is the transaction's own query
    or a check of an idempotency key; the rollback of an abandoned transaction; maintenance; the head of the queue.
    A call at the head steps aside until a process is ready for its function, so that other writes do not wait for that.

    Attributes:
        holder: The transaction that is open on the connection.
        is_lost: Whether SQLite committed something that did not become a log entry.
    """

    def __init__(
        self,
        name: str,
        file: PrimaryFile,
        workers: Workers,
        hand_over: HandOver,
        owner: Owner,
        site: CallSite,
    ) -> None:
        self._name, self._file, self._workers, self._owner = name, file, workers, owner
        self._hand_over, self._site, self._transaction_seconds = (
            hand_over,
            site,
            site.config.transaction_seconds,
        )
        self._loop = asyncio.get_running_loop()
        self.state = WriterState.IDLE
        self.holder: Transaction | None = None
        self.is_lost = False
        self._queue = RequestQueue[WriteRequest](self._expired)
        self._overtaking = RequestQueue[WriteRequest](self._expired)
        self._paused = RequestQueue[WriteRequest](self._expired_in_pause)
        self._without_process = RequestQueue[WriteRequest](self._expired_without_process)
        self._calls: CallGroup | None = None
        self._maintenance: deque[tuple[Callable[[], Any], asyncio.Future[Any]]] = deque()
        self._running: Sequence[WriteRequest] | None = None
        self._gathering: asyncio.TimerHandle | None = None
        self._is_scheduling = False
        self._is_hosted = workers.shared is not None
        if workers.shared is not None:
            file.memory = workers.shared.memory
            workers.on_idle(self._release_memory)
            workers.note_activity()

    @property
    def is_executing(self) -> bool:
        """Whether a worker thread is using the connection."""
        return self._running is not None

    def submit(self, request: WriteRequest) -> None:
        """Queue a request. The owner gets its outcome, possibly before this method returns."""
        query, limit = request.query, limits.WAITING_QUERIES
        if self.state is WriterState.CLOSED:
            self._owner.fail(request, self._closed())
        elif query.mode is Mode.SETTLE or (self.holder is not None and request.transaction is self.holder):
            self._overtaking.push(request)
            self._schedule()
        elif (
            len(self._queue) + len(self._paused) + len(self._without_process) >= limit and not query.repeated
        ):
            # A retry is let in, because only the writer can tell its client what became of the write.
            what = f"the write queue of database {self._name!r} is full ({limit:,} writes)"
            self._owner.fail(request, Overloaded(what, limit, SEE_QUERIES))
        elif request.may_group:
            request.gather_until = boottime() + limits.GATHERING_SECONDS
            self._queue.push(request)
            if len(self._queue) == 1:  # requests that arrived together join the group first
                self.schedule_soon()
        else:
            self._queue.push(request)
            self._schedule()

    def withdraw(self, request: WriteRequest, error: Error) -> None:
        """Reject a request if it is still queued."""
        if self._queue.remove(request) or self._overtaking.remove(request) or self._paused.remove(request):
            self._owner.fail(request, error)
            self.schedule_soon()

    def maintain(self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Run the primary's own work on the connection, before queued requests. Such work is never refused for load."""
        future: asyncio.Future[T] = self._loop.create_future()
        if self.state is WriterState.CLOSED:
            future.set_exception(self._closed())
        else:
            self._maintenance.append((function, future))
            self._loop.call_soon(self._schedule)
        return future

    def abort(self, transaction: Transaction) -> None:
        """Stop the query of a transaction that has a `reason` to end. The writer then rolls the transaction back."""
        request = transaction.request
        self.withdraw(request, TransactionLost(self._name, transaction.reason))
        if request.state is RequestState.RUNNING and request.query.mode is not Mode.COMMIT:
            self._file.engine.interrupt()
        self._loop.call_soon(self._schedule)

    def resume(self) -> None:
        """Requeue the writes that waited for a checkpoint, ahead of newer requests."""
        for request in reversed(self._paused.drain()):
            self._queue.push(request, front=True)
        self.schedule_soon()

    def schedule_soon(self) -> None:
        """Look at the queue once the loop has handled its current events."""
        if self._queue:
            self._loop.call_soon(self._schedule)

    def stop(self) -> None:
        """Reject everything that is queued, and stop a running function. Any other job continues."""
        self._apply(WriterEvent.CLOSE)
        if self._gathering is not None:
            self._gathering.cancel()
        self._site.pool.withdraw(self._process_ready)
        for queue in (self._overtaking, self._paused, self._without_process, self._queue):
            for request in queue.drain():
                self._owner.fail(request, self._closed())
        if self._calls is not None:
            self._calls.interrupt()
        while self._maintenance:
            future = self._maintenance.popleft()[1]
            if not future.done():
                future.set_exception(self._closed())

    async def join(self) -> None:
        """Interrupt a running request and wait for the job to end. A stuck statement is reported to the owner."""

        def has_ended() -> bool:
            if self._running:  # maintenance is never interrupted
                self._file.engine.interrupt()
            return self._running is None

        await wait_until(has_ended)

    def _release_memory(self) -> None:
        if self.state is not WriterState.CLOSED:
            self._file.release_memory()

    # Choosing the next job

    def _schedule(self) -> None:
        if self._is_scheduling:
            return
        self._is_scheduling = True
        try:
            while self.state in (WriterState.IDLE, WriterState.IN_TRANSACTION) and self._start_next():
                pass
        except Exception as error:  # noqa: BLE001 - the loop would only log it, and requests would wait for ever
            self._owner.crash(error)
        finally:
            self._is_scheduling = False

    def _start_next(self) -> bool:
        if (request := self._overtaking.first()) is not None:
            self._overtaking.remove(request)
            self._start_alone(request, None)
        elif self.holder is not None:
            if not self.holder.reason:
                return False
            self._start((), self._file.engine.roll_back, self._rolled_back)
        elif self._maintenance:
            function, future = self._maintenance.popleft()
            if not future.cancelled():
                self._start((), function, partial(resolve, future))
        elif (request := self._queue.first()) is not None:
            return self._start_queued(request)
        else:
            return False
        return True

    def _start_queued(self, head: WriteRequest) -> bool:
        now, wal_refusal = boottime(), self._owner.wal_refusal()
        if now >= head.deadline:  # the queue's timer is late
            self._queue.remove(head)
            self._expired(head)
            return True
        if wal_refusal is not None and (head.transaction is not None or head.is_call):
            # A transaction cannot pause once it has begun.
            self._queue.remove(head)
            self._paused.push(head)
            return True
        group = [head]
        if head.may_group and wal_refusal is None and self._owner.refusal() is None:
            if now < head.gather_until and self._owner.awaits_quorum():
                if self._gathering is None:
                    self._gathering = self._loop.call_later(
                        head.gather_until - now, self._end_gathering, head
                    )
                return False
            candidates = [
                one for one in islice(self._queue, limits.GROUP_COMMIT_QUERIES) if one.is_call is head.is_call
            ]
            group = [*takewhile(lambda one: one.may_group and now < one.deadline, candidates)]
        if self._gathering is not None:
            self._gathering.cancel()
            self._gathering = None
        for request in group:
            self._queue.remove(request)
        if head.is_call:
            self._start_calls(group)
        elif len(group) == 1:
            self._start_alone(head, wal_refusal)
        else:
            run = partial(self._file.commit_group, [one.query for one in group], limits.SLOW_SECONDS)
            self._start(group, run, partial(self._group_ended, group))
        return True

    def _end_gathering(self, head: WriteRequest) -> None:
        self._gathering, head.gather_until = None, 0.0
        self._schedule()

    # Running a job

    def _start_alone(self, request: WriteRequest, wal_refusal: Error | None) -> None:
        file, query, deadline = self._file, request.query, request.deadline
        refusal = self._owner.refusal() or wal_refusal
        if (transaction := request.transaction) is not None:
            self.holder = transaction
            transaction.ends_at = min(transaction.ends_at, boottime() + self._transaction_seconds)
            deadline = min(deadline, transaction.ends_at)

        def run() -> Ran:
            if (
                transaction is not None and transaction.reason
            ):  # `abort` interrupted before the statement began
                return file.skip(TransactionLost(self._name, transaction.reason))
            if request.job is not None:
                return request.job(file, deadline - boottime(), refusal)
            if query.mode is Mode.SETTLE:
                return file.settle(query)
            ran = file.run(query, deadline - boottime(), refusal, request.cursor)
            if not (inline or self._is_hosted) and ran.execution.error is None:
                file.engine.learn_plan(query)
            return ran

        inline = self._is_short(request) and self._workers.may_block_loop and not self._hand_over.would_block
        self._start((request,), run, partial(self._request_ended, request, wal_refusal), inline=inline)

    def _start_calls(self, group: Sequence[WriteRequest]) -> None:
        process = self._site.pool.take(self._process_ready)
        if process is None:
            for request in group:
                self._without_process.push(request)
            return
        calls = self._calls = CallGroup(group, self._site, self._file, process, self._owner.refusal())
        self._start(group, calls.run, partial(self._calls_ended, calls))

    def _process_ready(self, error: Error | None) -> None:
        waiting = self._without_process.drain()
        if error is not None:
            for request in waiting:
                self._owner.fail(request, error)
            return
        for request in reversed(waiting):
            self._queue.push(request, front=True)
        self._schedule()

    def _is_short(self, request: WriteRequest) -> bool:
        """Return whether a request is certain to be short, so that it needs no thread."""
        if self._is_hosted:  # even a point statement can wait for the disk, and neighbours would wait with it
            return False
        query, transaction = request.query, request.transaction
        if transaction is None:
            return self._file.engine.is_point_query(query)
        if query.mode is Mode.COMMIT:
            return transaction.is_small
        is_point = self._file.engine.is_point_query(query)
        transaction.is_small = transaction.is_small and is_point and query.step < limits.GROUP_COMMIT_QUERIES
        return is_point

    def _start(
        self,
        requests: Sequence[WriteRequest],
        function: Callable[[], T],
        ended: Callable[[Job[T]], None],
        *,
        inline: bool = False,
    ) -> None:
        def done(job: Job[T]) -> None:
            self._running = None
            self._hand_over.take_over()  # new log entries reach the core before the responses that wait for them
            if not self._file.engine.is_open:
                self.holder = None
            self._apply(WriterEvent.END if self.holder is None else WriterEvent.HOLD)
            ended(job)
            self._schedule()

        self._apply(WriterEvent.START)
        self._running = requests
        for request in requests:
            request.apply(Transition.START)
        if inline:
            self._workers.run_inline(function, done)
        else:
            self._workers.start(function, done, self._watch, wait=True)

    def _request_ended(self, request: WriteRequest, wal_refusal: Error | None, job: Job[Ran]) -> None:
        try:
            ran = job.result()
        except Exception as error:  # noqa: BLE001 - `_raised` raises what is not a raylite error
            self._owner.fail(request, self._raised(error))
            return
        if wal_refusal is None or ran.execution.error is not wal_refusal:
            self._owner.write_finished(request, ran)
        elif self._requeue(request):
            self._paused.push(request)

    def _group_ended(self, group: Sequence[WriteRequest], job: Job[list[Ran]]) -> None:
        try:
            results = job.result()
        except Apart as apart:
            # The group was rolled back. The query that failed or was slow runs alone, and the others regroup around it.
            self._check_file(apart)
            for request in reversed(group):
                request.may_group = apart.query is not None and apart.query is not request.query
                if self._requeue(request):
                    request.gather_until = 0.0
                    self._queue.push(request, front=True)
        except Exception as error:  # noqa: BLE001 - as in `_request_ended`
            cause = self._raised(error)
            for request in group:
                self._owner.fail(request, OutcomeUnknown(self._name, cause.summary))
        else:
            for request, ran in zip(group, results, strict=True):
                self._owner.write_finished(request, ran)

    def _calls_ended(self, calls: CallGroup, job: Job[None]) -> None:
        self._calls = None
        self._site.pool.release(calls.process)
        try:
            job.result()
        except Exception as error:  # noqa: BLE001 - as in `_request_ended`
            cause = self._raised(error)
            for request in calls.requests:
                self._owner.fail(request, OutcomeUnknown(self._name, cause.summary))
            return
        for request, ran in calls.finished:
            self._owner.write_finished(request, ran)
        for request in calls.apart:
            request.may_group = False
        self._requeue_calls([one for one in reversed(calls.requests) if one.state is RequestState.RUNNING])

    def _requeue_calls(self, last_first: Sequence[WriteRequest]) -> None:
        for request in last_first:
            if self._requeue(request):
                request.gather_until = 0.0
                self._queue.push(request, front=True)

    def _requeue(self, request: WriteRequest) -> bool:
        if request.is_final:
            return False
        request.apply(Transition.REQUEUE)
        if self.state is WriterState.CLOSED:
            self._owner.fail(request, self._closed())
        return not request.is_final

    def _rolled_back(self, job: Job[None]) -> None:
        try:
            job.result()
        except Exception as error:  # noqa: BLE001 - the connection may still hold uncommitted changes
            self.is_lost = True
            self.stop()
            self._owner.damaged(error)

    def _raised(self, error: Exception) -> Error:
        self._check_file(error)
        if not isinstance(error, Error):
            raise error
        return error

    def _check_file(self, error: Exception) -> None:
        if self._file.lost_commit:
            self.is_lost = True
            self.stop()
            self._owner.damaged(error)

    def _watch(self) -> None:
        self._hand_over.take_over()  # a script or a large transaction produces log entries while it runs
        if self._calls is not None:
            self._requeue_calls(self._calls.give_back())
        error = check_overrun(self._file.engine)
        if error is None:
            return
        running = self._running or ()
        if len(running) > 1 and boottime() < max(one.deadline for one in running) + limits.STUCK_SECONDS:
            return  # a group is interrupted early, but its queries have their own timeouts
        self._workers.note_stuck()
        self._owner.stuck(error)  # from here on no log entry leaves this process
        self.stop()
        reason = f"another query that was to commit together with this one failed: {error.summary}"
        for request in running:
            if request.query.mode is Mode.SCRIPT:  # its earlier statements have committed
                self._owner.fail(request, OutcomeUnknown(self._name, error.summary))
            elif len(running) == 1 or request.query is self._file.engine.under_way:
                self._owner.fail(request, error)
            else:
                self._owner.fail(request, Unreachable("the primary", reason))

    def _apply(self, event: WriterEvent) -> None:
        self.state = WRITER_TRANSITIONS[self.state, event]

    # Errors

    def _expired(self, request: WriteRequest) -> None:
        blocker = "earlier queries" if self.holder is None else "an open transaction"
        what = f"the query timed out waiting for {blocker} on database {self._name!r}"
        self._owner.fail(request, Overloaded(what, len(self._queue), SEE_QUERIES))

    def _expired_in_pause(self, request: WriteRequest) -> None:
        refusal = self._owner.wal_refusal()
        if refusal is None:
            self._expired(request)
        else:
            self._owner.fail(request, refusal)

    def _expired_without_process(self, request: WriteRequest) -> None:
        what = f"the call on database {self._name!r} timed out waiting for a process to run its function"
        self._owner.fail(request, Overloaded(what, len(self._without_process), SEE_QUERIES))

    def _closed(self) -> Unreachable:
        return Unreachable(f"database {self._name!r}", "the primary stopped before the query ran")
