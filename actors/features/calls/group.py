"""Runs the calls of several functions in one SQLite transaction, which becomes one log entry."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence

from raylite.actors.features.calls.pool import FunctionProcess
from raylite.actors.features.calls.protocol import QUICK_FUNCTION_SECONDS
from raylite.actors.features.calls.recording import QueryRecording
from raylite.actors.features.calls.run import CALL_TRANSACTION_ID, CallContext, CallRun, Evicted
from raylite.actors.platform.cancellation import cancelled_queries
from raylite.actors.platform.machine import boottime
from raylite.actors.scheduler.request import SEE_QUERIES_ADVICE
from raylite.actors.sqlite.execution import Execution
from raylite.actors.sqlite.result_limits import row_bytes
from raylite.actors.writer.file import JobResult, PrimaryFile
from raylite.actors.writer.idempotency import is_final_outcome
from raylite.actors.writer.jobs import JobGroup, WriteJob
from raylite.policies import limits
from raylite.policies.errors import Cancelled, Error, Overloaded
from raylite.policies.features.calls import Call, CallOutput
from raylite.policies.query import Mode, Query, Statement


class CallGroup(JobGroup):
    """Runs function calls in one transaction, each in a savepoint. It holds a function process until `close`.

    A failed call rolls back only its own savepoint. Some errors make SQLite roll back the whole transaction, such as
    `OR ROLLBACK` or an interrupted write. The group then repeats the SQL of the earlier calls. Their functions need not
    run again if every statement has the same result as before.

    Clocks decide only how many calls join a group. They have no influence on what is recorded or committed for a call.
    """

    def __init__(
        self,
        jobs: Sequence[WriteJob],
        context: CallContext,
        file: PrimaryFile,
        process: FunctionProcess,
        refusal: Error | None,
    ) -> None:
        super().__init__(jobs)
        self.process = process
        self._context, self._file, self._write_refusal = context, file, refusal
        self._later = deque(jobs[1:])  # the thread takes from the left, and the event loop from the right
        self._accepts_calls_until = boottime() + limits.SLOW_SECONDS
        self._is_interrupted = False
        self._runs: list[tuple[WriteJob, CallRun, Execution]] = []

    def interrupt(self) -> None:
        """Stop the running function. Any thread may call this."""
        self._is_interrupted = True

    def close(self) -> None:
        """Return the group's function process to the process pool."""
        self._context.pool.release(self.process)

    def take_unstarted_jobs(self) -> list[WriteJob]:
        """Remove and return the unstarted jobs, last first, if the group has run too long.

        They must be able to time out in the writer's queue, with an error that says that they did not run.
        """
        removed: list[WriteJob] = []
        while boottime() >= self._accepts_calls_until:
            try:
                removed.append(self._later.pop())
            except IndexError:
                break
        return removed

    def run(self) -> None:
        """Run as many calls as fit into `SLOW_SECONDS`, and commit them."""
        job: WriteJob | None = self.jobs[0]
        evict_at, free_bytes = math.inf, limits.GROUP_COMMIT_BYTES
        try:
            while job is not None:
                free_bytes -= self._run_call(job, evict_at, free_bytes)
                now = boottime()
                evict_at = min(evict_at, now + limits.CALL_GROUP_WAIT_SECONDS, (now + job.start_deadline) / 2)
                fits_another = free_bytes > 0 and now + limits.SLOW_SECONDS < evict_at
                is_open = fits_another and now < self._accepts_calls_until
                job = self._next() if is_open or self.process.started is not None else None
            self._commit()
        finally:
            self._kill_if_call_unserved()
            self._file.engine.roll_back()

    def _next(self) -> WriteJob | None:
        is_lost = self._runs and not self._file.engine.in_transaction
        if is_lost or self.process.is_closed or self._is_interrupted:
            return None
        try:
            return self._later.popleft()
        except IndexError:
            return None

    def _following(self) -> Call | None:
        """Return the next call if it is almost certain to run in this group, or else None.

        The function process receives that call in advance, which saves a round trip.
        """
        horizon = boottime() + 2 * QUICK_FUNCTION_SECONDS
        try:
            job = self._later[0]
        except IndexError:
            return None
        call = job.query
        assert isinstance(call, Call), "the writer groups calls only with calls"
        is_in_time = horizon < min(self._accepts_calls_until, job.start_deadline - limits.SLOW_SECONDS)
        is_new = (
            not call.repeated
            and call.number not in cancelled_queries
            and self._file.stored_result(call) is None
        )
        return call if is_in_time and is_new else None

    def _kill_if_call_unserved(self) -> None:
        """Kill the function process if it has started the next call early, and that call will not run now.

        The call's function has run no SQL yet.
        """
        if self.process.started is not None:
            self.process.started = None
            self.process.close()

    def _run_call(self, job: WriteJob, evict_at: float, free_bytes: int) -> int:
        """Run one call, and return the bytes that its result and its recorded queries take."""
        call, file = job.query, self._file
        assert isinstance(call, Call), "the writer groups calls only with calls"
        result = file.stored_result(call)
        if result is None and call.number in cancelled_queries:
            result = file.skip(Cancelled(f"the function {call.function}"))
        if result is None and boottime() >= job.start_deadline:
            what = f"the call timed out waiting for earlier queries on database {self._context.database!r}"
            result = file.skip(Overloaded(what, len(self.jobs), SEE_QUERIES_ADVICE))
        if result is None and not file.engine.in_transaction and (error := self._begin()) is not None:
            result = file.skip(error)
        if result is not None:
            self._kill_if_call_unserved()
            self.finished.append((job, result))
            return 0
        recording = QueryRecording(free_bytes if len(self.jobs) > 1 else 0)  # a lone call is never replayed
        run = CallRun(
            call,
            self._context,
            file,
            self.process,
            recording,
            self._write_refusal,
            lambda: self._is_interrupted,
        )
        try:
            execution = run.run(job.start_deadline, evict_at, self._following())
        except Evicted:
            self.jobs_to_run_alone.append(job)
            return 0
        self._runs.append((job, run, execution))
        return row_bytes(execution.results[0].rows[0]) + recording.size_bytes

    def _begin(self) -> Error | None:
        error = self._file.run_transaction_step(self._query(Mode.BATCH, (), 0)).error
        if error is not None:
            self._file.engine.roll_back()
        return error

    def _query(self, mode: Mode, statements: tuple[Statement, ...], step: int) -> Query:
        database, seconds = self.jobs[0].query.database, self._context.config.transaction_seconds
        return Query(database, mode, statements, "", seconds, transaction=CALL_TRANSACTION_ID, step=step)

    def _commit(self) -> None:
        runs, file = self._runs, self._file
        has_written = any(execution.wrote for _, _, execution in runs)
        if self._is_interrupted or not runs:
            return
        # Calls that wrote nothing are replayed too. They may have read a value of `random()` that is now gone.
        if has_written and not file.engine.in_transaction and not self._replay([one[1] for one in runs]):
            self.jobs_to_run_alone += [job for job, _, _ in runs]
            return
        result = self._end_transaction(commit=has_written)
        if result.execution.error is None:
            for job, _, execution in runs:
                wrote_entry = result.wrote_entry and (execution.wrote or job.query.repeated)
                self.finished.append((job, JobResult(execution, result.position, wrote_entry)))
        elif len(runs) == 1:
            self.finished.append((runs[0][0], result))
        else:
            self.jobs_to_run_alone += [job for job, _, _ in runs]

    def _end_transaction(self, *, commit: bool) -> JobResult:
        """Commit or roll back the group's transaction.

        A commit's log entry also stores each call's result or error, for retries.
        """
        file, before, error = self._file, self._file.tail, None
        calls, outcomes = (
            [one[1].call for one in self._runs],
            [_outcome_for_retries(one[2]) for one in self._runs],
        )
        with file.storing_outcomes(calls, outcomes):
            if commit:
                error = file.run_transaction_step(self._query(Mode.COMMIT, (Statement("COMMIT"),), 1)).error
            file.engine.roll_back()
        if file.tail != before:  # any error came after the commit
            error = None
        elif (
            error is None
            and calls[0].repeated
            and (outcomes[0].error is None or is_final_outcome(outcomes[0]))
        ):
            # A retry runs alone. Its outcome is stored even if it only read, because a late attempt could write.
            file.store_outcome(calls[0], outcomes[0])
        return file.build_result(Execution([], False, error), before)

    def _replay(self, runs: Sequence[CallRun]) -> bool:
        """Repeat the recorded SQL of the calls in a new transaction.

        Return whether every query had the same result or error as before, so that the functions need not run again.
        """
        engine = self._file.engine
        if self._begin() is not None:
            return False
        try:
            for run in runs:
                engine.begin_subtransaction(run.call)
                if not run.recording.replay(self._file):
                    return False
                engine.end_subtransaction(keep=run.keeps_writes)
        except Error:
            return False
        return True


def _outcome_for_retries(execution: Execution) -> Execution:
    """Return the result of a call as it is stored under its idempotency key.

    The function's printed output is left out, and so is a large exception.
    """
    rows = execution.results[0]
    pickled = CallOutput.from_rows(rows).pickled
    if execution.error is not None and len(pickled) > limits.OUTCOME_BYTES // 2:
        pickled = b""  # an outcome that is too large would become `OutcomeNotKept`, which reports a commit
    return Execution([CallOutput(pickled).as_rows(rows.meta)], execution.wrote, execution.error)
