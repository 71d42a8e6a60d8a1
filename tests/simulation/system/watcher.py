"""A live query beside the random workload. It checks the order of its results, and that the final state arrives."""

from __future__ import annotations

import asyncio
from random import Random

from tests.simulation.system.system import REGIONS, System
from tests.simulation.system.workload import Ledger, Violation, prepared

from raylite.protocol.errors import Unavailable

SHARE = 0.4
"""The share of runs that have a watcher."""
FINAL_SECONDS = 30.0
"""The time within which the final state must arrive, once the database is healthy."""
SQL = "SELECT n FROM t ORDER BY n"


class Watcher:
    """Watches the table of a ledger, to which the workload only adds rows. The seed decides whether and how.

    Args:
        system: The system.
        ledger: The ledger of the database to watch.
        calm: No fault may make the live query fail.
    """

    def __init__(self, system: System, ledger: Ledger, *, calm: bool = False) -> None:
        self._system, self._ledger, self._calm = system, ledger, calm
        self._chance = Random(f"watcher {system.seed}")
        self.rows: list[int] | None = None
        self._task: asyncio.Task[None] | None = None
        if self._chance.random() < SHARE:
            self._driver = system.driver("watcher", self._chance.choice(REGIONS))
            self._task = self._driver.start(self._watch())

    async def finish(self) -> None:
        """Wait for the final state, and stop. Call this when all writes have ended and the database is healthy."""
        if self._task is None:
            return
        try:
            async with asyncio.timeout(FINAL_SECONDS):
                while not self._task.done() and self.rows != await self._driver.start(self._final_rows()):
                    await asyncio.sleep(0.5)
        except TimeoutError:
            raise Violation(f"the live query of {self._ledger.name} stayed at {self.rows}") from None
        if self._task.done():
            self._task.result()
            raise Violation(f"the live query of {self._ledger.name} ended")
        self._task.cancel()
        await asyncio.wait([self._task])

    async def _final_rows(self) -> list[int]:
        while True:
            try:
                database = await self._driver.connect(self._ledger.name)
                return [row[0] for row in await database.prepare(SQL).raw()]
            except Unavailable:
                await asyncio.sleep(0.5)

    async def _watch(self) -> None:
        chance, ledger, bookmark = self._chance, self._ledger, ""
        database = await prepared(self._driver, ledger.name)
        # A session's first result must come from a state that has the table.
        queries = database if chance.random() < 0.3 else database.with_session("first-primary")
        live, longest_pause = queries.prepare(SQL).watch(), chance.choice((0.0, 0.0, 1.0, 8.0))
        if self._system.settings.hibernate_seconds:  # the database can hibernate only during a pause
            longest_pause = 8.0
        while True:
            try:
                result = await anext(live)
            except Unavailable:
                if self._calm:
                    raise
                continue
            rows = [row[0] for row in result.rows]
            ledger.check(rows, "a live query", set(self.rows or ()))
            if rows == self.rows:
                raise Violation(f"a live query of {ledger.name} repeated the result {rows}")
            if result.bookmark < bookmark:
                raise Violation(
                    f"a live query of {ledger.name} went back from {bookmark} to {result.bookmark}"
                )
            self.rows, bookmark = rows, result.bookmark
            await asyncio.sleep(chance.uniform(0, longest_pause))
