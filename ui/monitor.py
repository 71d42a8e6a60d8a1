"""Polls a system for the web UI, and keeps its current status and the load of its databases in the last minutes."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from raylite.client.admin.by_registry import RegistryAdmin
from raylite.client.admin.port import Admin
from raylite.client.catalogue import joined_runtime
from raylite.client.monitoring.load import (
    ActorQueryRates,
    DatabaseQueryLoad,
    query_load_per_database,
    query_rates_of_all_actors,
)
from raylite.client.monitoring.system import SystemStatus
from raylite.client.monitoring.wording import describe_primary_placement, describe_unresponsive_actor
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseInfo
from raylite.protocol.errors import Error
from raylite.protocol.hosting import is_primary_or_replica
from raylite.protocol.operations import ListDatabases
from raylite.protocol.patterns import glob_for_names_containing
from raylite.protocol.status import ActorStatus, with_zero_lag_if_caught_up
from raylite.protocol.system import database_of_actor

MAX_LOAD_SAMPLES: Final = 300
"""The number of recent samples of the system's load that the web UI keeps for its charts."""
DATABASES_PER_PAGE: Final = 200
"""The number of databases that a page lists at once. A search or the next page finds the others."""
_MAX_RECENTLY_VIEWED_DATABASES: Final = 32
"""The number of recently viewed databases that are sampled even if they are not among a host's busiest."""


class QueryLoadSample(msgspec.Struct, frozen=True):
    """The query rates of all sampled primaries, replicas and host actors at one time."""

    unix_time: float
    query_rates_per_actor: Sequence[ActorQueryRates]


class DatabaseListPage(msgspec.Struct, frozen=True):
    """One page of the list of databases.

    Attributes:
        rows: The load of each database, and where it runs.
        next_page_cursor: The name after which the next page starts, or "" on the last page.
    """

    rows: list[tuple[DatabaseQueryLoad, str]]
    next_page_cursor: str


class SystemMonitor:
    """Polls the system's status every few seconds, and keeps a history of its load.

    Attributes:
        status: The latest status.
        polled_databases: The viewed databases that the latest status was asked to include.
        poll_error: Why the latest poll failed, or "".
        query_load_history: The load samples of the last minutes.
    """

    def __init__(
        self,
        fetch_status: Callable[[Sequence[str]], SystemStatus],
        admin: Admin | None = None,
        every: float = 2.0,
    ) -> None:
        self.status = SystemStatus((), (), 0)
        self._recently_viewed: deque[str] = deque(maxlen=_MAX_RECENTLY_VIEWED_DATABASES)
        self.polled_databases: tuple[str, ...] = ()
        self.poll_error = ""
        self.query_load_history: deque[QueryLoadSample] = deque(maxlen=MAX_LOAD_SAMPLES)
        self._fetch_status = fetch_status
        self._admin = admin or RegistryAdmin(joined_runtime)
        self._poll_interval_seconds = every
        self._last_success_at = 0.0
        self._success_count = 0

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
        viewed = tuple(self._recently_viewed)
        try:
            status = await asyncio.to_thread(self._fetch_status, viewed)
        except Error as error:  # for example, the registry is failing over
            self.poll_error = f"The figures on this page could not be refreshed: {error.summary}"
            return
        now = time.monotonic()
        if self._success_count:
            found = query_rates_of_all_actors(self.status, status, now - self._last_success_at)
            self.query_load_history.append(QueryLoadSample(time.time(), found))
        self.status = status
        self._last_success_at = now
        self.poll_error = ""
        self.polled_databases = viewed
        self._success_count += 1

    @property
    def problems(self) -> list[str]:
        """A message for each current problem: a failed poll, an unresponsive actor, or one that an actor reports."""
        missing = [describe_unresponsive_actor(one, self.status.starting) for one in self.status.missing]
        said = [f"{one.actor}: {problem}" for one in self.status.actors for problem in one.problems]
        return [*([self.poll_error] if self.poll_error else []), *missing, *said]

    async def list_databases(self, part: str = "", after: str = "") -> DatabaseListPage:
        """Return a page of the databases whose names contain `part`. The first page starts with the busiest ones."""
        entries: Sequence[DatabaseInfo] = ()
        listing = ListDatabases(glob_for_names_containing(part), after, DATABASES_PER_PAGE + 1)
        with suppress(Error, TimeoutError):  # `poll_once` reports that the registry does not respond
            async with asyncio.timeout(limits.ACTOR_CALL_TIMEOUT_SECONDS):
                entries = (await self._admin.send(listing)).databases
        has_more = len(entries) > DATABASES_PER_PAGE
        entries = entries[:DATABASES_PER_PAGE]
        sampled = [
            one
            for one in (self.query_load_history[-1].query_rates_per_actor if self.query_load_history else ())
            if one.role != "host"
        ]
        places = {
            one.database: describe_primary_placement(one.host_actor_name, asleep=False)
            for one in sampled
            if one.role == "primary"
        } | {one.name: describe_primary_placement(one.host, asleep=one.asleep) for one in entries}
        measured = {one.database: one for one in query_load_per_database(sampled) if part in one.database}
        found = {} if after else dict([*measured.items()][:DATABASES_PER_PAGE])
        for one in entries:
            found.setdefault(
                one.name, measured.get(one.name) or DatabaseQueryLoad(one.name)
            ).region = one.region
        rows = [(one, places.get(one.database, "")) for one in found.values()]
        return DatabaseListPage(rows, entries[-1].name if has_more else "")

    def primary_and_replica_statuses(self, database: str) -> list[ActorStatus]:
        """Return the last polled status of a database's primary and replicas, and make later polls include them."""
        if database not in self._recently_viewed:
            self._recently_viewed.append(database)
        guests = (one for some in self.status.guests.values() for one in some)
        found = (one for one in (*self.status.actors, *guests) if is_primary_or_replica(one.actor))
        return [*with_zero_lag_if_caught_up(one for one in found if database_of_actor(one.actor) == database)]

    def query_load_chart_series(
        self, database: str, value: Callable[[ActorQueryRates], float]
    ) -> dict[str, list[tuple[float, float]]]:
        """Return the load history as chart lines of (Unix time in milliseconds, value) points.

        There is one line for the database's primary and one for each replica. If `database` is "", there is
        one line for each region, summed over all databases.
        """
        found: dict[str, dict[float, float]] = {}
        for sample in self.query_load_history:
            for one in sample.query_rates_per_actor:
                if one.database == database if database else not one.host_actor_name:
                    name = f"{one.region} {one.role}" if database else one.region
                    line = found.setdefault(name, {})
                    line[sample.unix_time] = line.get(sample.unix_time, 0.0) + value(one)
        return {
            name: [(1000 * at, round(y, 3)) for at, y in line.items()] for name, line in sorted(found.items())
        }
