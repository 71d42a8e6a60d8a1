"""The write jobs that run a client's SQL, alone or in a group commit."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raylite.actors.sqlite.authorizer import may_use_statement_cache
from raylite.actors.sqlite.execution import GroupCommitRolledBack
from raylite.actors.writer.file import JobResult, PrimaryDatabaseFile
from raylite.actors.writer.jobs import GroupCommit, RequeueWaitingJobsCallback, WriteJob
from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.query import Mode, Query

_QUERY_MODES_ALLOWING_GROUP_COMMIT: Final = (Mode.RUN, Mode.BATCH)


class QueryJob(WriteJob):
    """The write job for a query that may write, a step of an interactive transaction, or an idempotency key lookup."""

    __slots__ = ("_should_record_plan",)

    def __init__(self, query: Query, arrived: float, seconds: float) -> None:
        # A retry runs alone, because its outcome is stored even if it changes nothing.
        may_group = (
            query.mode in _QUERY_MODES_ALLOWING_GROUP_COMMIT
            and not (query.transaction or query.repeated)
            and all(may_use_statement_cache(one.sql) for one in query.statements)
        )
        super().__init__(query, arrived, seconds, may_group)
        self._should_record_plan = False

    def run(self, file: PrimaryDatabaseFile, seconds: float, refusal: Error | None) -> JobResult:
        """Run the query or, if the client only asks whether a write took effect, look up its idempotency key."""
        query = self.query
        if query.mode is Mode.SETTLE:
            return file.resolve_in_doubt_write(query)
        result = file.run_query(query, seconds, refusal, self.cursor)
        if self._should_record_plan and result.execution_result.error is None:
            file.engine.record_successful_query(query)
        return result

    def may_run_on_event_loop(self, file: PrimaryDatabaseFile) -> bool:
        """Return whether the query is known to be short enough to run on the event loop instead of a thread.

        That holds for a statement whose plan has no loop, trigger or function call, and for the COMMIT of a few
        such statements. Any other statement is marked so that `run` records its plan for the next time.
        """
        query = self.query
        transaction = self.transaction
        if transaction is not None and query.mode is Mode.COMMIT:
            return transaction.may_commit_on_event_loop
        is_point = file.engine.is_point_query(query)
        self._should_record_plan = not is_point
        if transaction is not None and not (is_point and query.step < limits.MAX_GROUP_COMMIT_QUERIES):
            transaction.may_commit_on_event_loop = False
        return is_point

    def create_group_commit(
        self,
        jobs: Sequence[WriteJob],
        file: PrimaryDatabaseFile,
        refusal: Error | None,
        wake: RequeueWaitingJobsCallback,
    ) -> GroupCommit:
        """Return a `QueryGroupCommit` that commits the queries of `jobs` in one transaction."""
        return QueryGroupCommit(jobs, file)


class QueryGroupCommit(GroupCommit):
    """Commits several queries in one transaction.

    A query that fails or is slow is requeued to run alone, and the others form new groups.
    """

    def __init__(self, jobs: Sequence[WriteJob], file: PrimaryDatabaseFile) -> None:
        super().__init__(jobs)
        self._file = file

    def run(self) -> None:
        """Commit all queries or none."""
        try:
            results = self._file.commit_group(
                [job.query for job in self.jobs], limits.SLOW_QUERY_THRESHOLD_SECONDS
            )
        except GroupCommitRolledBack as error:
            self.rollback_cause = error
            self.jobs_to_run_alone = [
                job for job in self.jobs if error.failed_query is None or error.failed_query is job.query
            ]
        else:
            self.finished_jobs = [*zip(self.jobs, results, strict=True)]
