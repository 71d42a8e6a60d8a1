"""Runs one user's function: the writer's thread executes the function's queries, and enforces its limits."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raylite.actors.features.calls.pool import FunctionProcess, FunctionProcessPool
from raylite.actors.features.calls.process import describe_exit_status
from raylite.actors.features.calls.protocol import (
    SHORT_CALL_THRESHOLD_SECONDS,
    FunctionFinishedMessage,
    FunctionQueryRequest,
    PrintedOutputMessage,
    RunFunctionRequest,
)
from raylite.actors.features.calls.recording import QueryRecording
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.writer.file import PrimaryDatabaseFile
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import (
    Cancelled,
    Error,
    FunctionError,
    Interrupted,
    Invalid,
    LimitExceeded,
    PartlyApplied,
    TransactionLost,
)
from raylite.protocol.features.calls import Call, FunctionCallOutput
from raylite.protocol.query import Answer, Failure, Mode, Query, Rows, StatementMeta, error_to_failure
from raylite.runtime.platform.cancellation import cancelled_query_numbers
from raylite.runtime.platform.child import PIPE_POLL_SECONDS
from raylite.runtime.platform.machine import boottime

FUNCTION_CALL_TRANSACTION_ID: Final = b"calls"
"""The id of the interactive transaction that a group of `Database.call` functions shares."""
_ALLOWED_QUERY_MODES: Final = (Mode.RUN, Mode.BATCH, Mode.MANY)
_OUTPUT_TRUNCATED_NOTICE: Final = b"\n[raylite discarded the function's further output]\n"
_TIME_LIMIT_ADVICE: Final = (
    "A function can run until its call times out, and for at most the `transaction_seconds` setting. "
    "Other writes wait meanwhile, so move slow work out of the function."
)
_MEMORY_LIMIT_ADVICE: Final = "Process less data in each call, or raise the `function_memory_bytes` setting."


@dataclass(frozen=True, slots=True)
class FunctionCallContext:
    """The database name, primary name, region, settings and process pool with which a primary runs users' functions."""

    database_name: str
    primary_actor_name: str
    region: str
    config: Config
    process_pool: FunctionProcessPool


class CallEvictedFromGroupCommit(Exception):
    """A user's function was stopped, because earlier calls in the same transaction have waited too long to commit.

    The function then runs again in a transaction of its own.
    """


class FunctionCallRunner:
    """Runs one `Database.call` in a savepoint of the open transaction. Only the writer's thread may use it.

    Args:
        call: The call.
        context: Its database.
        file: The database's file.
        process: The process that runs the function. It is killed unless the function ends by itself.
        recording: Receives every query and its result, except one that ended the transaction.
        refusal: Why the function may not write, if so.
        is_interrupted: Returns whether the primary is stopping.

    Attributes:
        should_commit_writes: Whether the call's savepoint was released rather than rolled back.
    """

    def __init__(
        self,
        call: Call,
        context: FunctionCallContext,
        file: PrimaryDatabaseFile,
        process: FunctionProcess,
        recording: QueryRecording,
        refusal: Error | None,
        is_interrupted: Callable[[], bool],
    ) -> None:
        self.call = call
        self._context = context
        self._file = file
        self._process = process
        self.query_recording = recording
        self._write_refusal = refusal
        self._is_interrupted = is_interrupted
        self.should_commit_writes = self._has_written = False
        self._last_rowid_and_changes = call.recalls or (0, 0)
        self._printed_output = bytearray(), bytearray()
        self._started_at = self._times_out_at = self._evict_at = 0.0
        self._fatal_error: Error | None = None
        self._rollback_cause: Error | None = None
        self._sql_duration_ms = 0.0
        self._changed_row_count = self._rows_read = self._rows_written = 0

    def run(self, deadline: float, evict_at: float, following: Call | None) -> ExecutionResult:
        """Run the user's function, and return its result or error, which is valid only if the transaction commits.

        Args:
            deadline: When the call times out.
            evict_at: When to stop the function, roll back its savepoint and raise `CallEvictedFromGroupCommit`.
            following: The next call of the group, which is sent to the process in advance.
        """
        self._started_at = boottime()
        self._evict_at = evict_at
        self._times_out_at = min(deadline, self._started_at + self._context.config.transaction_seconds)
        engine = self._file.engine
        try:
            engine.begin_subtransaction(self.call)
            try:
                pickled, error = self._decide_call_result(self._serve_function_queries(following))
            finally:
                engine.end_subtransaction(keep=self.should_commit_writes)
        except Error as raised:
            pickled = b""
            error = raised.with_traceback(None)
            self.should_commit_writes = False
        wrote = self.should_commit_writes and self._has_written
        meta = StatementMeta(
            self._sql_duration_ms, self._changed_row_count, self._last_rowid_and_changes[0], wrote,
            engine.last_known_database_bytes, self._rows_read,
            self._rows_written, self._last_rowid_and_changes[1],
        )  # fmt: skip
        return ExecutionResult(
            [FunctionCallOutput(pickled, *map(bytes, self._printed_output)).as_rows(meta)], wrote, error
        )

    def _serve_function_queries(self, following: Call | None) -> FunctionFinishedMessage:
        """Start the user's function in the child process, and execute the queries that it sends until it ends."""
        call = self.call
        message_channel = self._process.message_channel
        is_started = self._process.call_started_in_advance is call
        self._process.call_started_in_advance = None
        offer = () if following is None else (self._build_invoke_message(following, following.seconds),)
        try:
            if not is_started:
                message_channel.send(
                    self._build_invoke_message(call, self._times_out_at - self._started_at),
                    check=self._raise_if_must_stop,
                )
            while not isinstance(
                message := message_channel.receive(self._raise_if_must_stop), FunctionFinishedMessage
            ):
                if isinstance(message, FunctionQueryRequest) and message.query_mode in _ALLOWED_QUERY_MODES:
                    response = self._run_function_query(message)
                    self._raise_if_must_stop()
                    message_channel.send(*offer, response, check=self._raise_if_must_stop)
                    offer = ()
                elif isinstance(message, PrintedOutputMessage):
                    self._append_printed_output(message)
                    self._raise_if_must_stop()
                else:
                    raise ValueError(f"unexpected {type(message).__name__}")
            self._check_process_after_call(message)
            self._process.call_started_in_advance = following if message.starts_next_call else None
        except (OSError, EOFError):
            reason = f"did not return, because its process ended with {describe_exit_status(self._process.close())}"
            # The process ends itself if the primary is paused past the deadline.
            self._check_time_limit(boottime())
            raise FunctionError(call.function_name, reason) from None
        except (ValueError, RecursionError) as error:
            self._process.close()
            raise FunctionError(
                call.function_name, f"corrupted the connection to its process: {error}"
            ) from None
        except BaseException:
            self._process.close()
            raise
        return message

    def _build_invoke_message(self, call: Call, seconds: float) -> RunFunctionRequest:
        recalls = call.recalls or (0, 0)
        return RunFunctionRequest(
            self._context.database_name,
            call.database,
            call.pickled_function,
            call.function_digest,
            call.pickled_arguments,
            recalls,
            seconds,
        )

    def _run_function_query(self, step: FunctionQueryRequest) -> Answer | Failure:
        if self._fatal_error is not None:
            return error_to_failure(self._fatal_error)
        if self._rollback_cause is not None:
            reason = f"a statement failed: {self._rollback_cause.summary}"
            return error_to_failure(TransactionLost(self._context.database_name, reason))
        call = self.call
        now = boottime()
        seconds = min(self._times_out_at - now, self._evict_at - now, step.seconds)
        query = Query(
            call.database, step.query_mode, step.statements, "", seconds, number=call.number,
            transaction=FUNCTION_CALL_TRANSACTION_ID,
            step=1, recalls=step.last_rowid_and_changes,
        )  # fmt: skip
        execution = self._file.run_query_in_open_transaction(query, self._write_refusal)
        if self._file.engine.in_transaction:
            self.query_recording.add(query, execution)
        if (error := execution.error) is None:
            self._has_written = self._has_written or execution.wrote
            for rows in execution.results:
                self._add_statement_counters(rows)
            return Answer(
                execution.results,
                "",
                self._context.primary_actor_name,
                self._context.region,
                True,
                execution.wrote,
            )
        if isinstance(error, TransactionLost):  # not the function's fault, so the client retries
            self._fatal_error = Interrupted("the function's transaction")
        elif not isinstance(error, Invalid):  # such as a full disk, which the function must not hide
            self._fatal_error = error
        elif not self._file.engine.in_transaction:
            self._rollback_cause = error
        return error_to_failure(error)

    def _add_statement_counters(self, rows: Rows) -> None:
        meta = rows.meta
        self._sql_duration_ms += meta.duration_ms
        self._changed_row_count += meta.changes
        self._rows_read += meta.rows_read or 0
        self._rows_written += meta.rows_written or 0

    def _append_printed_output(self, printed: PrintedOutputMessage) -> None:
        free_bytes = limits.CALL_OUTPUT_BYTES - sum(map(len, self._printed_output))
        if free_bytes >= 0:
            output = self._printed_output[printed.is_stderr]
            output += (
                printed.data
                if len(printed.data) <= free_bytes
                else printed.data[:free_bytes] + _OUTPUT_TRUNCATED_NOTICE
            )

    def _decide_call_result(self, finished: FunctionFinishedMessage) -> tuple[bytes, Error | None]:
        """Set `should_commit_writes` for a finished function. Return its pickled result, and its error or None.

        Raise if the call must fail regardless: a query had a fatal error, the result is too large, or the
        writes to keep were rolled back or violate a foreign key.
        """
        if self._fatal_error is not None:
            raise self._fatal_error
        size = len(finished.pickled_result)
        limit = self._context.config.result_bytes
        if finished.failure is None and size > limit:
            raise LimitExceeded("the function's pickled result", size, limit, "bytes", "Return less data.")
        if finished.should_commit_writes and self._rollback_cause is not None:
            raise self._rollback_cause
        if finished.should_commit_writes:
            self._file.engine.check_foreign_keys()
        self.should_commit_writes = finished.should_commit_writes
        self._last_rowid_and_changes = finished.last_rowid_and_changes
        if finished.failure is None:
            return finished.pickled_result, None
        error = FunctionError(self.call.function_name, *finished.failure)
        if self.should_commit_writes and self._has_written:
            kept = "The function had called `commit`, so its writes were committed."
            return finished.pickled_result, PartlyApplied(type(error).__name__, error.summary, kept)
        return finished.pickled_result, error

    # Limits

    def _raise_if_must_stop(self) -> None:
        """Raise if the user's function was interrupted or cancelled, or has exceeded its time or memory limit.

        Raise `CallEvictedFromGroupCommit` if earlier calls in its transaction have waited too long to commit.
        """
        if self._is_interrupted():
            raise Interrupted("the function")
        if self.call.number in cancelled_query_numbers:
            raise Cancelled(f"the function {self.call.function_name}")
        now = boottime()
        self._check_time_limit(now)
        if now >= self._evict_at:
            raise CallEvictedFromGroupCommit
        if now >= self._process.memory_measured_at + PIPE_POLL_SECONDS:
            self._check_memory_limit(now)

    def _check_time_limit(self, now: float) -> None:
        if now >= self._times_out_at:
            took = round(now - self._started_at, 3)
            allowed = round(self._times_out_at - self._started_at, 3)
            what = f"the run time of the function {self.call.function_name}"
            raise LimitExceeded(what, took, allowed, "seconds", _TIME_LIMIT_ADVICE)

    def _check_memory_limit(self, now: float) -> None:
        process = self._process
        limit = self._context.config.function_memory_bytes
        process.memory_measured_at = now
        process.resident_bytes = process.os_process.resident_bytes()
        if process.resident_bytes > limit:
            what = f"the memory of the function {self.call.function_name}"
            raise LimitExceeded(what, process.resident_bytes, limit, "bytes", _MEMORY_LIMIT_ADVICE)

    def _check_process_after_call(self, finished: FunctionFinishedMessage) -> None:
        """Raise `LimitExceeded` if the user's function, which has just ended, exceeded its memory limit.

        Otherwise kill its process if it left a thread running, or more than half of that limit in use.
        """
        limit = self._context.config.function_memory_bytes
        now = boottime()
        if finished.is_out_of_memory:
            what = f"the memory that the function {self.call.function_name} needs"
            raise LimitExceeded(what, limit, limit, "bytes or more", _MEMORY_LIMIT_ADVICE)
        if now >= self._started_at + SHORT_CALL_THRESHOLD_SECONDS:
            self._check_memory_limit(now)
        if finished.must_end_process or self._process.resident_bytes > limit // 2:
            self._process.close()
