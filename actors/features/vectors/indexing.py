"""Run the steps of the vector indexer between a primary's writes."""

from __future__ import annotations

import asyncio
from typing import Final

from raylite.actors.features.vectors.extension import VectorExtension
from raylite.actors.platform import machine
from raylite.actors.service.service import SpawnTask
from raylite.actors.writer.file import JobResult, PrimaryFile
from raylite.actors.writer.jobs import FileJob, JobRunner
from raylite.policies import limits
from raylite.policies.backoff import Backoff
from raylite.policies.errors import Error

_RETRY: Final = Backoff(0.05, 60.0)
_MAX_ATTEMPTS: Final = 14
"""Attempts at a failing index step, about three minutes in all. Endless retries would prevent hibernation."""


class IndexStepJob(FileJob):
    """One step of the vector indexer, in its own transaction."""

    def run(self, file: PrimaryFile, seconds: float, refusal: Error | None) -> JobResult:
        """Run one bounded step of vector index maintenance on the primary's file."""
        return file.apply(lambda engine: engine.extension(VectorExtension).run_index_step(seconds, refusal))


class VectorIndexScheduler:
    """Queues the vector indexer's steps one at a time as writes, so that clients' writes run between them."""

    def __init__(self, database_id: str, file: PrimaryFile, runner: JobRunner, spawn: SpawnTask) -> None:
        self._database_id, self._runner, self._spawn = database_id, runner, spawn
        self._vector_extension = file.engine.extension(VectorExtension)
        self._is_running = False

    def start_if_needed(self) -> None:
        """Start the background indexing task if the indexer has work and the task is not running."""
        if self._vector_extension.is_due and not self._is_running:
            self._is_running = True
            self._spawn(self._work())

    async def _work(self) -> None:
        failures = 0
        try:
            while self._vector_extension.is_due and failures < _MAX_ATTEMPTS:
                if await self._step():
                    failures = 0
                else:
                    await asyncio.sleep(_RETRY.delay(failures, machine.here.random()))
                    failures += 1
        finally:
            self._is_running = False

    async def _step(self) -> bool:
        """Run one step of the vector indexer, and return whether it succeeded.

        Searches stay correct after a failure, because they also read the rows that are not indexed.
        """
        try:
            result, _ = await self._runner.run(self._database_id, IndexStepJob(limits.TRANSFER_SECONDS))
        except Error:
            return False
        return result.execution.error is None
