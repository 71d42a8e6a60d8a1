"""Polls a system for the web UI, and keeps its current status and the load of its databases in the last minutes."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from raylite.client.monitoring.load import (
    ActorQueryRates,
    query_rates_of_all_actors,
)
from raylite.client.monitoring.wording import describe_unresponsive_actor
from raylite.protocol.errors import Error

if TYPE_CHECKING:  # the module imports Ray, and `raylite ui --url` must not
    from raylite.client.monitoring.system import SystemStatus

MAX_LOAD_SAMPLES: Final = 300
"""The number of recent samples of the system's load that the web UI keeps for its charts."""


class QueryLoadSample(msgspec.Struct, frozen=True):
    """The query rates of all sampled primaries, replicas and host actors at one time."""

    unix_time: float
    query_rates_per_actor: Sequence[ActorQueryRates]


class SystemMonitor:
    """Polls the system's status every few seconds, and keeps a history of its load.

    Attributes:
        status: The latest status, or None before the first.
        poll_error: Why the latest poll failed, or "".
        query_load_history: The load samples of the last minutes.
    """

    def __init__(self, fetch_status: Callable[[], SystemStatus], every: float = 2.0) -> None:
        self.status: SystemStatus | None = None
        self.poll_error = ""
        self.query_load_history: deque[QueryLoadSample] = deque(maxlen=MAX_LOAD_SAMPLES)
        self._fetch_status = fetch_status
        self._poll_interval_seconds = every
        self._last_success_at = 0.0

    async def run(self) -> None:
        """Sample the system periodically until the task is cancelled."""
        while True:
            try:
                await self.poll_once()
            except Exception as error:  # nothing awaits this task, so its end would freeze the pages silently
                logging.getLogger(__name__).exception("Polling the system's status failed")
                self.poll_error = f"The figures on this page could not be refreshed: {error!r}"
            await asyncio.sleep(self._poll_interval_seconds)

    async def poll_once(self) -> None:
        """Fetch the system's status once, and record the load since the previous sample."""
        try:
            status = await asyncio.to_thread(self._fetch_status)
        except Error as error:  # for example, the registry is failing over
            self.poll_error = f"The figures on this page could not be refreshed: {error.summary}"
            return
        now = time.monotonic()
        if self.status:
            found = query_rates_of_all_actors(self.status, status, now - self._last_success_at)
            self.query_load_history.append(QueryLoadSample(time.time(), found))
        self.status = status
        self._last_success_at = now
        self.poll_error = ""

    @property
    def problems(self) -> list[str]:
        """A message for each current problem: a failed poll, an unresponsive actor, or one that an actor reports."""
        failed = [self.poll_error] if self.poll_error else []
        if self.status is None:
            return failed
        missing = [describe_unresponsive_actor(one, self.status.starting) for one in self.status.missing]
        said = [f"{one.actor}: {problem}" for one in self.status.actors for problem in one.problems]
        return [*failed, *missing, *said]


def query_load_chart_series(
    history: Iterable[QueryLoadSample], database: str, value: Callable[[ActorQueryRates], float]
) -> dict[str, list[tuple[float, float]]]:
    """Return the load history as chart lines of (Unix time in milliseconds, value) points.

    There is one line for the database's primary and one for each replica. If `database` is "", there is
    one line for each region, summed over all databases.
    """
    found: dict[str, dict[float, float]] = {}
    for sample in history:
        for one in sample.query_rates_per_actor:
            if one.database == database if database else not one.host_actor_name:
                name = f"{one.region} {one.role}" if database else one.region
                line = found.setdefault(name, {})
                line[sample.unix_time] = line.get(sample.unix_time, 0.0) + value(one)
    return {
        name: [(1000 * at, round(y, 3)) for at, y in line.items()] for name, line in sorted(found.items())
    }
