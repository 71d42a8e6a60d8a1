"""Runs the calls of several functions in one SQLite transaction, which becomes one log entry."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence

from raylite.actors.features.calls.pool import FunctionProcess
from raylite.actors.features.calls.protocol import SHORT_CALL_THRESHOLD_SECONDS
from raylite.actors.features.calls.recording import QueryRecording
from raylite.actors.features.calls.run import (
    FUNCTION_CALL_TRANSACTION_ID,
    CallEvictedFromGroupCommit,
    FunctionCallContext,
    FunctionCallRunner,
)
from raylite.actors.scheduler.request import SEE_QUERIES_COMMAND_HINT
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.sqlite.result_limits import estimate_row_bytes
from raylite.actors.writer.file import JobResult, PrimaryDatabaseFile
from raylite.actors.writer.idempotency import must_store_outcome
from raylite.actors.writer.jobs import GroupCommit, WriteJob
from raylite.protocol import limits
from raylite.protocol.errors import Cancelled, Error, Overloaded
from raylite.protocol.features.calls import Call, FunctionCallOutput
from raylite.protocol.query import Mode, Query, Statement
from raylite.runtime.platform.cancellation import cancelled_query_numbers
from raylite.runtime.platform.machine import boottime


class FunctionCallGroup(GroupCommit):
    """Runs function calls in one transaction, each in a savepoint. It holds a function process until `close`.

    A failed call rolls back only its own savepoint. Some errors make SQLite roll back the whole transaction, such as
    `OR ROLLBACK` or an interrupted write. The group then repeats the SQL of the earlier calls. Their functions need not
    run again if every statement has the same result as before.

    Timing decides only how many calls join a group. It never affects what is recorded or committed for a call.
    """

    def __init__(
        self,
        jobs: Sequence[WriteJob],
        context: FunctionCallContext,
        file: PrimaryDatabaseFile,
        process: FunctionProcess,
        refusal: Error | None,
    ) -> None:
        super().__init__(jobs)
        self.function_process = process
        self._context = context
        self._file = file
        self._write_refusal = refusal
        # The thread takes from the left, and the event loop from the right.
        self._unstarted_jobs = deque(jobs[1:])
        self._accepts_calls_until = boottime() + limits.SLOW_QUERY_THRESHOLD_SECONDS
        self._is_interrupted = False
        self._completed_calls: list[tuple[WriteJob, FunctionCallRunner, ExecutionResult]] = []

    def interrupt(self) -> None:
        """Stop the running function. Any thread may call this."""
        self._is_interrupted = True

    def close(self) -> None:
        self._context.process_pool.release(self.function_process)

    def take_unstarted_jobs(self) -> list[WriteJob]:
        """Remove and return the calls that have not started, last first, once the time to start calls is over.

        Until then, return an empty list. The calls go back to the write queue, so that they can time out
        there with an error that says that they did not run.
        """
        removed: list[WriteJob] = []
        while boottime() >= self._accepts_calls_until:
            try:
                removed.append(self._unstarted_jobs.pop())
            except IndexError:
                break
        return removed

    def run(self) -> None:
        """Run the queued calls of users' functions in one transaction, and commit them together.

        The group stops taking further calls after `SLOW_QUERY_THRESHOLD_SECONDS`.
        """
        job: WriteJob | None = self.jobs[0]
        evict_at = math.inf
        free_bytes = limits.MAX_GROUP_COMMIT_RESULT_BYTES
        try:
            while job is not None:
                free_bytes -= self._run_call(job, evict_at, free_bytes)
                now = boottime()
                evict_at = min(
                    evict_at,
                    now + limits.FUNCTION_GROUP_COMMIT_WAIT_SECONDS,
                    (now + job.queue_wait_deadline) / 2,
                )
                fits_another = free_bytes > 0 and now + limits.SLOW_QUERY_THRESHOLD_SECONDS < evict_at
                is_open = fits_another and now < self._accepts_calls_until
                job = (
                    self._take_next_job()
                    if is_open or self.function_process.call_started_in_advance is not None
                    else None
                )
            self._commit_calls()
        finally:
            self._abort_call_started_in_advance()
            self._file.engine.roll_back()

    def _take_next_job(self) -> WriteJob | None:
        is_lost = self._completed_calls and not self._file.engine.in_transaction
        if is_lost or self.function_process.is_closed or self._is_interrupted:
            return None
        try:
            return self._unstarted_jobs.popleft()
        except IndexError:
            return None

    def _peek_next_call(self) -> Call | None:
        """Return the next call if it is almost certain to run in this group, or else None.

        The function process receives that call in advance, which saves a round trip.
        """
        horizon = boottime() + 2 * SHORT_CALL_THRESHOLD_SECONDS
        try:
            job = self._unstarted_jobs[0]
        except IndexError:
            return None
        call = job.query
        assert isinstance(call, Call), "the writer groups calls only with calls"
        is_in_time = horizon < min(
            self._accepts_calls_until, job.queue_wait_deadline - limits.SLOW_QUERY_THRESHOLD_SECONDS
        )
        is_new = (
            not call.repeated
            and call.number not in cancelled_query_numbers
            and self._file.find_result_by_idempotency_key(call) is None
        )
        return call if is_in_time and is_new else None

    def _abort_call_started_in_advance(self) -> None:
        """Kill the function process if it has started the next call early, and that call will not run now.

        The call's function has run no SQL yet.
        """
        if self.function_process.call_started_in_advance is not None:
            self.function_process.call_started_in_advance = None
            self.function_process.close()

    def _run_call(self, job: WriteJob, evict_at: float, free_bytes: int) -> int:
        """Run one function call, and return the size in bytes of its result and its recorded queries."""
        call = job.query
        file = self._file
        assert isinstance(call, Call), "the writer groups calls only with calls"
        result = file.find_result_by_idempotency_key(call)
        if result is None and call.number in cancelled_query_numbers:
            result = file.build_unexecuted_query_result(Cancelled(f"the function {call.function_name}"))
        if result is None and boottime() >= job.queue_wait_deadline:
            what = (
                f"the call timed out waiting for earlier queries on database {self._context.database_name!r}"
            )
            result = file.build_unexecuted_query_result(
                Overloaded(what, len(self.jobs), SEE_QUERIES_COMMAND_HINT)
            )
        if (
            result is None
            and not file.engine.in_transaction
            and (error := self._begin_transaction()) is not None
        ):
            result = file.build_unexecuted_query_result(error)
        if result is not None:
            self._abort_call_started_in_advance()
            self.finished_jobs.append((job, result))
            return 0
        recording = QueryRecording(free_bytes if len(self.jobs) > 1 else 0)  # a lone call is never replayed
        run = FunctionCallRunner(
            call,
            self._context,
            file,
            self.function_process,
            recording,
            self._write_refusal,
            lambda: self._is_interrupted,
        )
        try:
            execution = run.run(job.queue_wait_deadline, evict_at, self._peek_next_call())
        except CallEvictedFromGroupCommit:
            self.jobs_to_run_alone.append(job)
            return 0
        self._completed_calls.append((job, run, execution))
        return estimate_row_bytes(execution.results[0].rows[0]) + recording.size_bytes

    def _begin_transaction(self) -> Error | None:
        error = self._file.run_query_in_open_transaction(
            self._build_transaction_query(Mode.BATCH, (), 0)
        ).error
        if error is not None:
            self._file.engine.roll_back()
        return error

    def _build_transaction_query(self, mode: Mode, statements: tuple[Statement, ...], step: int) -> Query:
        database = self.jobs[0].query.database
        seconds = self._context.config.transaction_seconds
        return Query(
            database, mode, statements, "", seconds, transaction=FUNCTION_CALL_TRANSACTION_ID, step=step
        )

    def _commit_calls(self) -> None:
        runs = self._completed_calls
        file = self._file
        has_written = any(execution.wrote for _, _, execution in runs)
        if self._is_interrupted or not runs:
            return
        # Calls that wrote nothing are replayed too. They may have read a value of `random()` that is now gone.
        if (
            has_written
            and not file.engine.in_transaction
            and not self._replay_recorded_queries([one[1] for one in runs])
        ):
            self.jobs_to_run_alone += [job for job, _, _ in runs]
            return
        result = self._end_transaction(commit=has_written)
        if result.execution_result.error is None:
            for job, _, execution in runs:
                wrote_entry = result.created_log_entry and (execution.wrote or job.query.repeated)
                self.finished_jobs.append(
                    (job, JobResult(execution, result.newest_seen_log_position, wrote_entry))
                )
        elif len(runs) == 1:
            self.finished_jobs.append((runs[0][0], result))
        else:
            self.jobs_to_run_alone += [job for job, _, _ in runs]

    def _end_transaction(self, *, commit: bool) -> JobResult:
        """Commit or roll back the group's transaction.

        A commit's log entry also stores each call's result or error, for retries.
        """
        file = self._file
        before = self._file.newest_entry_position
        error = None
        calls = [one[1].call for one in self._completed_calls]
        outcomes = [_result_to_store_for_retries(one[2]) for one in self._completed_calls]
        with file.store_query_outcomes_on_commit(calls, outcomes):
            if commit:
                error = file.run_query_in_open_transaction(
                    self._build_transaction_query(Mode.COMMIT, (Statement("COMMIT"),), 1)
                ).error
            file.engine.roll_back()
        if file.newest_entry_position != before:  # any error came after the commit
            error = None
        elif (
            error is None
            and calls[0].repeated
            and (outcomes[0].error is None or must_store_outcome(outcomes[0]))
        ):
            # A retry runs alone. Its outcome is stored even if it only read, because a late attempt could write.
            file.append_query_outcome_to_log(calls[0], outcomes[0])
        return file.build_job_result(ExecutionResult([], False, error), before)

    def _replay_recorded_queries(self, runs: Sequence[FunctionCallRunner]) -> bool:
        """Repeat the recorded SQL of the calls in a new transaction.

        Return whether every query had the same result or error as before, so that the functions need not run again.
        """
        engine = self._file.engine
        if self._begin_transaction() is not None:
            return False
        try:
            for run in runs:
                engine.begin_subtransaction(run.call)
                if not run.query_recording.replay(self._file):
                    return False
                engine.end_subtransaction(keep=run.should_commit_writes)
        except Error:
            return False
        return True


def _result_to_store_for_retries(execution: ExecutionResult) -> ExecutionResult:
    """Return the result of a call as it is stored under its idempotency key.

    The function's printed output is left out, and so is a large exception.
    """
    rows = execution.results[0]
    pickled = FunctionCallOutput.from_rows(rows).pickled
    if execution.error is not None and len(pickled) > limits.OUTCOME_BYTES // 2:
        pickled = b""  # an outcome that is too large would become `OutcomeNotKept`, which reports a commit
    return ExecutionResult([FunctionCallOutput(pickled).as_rows(rows.meta)], execution.wrote, execution.error)
