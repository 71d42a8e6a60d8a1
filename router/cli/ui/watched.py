"""Sample a system for the web pages: its current status, and the load of its databases in the last minutes."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from raylite.policies.catalogue import DatabaseEntry, DatabasePage
from raylite.policies.errors import Error
from raylite.policies.hosting import is_copy
from raylite.policies.patterns import containing
from raylite.policies.status import ActorStatus, with_current_lag
from raylite.policies.system import database_of
from raylite.router.cli.printing.wording import not_responding, runs_in
from raylite.router.cli.session import SystemStatus
from raylite.router.cli.status.top import Load, Rate, loads, system_rates

KEPT: Final = 300
"""The number of load samples that are kept."""
SHOWN: Final = 200
"""The number of databases that a page lists at once. A search or the next page finds the others."""
_FOLLOWED: Final = 32
"""The number of recently viewed databases that are sampled even if they are not among a host's busiest."""


class Look(msgspec.Struct, frozen=True):
    """The rates of all sampled actors at one time. `at` is a Unix timestamp."""

    at: float
    rates: Sequence[Rate]


class Listing(msgspec.Struct, frozen=True):
    """One page of the list of databases.

    Attributes:
        rows: The load of each database, and where it runs.
        next_after: The name after which the next page starts, or "" on the last page.
    """

    rows: list[tuple[Load, str]]
    next_after: str


class Watched:
    """Polls the system's status every few seconds, and keeps a history of its load.

    Attributes:
        status: The latest status.
        problem: Why the latest poll failed, or "".
        looks: The load samples of the last minutes.
    """

    def __init__(
        self,
        ask: Callable[[Sequence[str]], SystemStatus],
        page: Callable[[str, int, str], DatabasePage],
        every: float = 2.0,
    ) -> None:
        self.status = SystemStatus((), (), 0)
        self._followed: deque[str] = deque(maxlen=_FOLLOWED)
        self.problem = ""
        self.looks: deque[Look] = deque(maxlen=KEPT)
        self._ask, self._page, self._every = ask, page, every
        self._looked_at, self._count = 0.0, 0

    async def run(self) -> None:
        """Sample the system periodically until the task is cancelled."""
        while True:
            await self.look()
            await asyncio.sleep(self._every)

    async def look(self) -> None:
        """Fetch the system's status once, and record the load since the previous sample."""
        try:
            status = await asyncio.to_thread(self._ask, tuple(self._followed))
        except Error as error:  # for example, the registry is failing over
            self.problem = f"The figures on this page could not be refreshed: {error.summary}"
            return
        now = time.monotonic()
        if self._count:
            found = system_rates(self.status, status, now - self._looked_at)
            self.looks.append(Look(time.time(), found))
        self.status, self._looked_at, self.problem = status, now, ""
        self._count += 1

    @property
    def problems(self) -> list[str]:
        """The messages of all current problems."""
        missing = [not_responding(one, self.status.starting) for one in self.status.missing]
        said = [f"{one.actor}: {problem}" for one in self.status.actors for problem in one.problems]
        return [*([self.problem] if self.problem else []), *missing, *said]

    async def listing(self, part: str = "", after: str = "") -> Listing:
        """Return a page of the databases whose names contain `part`. The first page starts with the busiest ones."""
        entries: Sequence[DatabaseEntry] = ()
        with suppress(Error):  # `look` reports that the registry does not respond
            entries = (await asyncio.to_thread(self._page, containing(part), SHOWN + 1, after)).entries
        entries, has_more = entries[:SHOWN], len(entries) > SHOWN
        sampled = [one for one in (self.looks[-1].rates if self.looks else ()) if one.role != "host"]
        places = {
            one.database: runs_in(one.host, asleep=False) for one in sampled if one.role == "primary"
        } | {one.name: runs_in(one.route.primary.host, asleep=one.asleep) for one in entries}
        measured = {one.database: one for one in loads(sampled) if part in one.database}
        found = {} if after else dict([*measured.items()][:SHOWN])
        for one in entries:
            found.setdefault(one.name, measured.get(one.name) or Load(one.name)).region = one.region
        rows = [(one, places.get(one.database, "")) for one in found.values()]
        return Listing(rows, entries[-1].name if has_more else "")

    def copies(self, database: str) -> list[ActorStatus]:
        """Return the last status of a database's primary and replicas, and include them in the next samples."""
        if database not in self._followed:
            self._followed.append(database)
        guests = (one for some in self.status.guests.values() for one in some)
        found = (one for one in (*self.status.actors, *guests) if is_copy(one.actor))
        return [*with_current_lag(one for one in found if database_of(one.actor) == database)]

    def series(self, database: str, value: Callable[[Rate], float]) -> dict[str, list[tuple[float, float]]]:
        """Return chart lines of (Unix time in milliseconds, value) points.

        A database gets one line for its primary and one for each replica. "" gives one line for each region, summed
        over all databases.
        """
        found: dict[str, dict[float, float]] = {}
        for look in self.looks:
            for one in look.rates:
                if one.database == database if database else not one.host:
                    name = f"{one.region} {one.role}" if database else one.region
                    line = found.setdefault(name, {})
                    line[look.at] = line.get(look.at, 0.0) + value(one)
        return {
            name: [(1000 * at, round(y, 3)) for at, y in line.items()] for name, line in sorted(found.items())
        }
