"""Turns `Database.call` requests into write jobs, after checking that the primary may run users' functions."""

from __future__ import annotations

from collections.abc import Sequence

from raylite.actors.features.calls.group import FunctionCallGroup
from raylite.actors.features.calls.pool import FunctionProcess
from raylite.actors.features.calls.run import FunctionCallContext
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.writer.file import PrimaryDatabaseFile
from raylite.actors.writer.jobs import GroupCommit, RequeueWaitingJobsCallback, WriteJob
from raylite.actors.writer.queries import QueryJob
from raylite.protocol.config import Config
from raylite.protocol.errors import Error, NotAllowed, UnsupportedVersion
from raylite.protocol.features.calls import PYTHON_VERSION, Call, FunctionCallFailure, FunctionCallOutput
from raylite.protocol.query import Dialect, Failure, Kind, Mode, Query, Statement


class FunctionCallJobFactory:
    """Creates the write jobs that run users' functions (`Database.call`) on a primary.

    Call all methods on the event loop.
    """

    def __init__(self, context: FunctionCallContext) -> None:
        self.call_context = context
        self._on_process_available: RequeueWaitingJobsCallback | None = None

    def create_job(self, call: Query, arrived: float, seconds: float) -> WriteJob:
        """Return the write job that runs a user's function.

        Raise if functions are switched off, or if the client's kind or Python version is unsupported. A retry
        then gets a job that looks up the outcome of the earlier attempt, which may have been committed.
        """
        assert isinstance(call, Call), "the primary registers this factory for calls"
        error = _reason_to_refuse_call(call, self.call_context.config)
        if error is None:
            return FunctionCallJob(self, call, arrived, seconds)
        if not call.repeated or call.only_reads:
            raise error
        # A primary with other settings may have committed an earlier attempt, so "nothing was applied" could be false.
        key_check = Query(
            call.database, Mode.SETTLE, (Statement(""),), "", call.seconds, primary=True, key=call.key,
            since=call.since, repeated=True,
        )  # fmt: skip
        return QueryJob(key_check, arrived, seconds)

    def try_acquire_process(self, wake: RequeueWaitingJobsCallback) -> FunctionProcess | None:
        """Return a free process to run functions in. If there is none, return None and call `wake` later."""
        self._on_process_available = wake
        return self.call_context.process_pool.try_acquire(wake)

    def stop(self) -> None:
        """Stop waiting for a function process, and give back to the pool any that was reserved for this database."""
        if self._on_process_available is not None:
            self.call_context.process_pool.cancel_wait(self._on_process_available)


class FunctionCallJob(WriteJob):
    """A call of a user's function in the primary's write queue.

    Later writes may overtake it until a child process is free to run the function.
    """

    __slots__ = ("_factory",)

    group_commit_compatibility_key = "calls"
    requires_group_commit = True

    def __init__(self, calls: FunctionCallJobFactory, call: Call, arrived: float, seconds: float) -> None:
        # A retry runs alone, so that two attempts at one call are never in the same group.
        super().__init__(call, arrived, seconds, may_group=not call.repeated)
        self._factory = calls

    def create_group_commit(
        self,
        jobs: Sequence[WriteJob],
        file: PrimaryDatabaseFile,
        refusal: Error | None,
        wake: RequeueWaitingJobsCallback,
    ) -> GroupCommit | None:
        """Return a group that runs the function calls in one transaction, or None if no child process is free."""
        process = self._factory.try_acquire_process(wake)
        return (
            None
            if process is None
            else FunctionCallGroup(jobs, self._factory.call_context, file, process, refusal)
        )

    def describe_resource_wait_timeout(self) -> str:
        """Return the error text for a call that timed out while it waited for a process to run its function."""
        database_name = self._factory.call_context.database_name
        return f"the call on database {database_name!r} timed out waiting for a process to run its function"

    def add_failure_details(self, failure: Failure, execution: ExecutionResult) -> Failure:
        """Return the failure response with the exception and printed output of the user's function added."""
        if not execution.results:
            return failure
        returned = FunctionCallOutput.from_rows(execution.results[0])
        return FunctionCallFailure(
            failure.error_class_name, failure.error_arguments, failure.bookmark, output=returned
        )


def _reason_to_refuse_call(call: Call, config: Config) -> Error | None:
    if config.functions == "off":
        advice = "The operator has set `functions=off`. Use `run_transaction`, which runs the function in your process."
        return NotAllowed("running a function on the primary's node", advice)
    is_write = call.mode is Mode.RUN and call.kind is Kind.WRITE
    if not is_write or call.dialect is not Dialect.RAYLITE or len(call.statements) != 1:
        return NotAllowed("running a function for this kind of client", "Use `call` of the Python API.")
    if call.python_version != PYTHON_VERSION:
        advice = (
            f"Call the function from {PYTHON_VERSION}, or use `run_transaction`. The function was not run."
        )
        return UnsupportedVersion(
            f"the function {call.function_name}",
            f"bytecode for {call.python_version}",
            f"the primary's node runs {PYTHON_VERSION}",
            advice,
        )
    return None
