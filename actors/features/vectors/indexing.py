"""Run the steps of the vector indexer between a primary's writes."""

from __future__ import annotations

import asyncio
from typing import Final

from raylite.actors.features.vectors.extension import VectorExtension
from raylite.actors.features.vectors.functions import IndexerStatus, indexer_status_by_path
from raylite.actors.writer.file import JobResult, PrimaryDatabaseFile
from raylite.actors.writer.jobs import InternalWriteJob, InternalWriteJobRunner
from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.protocol.database_limits import describe_exceeded_limit
from raylite.protocol.errors import Error
from raylite.runtime.platform import machine
from raylite.runtime.platform.tasks import SpawnTaskCallback, wait_for_event

_INDEX_STEP_RETRY_BACKOFF: Final = Backoff(0.05, 60.0)
_MAX_INDEX_STEP_ATTEMPTS: Final = 14
"""How often a failing step of vector index maintenance is tried, which takes about three minutes in all.

Endless retries would keep the database from hibernating.
"""


class IndexMaintenanceStepJob(InternalWriteJob):
    """One step of the vector indexer, in its own transaction."""

    def run(self, file: PrimaryDatabaseFile, seconds: float, refusal: Error | None) -> JobResult:
        return file.run_on_write_connection(
            lambda engine: engine.get_extension(VectorExtension).run_index_maintenance_step(seconds, refusal)
        )


class VectorIndexScheduler:
    """Queues the vector indexer's steps one at a time as writes, so that clients' writes run between them."""

    def __init__(
        self,
        database_id: str,
        file: PrimaryDatabaseFile,
        runner: InternalWriteJobRunner,
        spawn: SpawnTaskCallback,
    ) -> None:
        self._database_id = database_id
        self._job_runner = runner
        self._spawn_task = spawn
        self._file = file
        self._is_running = False
        self._restart_event = asyncio.Event()
        self._status = indexer_status_by_path[str(file.database_path)] = IndexerStatus()

    @property
    def is_idle(self) -> bool:
        """Whether no step is running or waiting, and none has been given up because of a limit."""
        return not (self._is_running or self._status.stall_reason)

    @property
    def _extension(self) -> VectorExtension:
        return self._file.engine.get_extension(VectorExtension)  # a reopened file has a new engine

    def start_if_needed(self) -> None:
        """Start the background indexing task if the indexer has work and the task is not running."""
        extension = self._extension
        if extension.has_new_request:
            self.restart()
        elif extension.has_indexing_work and not self._is_running:
            self._is_running = True
            self._spawn_task(self._run_index_steps_until_done())

    def restart(self) -> None:
        """Forget earlier failures and continue at once, because the database's limits or the requests have changed."""
        if not self._file.has_engine:  # the primary has slept, so the indexer had nothing to do
            return
        self._status.stall_reason = ""
        self._extension.has_new_request = False
        self._restart_event.set()
        self.start_if_needed()

    async def _run_index_steps_until_done(self) -> None:
        failures = 0
        try:
            while self._extension.has_indexing_work and failures < _MAX_INDEX_STEP_ATTEMPTS:
                self._restart_event.clear()
                error = await self._run_index_step()
                if not self._restart_event.is_set():
                    self._status.stall_reason = describe_exceeded_limit(error)
                if error is not None:
                    seconds = _INDEX_STEP_RETRY_BACKOFF.delay_seconds(
                        failures, machine.current_machine.random()
                    )
                    await wait_for_event(self._restart_event, seconds)
                failures = 0 if error is None or self._restart_event.is_set() else failures + 1
        finally:
            self._is_running = False

    async def _run_index_step(self) -> Error | None:
        """Run one step of the vector indexer, and return its error, if any.

        Searches stay correct after a failure, because they also read the rows that are not indexed.
        """
        try:
            result, _ = await self._job_runner.run(
                self._database_id, IndexMaintenanceStepJob(limits.IMPORT_EXPORT_TIMEOUT_SECONDS)
            )
        except Error as error:
            return error
        return result.execution_result.error
