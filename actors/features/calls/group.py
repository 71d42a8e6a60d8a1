"""Runs the calls of several functions in one SQLite transaction, which becomes one log entry."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence

from raylite.actors.features.calls.pool import FunctionProcess
from raylite.actors.features.calls.protocol import QUICK_SECONDS
from raylite.actors.features.calls.recording import Recording
from raylite.actors.features.calls.run import TRANSACTION, CallRun, CallSite, Evicted
from raylite.actors.platform.machine import boottime
from raylite.actors.scheduler.request import SEE_QUERIES
from raylite.actors.sqlite.cancellation import cancelled_queries
from raylite.actors.sqlite.execution import Execution
from raylite.actors.sqlite.result_limits import row_bytes
from raylite.actors.writer.file import PrimaryFile, Ran
from raylite.actors.writer.jobs import WriteRequest
from raylite.policies import limits
from raylite.policies.errors import Cancelled, Error, Overloaded
from raylite.policies.features.calls import Call, Returned
from raylite.policies.query import Mode, Query, Statement


class CallGroup:
    """One job of the writer. The calls run one after the other, each in a savepoint.

    A failed call rolls back only its own savepoint. Some errors make SQLite roll back the whole transaction, such as
    `OR ROLLBACK` or an interrupted write. The group then repeats the SQL of the earlier calls. Their functions need not
    run again if every statement has the same outcome as before.

    Clocks decide only how many calls join a group. They have no influence on what is recorded or committed for a call.

    Attributes:
        finished: The requests that have an outcome. The writer requeues all others.
        apart: The requests that must run alone next time.
    """

    def __init__(
        self,
        requests: Sequence[WriteRequest],
        site: CallSite,
        file: PrimaryFile,
        process: FunctionProcess,
        refusal: Error | None,
    ) -> None:
        self.requests, self.process = requests, process
        self._site, self._file, self._refusal = site, file, refusal
        self._later = deque(requests[1:])  # the thread takes from the left, and the event loop from the right
        self._open_until = boottime() + limits.SLOW_SECONDS
        self._is_interrupted = False
        self._runs: list[tuple[WriteRequest, CallRun, Execution]] = []
        self.finished: list[tuple[WriteRequest, Ran]] = []
        self.apart: list[WriteRequest] = []

    def interrupt(self) -> None:
        """Stop the running function. Any thread may call this."""
        self._is_interrupted = True

    def give_back(self) -> list[WriteRequest]:
        """Once the group is slow, remove the requests that have not started, last first. For the event loop.

        They must be able to time out in the writer's queue, with an error that says that they did not run.
        """
        removed: list[WriteRequest] = []
        while boottime() >= self._open_until:
            try:
                removed.append(self._later.pop())
            except IndexError:
                break
        return removed

    def run(self) -> None:
        """Run as many calls as fit into `SLOW_SECONDS`, and commit them."""
        request: WriteRequest | None = self.requests[0]
        evict_at, room_bytes = math.inf, limits.GROUP_COMMIT_BYTES
        try:
            while request is not None:
                room_bytes -= self._run_call(request, evict_at, room_bytes)
                now = boottime()
                evict_at = min(evict_at, now + limits.CALL_SHARE_SECONDS, (now + request.start_by) / 2)
                has_room = room_bytes > 0 and now + limits.SLOW_SECONDS < evict_at
                is_open = has_room and now < self._open_until
                request = self._next() if is_open or self.process.started is not None else None
            self._commit()
        finally:
            self._stop_unserved()
            self._file.engine.roll_back()

    def _next(self) -> WriteRequest | None:
        is_lost = self._runs and not self._file.engine.is_open
        if is_lost or self.process.is_closed or self._is_interrupted:
            return None
        try:
            return self._later.popleft()
        except IndexError:
            return None

    def _following(self) -> Call | None:
        """Return the next call if it is almost certain to run after a quick function, so that it can be offered."""
        horizon = boottime() + 2 * QUICK_SECONDS
        try:
            request = self._later[0]
        except IndexError:
            return None
        call = request.query
        assert isinstance(call, Call), "the writer groups calls only with calls"
        is_in_time = horizon < min(self._open_until, request.start_by - limits.SLOW_SECONDS)
        is_new = not call.repeated and call.number not in cancelled_queries and self._file.known(call) is None
        return call if is_in_time and is_new else None

    def _stop_unserved(self) -> None:
        """End the process if it has started a call that will not run now. That function has run no SQL."""
        if self.process.started is not None:
            self.process.started = None
            self.process.close()

    def _run_call(self, request: WriteRequest, evict_at: float, room_bytes: int) -> int:
        """Run one call, and return the size of its result and its recording."""
        call, file = request.query, self._file
        assert isinstance(call, Call), "the writer groups calls only with calls"
        ran = file.known(call)
        if ran is None and call.number in cancelled_queries:
            ran = file.skip(Cancelled(f"the function {call.function}"))
        if ran is None and boottime() >= request.start_by:
            what = f"the call timed out waiting for earlier queries on database {self._site.database!r}"
            ran = file.skip(Overloaded(what, len(self.requests), SEE_QUERIES))
        if ran is None and not file.engine.is_open and (error := self._begin()) is not None:
            ran = file.skip(error)
        if ran is not None:
            self._stop_unserved()
            self.finished.append((request, ran))
            return 0
        recording = Recording(room_bytes if len(self.requests) > 1 else 0)  # a lone call is never replayed
        run = CallRun(
            call, self._site, file, self.process, recording, self._refusal, lambda: self._is_interrupted
        )
        try:
            execution = run.run(request.start_by, evict_at, self._following())
        except Evicted:
            self.apart.append(request)
            return 0
        self._runs.append((request, run, execution))
        return row_bytes(execution.results[0].rows[0]) + recording.size_bytes

    def _begin(self) -> Error | None:
        error = self._file.step(self._query(Mode.BATCH, (), 0)).error
        if error is not None:
            self._file.engine.roll_back()
        return error

    def _query(self, mode: Mode, statements: tuple[Statement, ...], step: int) -> Query:
        database, seconds = self.requests[0].query.database, self._site.config.transaction_seconds
        return Query(database, mode, statements, "", seconds, transaction=TRANSACTION, step=step)

    def _commit(self) -> None:
        runs, file = self._runs, self._file
        has_written = any(execution.wrote for _, _, execution in runs)
        if self._is_interrupted or not runs:
            return
        # Calls that wrote nothing are replayed too. They may have read a value of `random()` that is now gone.
        if has_written and not file.engine.is_open and not self._replay([one[1] for one in runs]):
            self.apart += [request for request, _, _ in runs]
            return
        commit = self._query(Mode.COMMIT, (Statement("COMMIT"),), 1) if has_written else None
        ran = file.commit_calls(commit, [one[1].call for one in runs], [_for_retries(one[2]) for one in runs])
        if ran.execution.error is None:
            for request, _, execution in runs:
                committed = ran.committed and (execution.wrote or request.query.repeated)
                self.finished.append((request, Ran(execution, ran.mark, committed)))
        elif len(runs) == 1:
            self.finished.append((runs[0][0], ran))
        else:
            self.apart += [request for request, _, _ in runs]

    def _replay(self, runs: Sequence[CallRun]) -> bool:
        """Repeat the SQL of calls in a new transaction. Return whether their functions would notice no difference."""
        engine = self._file.engine
        if self._begin() is not None:
            return False
        try:
            for run in runs:
                engine.begin_call(run.call)
                if not run.recording.replay(self._file):
                    return False
                engine.end_call(keep=run.keeps)
        except Error:
            return False
        return True


def _for_retries(execution: Execution) -> Execution:
    """Return the outcome to store with the idempotency key: without output, and without a large exception."""
    rows = execution.results[0]
    pickled = Returned.from_rows(rows).pickled
    if execution.error is not None and len(pickled) > limits.OUTCOME_BYTES // 2:
        pickled = b""  # an outcome that is too large would become `OutcomeNotKept`, which reports a commit
    return Execution([Returned(pickled).as_rows(rows.meta)], execution.wrote, execution.error)
