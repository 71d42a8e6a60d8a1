"""The interface between the writer and the work that it runs (docs/internals/architecture.md)."""

from __future__ import annotations

import abc
import asyncio
import enum
import math
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import ClassVar, Protocol

from raylite.actors.scheduler.request import ScheduledRequest
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.writer.file import JobResult, PrimaryDatabaseFile
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Error
from raylite.protocol.query import Failure, Mode, Query
from raylite.runtime.platform.machine import boottime
from raylite.runtime.stream.connection import Connection

RequeueWaitingJobsCallback = Callable[[Error | None], None]
"""A callback that resumes write jobs that waited for a resource, such as a process to run their functions in.

It puts the jobs at the front of the writer's queue, or fails them with the given error.
"""


class TransactionState(enum.IntEnum):
    """The state of an interactive transaction."""

    BUSY = enum.auto()
    """One of the transaction's queries is queued or running."""
    IDLE = enum.auto()
    """The transaction holds the write connection and waits for the client's next query."""
    ENDED = enum.auto()


class InteractiveTransaction:
    """The primary's record of a transaction whose queries a client sends one at a time.

    Attributes:
        client_connection: The connection on which the transaction began. The transaction ends when that connection
            closes.
        first_query: The first query, as `raylite queries` shows it.
        latest_query_job: The job of the transaction's newest query.
        seconds: The time limit.
        deadline: When the transaction times out. The clock starts when the transaction gets the writer.
        idle_deadline: When the transaction times out unless its next query has arrived.
        timeout_timer: Fires no later than the timeout of an idle transaction. It is kept between steps.
        may_commit_on_event_loop: Whether the transaction has run only a few point statements, so that its commit
            is short too. A point statement has no loop, trigger or function call.
        end_reason: Why the transaction ended or must end, or "".
    """

    def __init__(
        self, transaction_id: str, caller: Connection | None, first: Query, job: WriteJob, seconds: float
    ) -> None:
        self.transaction_id = transaction_id
        self.client_connection = caller
        self.first_query = first
        self.latest_query_job = job
        self.seconds = seconds
        self.state = TransactionState.BUSY
        self.deadline = self.idle_deadline = math.inf
        self.timeout_timer: asyncio.TimerHandle | None = None
        self.end_reason = ""
        self.may_commit_on_event_loop = True


class WriteJob(ScheduledRequest):
    """A request that needs the write connection. Only `run` is called off the event loop.

    Attributes:
        group_commit_compatibility_key: Jobs share a group only with jobs of the same kind, and overtake other kinds to
            join it.
        requires_group_commit: Whether the job runs in a `GroupCommit` even when it is alone, so that `run` is never
            called.
        may_join_group_commit: Whether the job may share a SQLite transaction with other jobs.
        group_commit_wait_deadline: Until when the job may wait for others to join its group.
        transaction: The interactive transaction of which the job is a step.
    """

    __slots__ = ("group_commit_wait_deadline", "may_join_group_commit", "transaction")

    group_commit_compatibility_key: ClassVar[str] = "sql"
    requires_group_commit: ClassVar[bool] = False

    def __init__(self, query: Query, arrived: float, seconds: float, may_group: bool = False) -> None:
        super().__init__(query, arrived, seconds)
        self.may_join_group_commit = may_group
        self.group_commit_wait_deadline = 0.0
        self.transaction: InteractiveTransaction | None = None

    def run(self, file: PrimaryDatabaseFile, seconds: float, refusal: Error | None) -> JobResult:
        """Run the job outside a group, within `seconds`.

        `refusal` is the error that currently rejects writes, or None. The job must fail with it rather than write.
        """
        raise NotImplementedError

    def may_run_on_event_loop(self, file: PrimaryDatabaseFile) -> bool:
        """Return whether the job is certain to be short enough to run on the event loop instead of a thread.

        This is not called for a primary that shares a host process with other databases.
        """
        return False

    def create_group_commit(
        self,
        jobs: Sequence[WriteJob],
        file: PrimaryDatabaseFile,
        refusal: Error | None,
        wake: RequeueWaitingJobsCallback,
    ) -> GroupCommit | None:
        """Return the `GroupCommit` that runs `jobs` as one group commit. This job is the first of them.

        Return None if the group lacks a resource, such as a process to run users' Python functions. The jobs
        then wait outside the writer's queue until `wake` is called.
        """
        raise NotImplementedError

    def describe_resource_wait_timeout(self) -> str:
        """Return the error text for a job that timed out waiting for a resource that its group commit needs.

        An example is a child process in which to run users' Python functions.
        """
        raise NotImplementedError

    def add_failure_details(self, failure: Failure, execution: ExecutionResult) -> Failure:
        """Return the error response `failure` unchanged. A subclass can add details from `execution` to it."""
        return failure


WriteJobFactory = Callable[[Query, float, float], WriteJob]
"""Creates the job for a client's query from its arrival time and its timeout, or raises to reject the query."""


class GroupCommit(abc.ABC):
    """Runs jobs in one SQLite transaction, which becomes one log entry. Only `run` is called off the event loop.

    Attributes:
        finished_jobs: The jobs that have a result. The writer requeues all others, so they must have applied nothing.
        jobs_to_run_alone: The requeued jobs that may not join another group.
        rollback_cause: The exception that rolled back the whole group, if `run` caught one.
    """

    def __init__(self, jobs: Sequence[WriteJob]) -> None:
        self.jobs = jobs
        self.finished_jobs: list[tuple[WriteJob, JobResult]] = []
        self.jobs_to_run_alone: list[WriteJob] = []
        self.rollback_cause: Exception | None = None

    @abc.abstractmethod
    def run(self) -> None:
        """Run and commit the jobs. If this raises an `Error`, it is unknown whether the jobs took effect."""

    def take_unstarted_jobs(self) -> Sequence[WriteJob]:
        """Remove and return the unstarted jobs that should go back to the writer's queue, in reverse order.

        The writer polls this while `run` is in progress.
        """
        return ()

    def interrupt(self) -> None:  # noqa: B027 - optional
        """Ask `run` to end early, because the writer has stopped."""

    def close(self) -> None:  # noqa: B027 - optional
        """Release the group's resources, after `run` has ended."""


class InternalWriteJob(WriteJob):
    """A write job that is not a client's query, such as an import. It never joins a group commit.

    Args:
        seconds: The timeout, counted from the job's creation.
        bookmark: A position that the database's log must contain, or "" for no such requirement.
    """

    def __init__(self, seconds: float, bookmark: str = "") -> None:
        super().__init__(Query("", Mode.MANY, (), bookmark, seconds), boottime(), seconds)


class InternalWriteJobRunner(Protocol):
    """The interface through which a feature, such as import, runs an `InternalWriteJob` on a primary.

    `run` and `track_query_once_primary_is_open` raise `NotPrimary` if the primary is not open, or if the
    database id that they are given is not the primary's.
    """

    async def wait_until_primary_is_open(self, seconds: float) -> None:
        """Wait until the starting primary has opened its database, for at most `seconds`."""

    async def run(self, database_id: str, job: InternalWriteJob) -> tuple[JobResult, Bookmark]:
        """Queue a write job. Return its result and bookmark, once every log entry that the job saw is committed."""

    def track_query_once_primary_is_open(self, database_id: str) -> AbstractAsyncContextManager[None]:
        """Return a context manager that waits until the primary is open, and counts its block as a running query.

        A primary that lets its running queries finish before it stops therefore also waits for the block.
        """
