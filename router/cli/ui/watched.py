"""A system as a page shows it: how it is now, and what its databases did in the last minutes."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.errors import Error
from raylite.router.cli.session import SystemStatus
from raylite.router.cli.top import Load, Rate, loads, rates
from raylite.router.cli.wording import not_responding

KEPT: Final = 300
"""Looks at the system that are remembered."""
SHOWN: Final = 200
"""Databases that a page lists at once; a search finds the others."""
_LISTED_EVERY: Final = 5
"""The catalogue is read with every so manieth look: it may have many thousand databases."""


class Look(msgspec.Struct, frozen=True):
    """What all copies did around a moment. at: seconds since 1970."""

    at: float
    rates: Sequence[Rate]


class Watched:
    """Asks for all of it every few seconds. status, databases: as they were last; problem: why that was not now, or "";
    looks: the last minutes."""

    def __init__(
        self, ask: Callable[[], SystemStatus], list_all: Callable[[], list[DatabaseEntry]], every: float = 2.0
    ) -> None:
        self.status = SystemStatus((), (), 0)
        self.databases: dict[str, DatabaseEntry] = {}
        self.problem = ""
        self.looks: deque[Look] = deque(maxlen=KEPT)
        self._ask, self._list_all, self._every = ask, list_all, every
        self._looked_at, self._count = 0.0, 0

    async def run(self) -> None:
        """Until it is cancelled."""
        while True:
            await self.look()
            await asyncio.sleep(self._every)

    async def look(self) -> None:
        """Once."""
        try:
            status = await asyncio.to_thread(self._ask)
            if not self._count % _LISTED_EVERY:
                self.databases = {one.name: one for one in await asyncio.to_thread(self._list_all)}
        except Error as error:  # the registry is failing over, say
            self.problem = f"The figures on this page could not be refreshed: {error.summary}"
            return
        now = time.monotonic()
        if self._count:
            found = rates(self.status.actors, status.actors, now - self._looked_at)
            self.looks.append(Look(time.time(), found))
        self.status, self._looked_at, self.problem = status, now, ""
        self._count += 1

    @property
    def problems(self) -> list[str]:
        """All that is wrong, in words."""
        missing = [not_responding(one) for one in self.status.missing]
        said = [f"{one.actor}: {problem}" for one in self.status.actors for problem in one.problems]
        return [*([self.problem] if self.problem else []), *missing, *said]

    def busiest(self, part: str = "") -> list[Load]:
        """The databases whose names have this part, those that do something first; at most SHOWN."""
        found = loads(self.looks[-1].rates if self.looks else ())
        awake = {one.database for one in found}
        found += [Load(name, one.region) for name, one in sorted(self.databases.items()) if name not in awake]
        return [one for one in found if part in one.database][:SHOWN]

    def series(self, database: str, value: Callable[[Rate], float]) -> dict[str, list[tuple[float, float]]]:
        """By copy, or by region for all databases together (""): moments, milliseconds since 1970, and values."""
        found: dict[str, dict[float, float]] = {}
        for look in self.looks:
            for one in look.rates:
                if database in ("", one.database):
                    name = f"{one.region} {one.role}" if database else one.region
                    line = found.setdefault(name, {})
                    line[look.at] = line.get(look.at, 0.0) + value(one)
        return {
            name: [(1000 * at, round(y, 3)) for at, y in line.items()] for name, line in sorted(found.items())
        }
