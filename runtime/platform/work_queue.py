"""An actor's background work: periodic jobs and lanes of named work, with retries and the last error in the status."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import islice
from math import inf
from typing import Final

from raylite.policies.backoff import Backoff
from raylite.protocol.errors import Error
from raylite.runtime.platform.retry import back_off
from raylite.runtime.platform.tasks import SpawnTaskCallback, wait_for_event

_MAX_LISTED_PROBLEMS: Final = 10
_JOB_BACKOFF: Final = Backoff(3.0, inf)
"""The pauses after a job's failures. None is longer than the job's usual pause."""

Work = Callable[[str], Awaitable[bool | None]]
"""Does whatever is left to do for a name. It raises an `Error`, or returns False without one, to be retried."""
Pause = float | Callable[[Error | None], float]
"""The seconds between two runs of a job, or a function that derives them from the last run's error."""


class Lane:
    """One kind of work. It has its own limit, so that slow work of another kind cannot delay it.

    Attributes:
        pending: The unfinished names, each with whether it was added again since its last attempt began.
        errors: Why the last attempt failed, by name.
    """

    def __init__(self, work: Work, limit: int, backoff: Backoff, spawn: SpawnTaskCallback) -> None:
        self._work = work
        self._slots = asyncio.Semaphore(limit)
        self._backoff = backoff
        self._spawn_task = spawn
        self.pending: dict[str, bool] = {}
        self.errors: dict[str, str] = {}

    @property
    def is_busy(self) -> bool:
        """Whether a new name would have to wait."""
        return self._slots.locked()

    def add(self, name: str) -> None:
        """Make sure that an attempt begins after this call, and that attempts continue until one succeeds."""
        if name not in self.pending:
            self._spawn_task(self._run(name))
        self.pending[name] = True

    async def _run(self, name: str) -> None:
        failures = 0
        while self.pending[name]:
            try:
                async with self._slots:
                    self.pending[name] = False
                    is_done = await self._work(name) is not False
                self.errors.pop(name, None)
            except Error as error:
                self.errors[name], is_done = error.summary, False
            if not is_done:
                self.pending[name] = True
                await back_off(self._backoff, failures)
                failures += 1
        del self.pending[name]


class Job:
    """Work that is repeated for as long as the actor runs.

    Attributes:
        error: Why the last run failed, or "". A single failure is not reported, because a retry often succeeds.
    """

    def __init__(self, work: Callable[[], Awaitable[object]], seconds: Pause) -> None:
        self._work = work
        self._seconds = seconds
        self._is_due = asyncio.Event()
        self.error = ""

    def run_soon(self) -> None:
        """Make sure that a run begins after this call, without the pause."""
        self._is_due.set()

    async def run(self, delay_seconds: float) -> None:
        """Repeat the work until cancelled."""
        if delay_seconds:
            await wait_for_event(self._is_due, delay_seconds)
        failures = 0
        while True:
            self._is_due.clear()
            try:
                await self._work()
            except Error as error:
                self.error = error.summary if failures else ""
                pause = min(_JOB_BACKOFF.delay_seconds(failures, 1), self._seconds_after(error))
                failures += 1
            else:
                self.error, failures = "", 0
                pause = self._seconds_after(None)
            await wait_for_event(self._is_due, pause)

    def _seconds_after(self, error: Error | None) -> float:
        return self._seconds(error) if callable(self._seconds) else self._seconds


class WorkQueue:
    """Creates the lanes and jobs, and reports their errors. `spawn` starts a background task of the actor."""

    def __init__(self, spawn: SpawnTaskCallback) -> None:
        self.spawn = spawn
        self._lanes: list[tuple[str, Lane]] = []
        self._jobs: list[tuple[str, Job]] = []

    def lane(self, failure: str, work: Work, limit: int, backoff: Backoff) -> Lane:
        """Return a new lane. `failure` begins its lines in the status, with a replacement field for the name."""
        self._lanes.append((failure, lane := Lane(work, limit, backoff, self.spawn)))
        return lane

    def every(
        self, seconds: Pause, work: Callable[[], Awaitable[object]], failure: str, delay_seconds: float = 0.0
    ) -> Job:
        """Run `work` after `delay_seconds`, and again `seconds` after each run has ended, or sooner after an `Error`.

        `failure` begins its line in the status.
        """
        self._jobs.append((failure, job := Job(work, seconds)))
        self.spawn(job.run(delay_seconds))
        return job

    @property
    def problem_messages(self) -> list[str]:
        """The last errors of the work that is being retried."""
        found = [f"{failure}: {job.error}" for failure, job in self._jobs if job.error]
        for failure, lane in self._lanes:
            listed = islice(lane.errors.items(), _MAX_LISTED_PROBLEMS)
            found += [f"{failure.format(name)}: {why}" for name, why in listed]
            if (hidden := len(lane.errors) - _MAX_LISTED_PROBLEMS) > 0:
                found[-1] += f" ({hidden:,} more are being retried)"
        return found
