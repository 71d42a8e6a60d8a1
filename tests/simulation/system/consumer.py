"""A consumer of the change feed beside the random workload. It must rebuild the tables exactly."""

from __future__ import annotations

import asyncio
import contextlib
from random import Random

from tests.simulation.system import callers
from tests.simulation.system.checker import checker
from tests.simulation.system.system import REGIONS, Driver, System
from tests.simulation.system.workload import SECOND, Ledger, Violation, prepared
from tests.support.feed_mirror import Mirror

from raylite.client.database import AsyncDatabase
from raylite.protocol import limits
from raylite.protocol.errors import ChangeCursorError, Error, Unavailable

WRITES = 12
FINAL_SECONDS = 90.0
"""The time within which the consumer must finish, once the database is healthy."""
TRIMMED_SHARE = 0.15
"""The share of runs whose feed is so small that the consumer can fall behind it, and must take a new snapshot."""
TABLES = ("t", "places", "counter", "increments", "items", "parts")
SCHEMA = (
    *callers.SCHEMA,
    "CREATE TABLE IF NOT EXISTS items (id INTEGER PRIMARY KEY, code UNIQUE, qty INTEGER CHECK (qty >= 0))",
    "CREATE TABLE IF NOT EXISTS parts (item REFERENCES items ON DELETE CASCADE, n)",
)
REPLACE = "REPLACE INTO items (id, code, qty) VALUES (abs(?1) % 5, ?1 % 7, 1)"
PARTS = "INSERT INTO parts SELECT id, ? FROM items"
FAILS_HALFWAY = "INSERT INTO items (id, code, qty) VALUES (90, 90, 0), (91, 91, -1)"


class Consumer:
    """Follows the feed of the other workloads' tables, and of two tables that it changes itself in every way.

    It moves between the primary and the replicas, and resumes from the cursor of any change.

    Args:
        system: The system.
        ledger: The ledger of the database.
        rests: Poll instead of waiting, so that the database can hibernate.

    Attributes:
        checked: The number of changes that were applied.
    """

    def __init__(self, system: System, ledger: Ledger, *, rests: bool = False) -> None:
        self._ledger, self._rests = ledger, rests
        self._chance = Random(f"consumer {system.seed}")
        self._is_trimmed = self._chance.random() < TRIMMED_SHARE
        self._driver = system.driver("consumer", self._chance.choice(REGIONS))
        self._mirror: Mirror | None = None
        self._seen: set[int] = set()
        self._is_ending = False
        self.checked = 0
        self._is_enabled = asyncio.Event()
        producer = system.driver("producer", "enam")
        self._producing = producer.start(self._produce(producer, Random(f"producer {system.seed}")))
        self._consuming = self._driver.start(self._consume())

    async def written(self) -> None:
        """Wait until the consumer's own writes have ended."""
        await self._producing

    async def finish(self) -> None:
        """Read the rest of the feed, and compare. Call this when all writes have ended and the database is healthy."""
        self._is_ending = True
        try:
            async with asyncio.timeout(FINAL_SECONDS):
                await self._consuming
        except TimeoutError:
            raise Violation(
                f"the consumer of {self._ledger.name} did not reach the end of the feed"
            ) from None

    async def _produce(self, driver: Driver, chance: Random) -> None:
        database = await prepared(driver, self._ledger.name)
        while not self._is_enabled.is_set():
            with contextlib.suppress(Error):
                await database.batch(
                    [*SCHEMA, "REPLACE INTO items VALUES (1, 1, 1), (2, 2, 2)"], timeout=10.0
                )
                await database.enable_changes(*TABLES, timeout=10.0)
                if self._is_trimmed:
                    await database.set_change_retention(keep_bytes=8000, timeout=10.0)
                self._is_enabled.set()
            await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
        kinds = [*range(WRITES)]
        chance.shuffle(kinds)
        for kind in kinds:
            with contextlib.suppress(Error):
                await _write(database, kind, chance.randrange(1000))
            await asyncio.sleep(chance.uniform(0, 1))

    async def _consume(self) -> None:
        await self._is_enabled.wait()
        databases = [await self._driver.connect(self._ledger.name, region) for region in REGIONS]
        while True:
            try:
                if self._is_ending and self._mirror is not None:
                    if await self._is_complete(databases[0], self._mirror):
                        return
                else:
                    await self._read(self._chance.choice(databases))
            except Unavailable:
                await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
            except ChangeCursorError as error:
                if not (self._is_trimmed and "trimmed" in error.reason):
                    raise
                self._mirror = None

    async def _read(self, database: AsyncDatabase) -> None:
        """Read some changes. A new session knows nothing but the cursor, so its replica can be behind it."""
        chance = self._chance
        if self._mirror is None:
            self._mirror = await Mirror.of_async(await database.with_session("first-primary").snapshot())
        source = database if chance.random() < 0.3 else database.with_session()
        left = chance.randrange(1, 60)
        async for change in source.changes(self._mirror.cursor, follow=not self._rests, idle_timeout=6.0):
            self._apply(self._mirror, change)
            if not (left := left - 1):
                return
        await asyncio.sleep(chance.uniform(0, 15 if self._rests else 1))

    def _apply(self, mirror: Mirror, change) -> None:
        mirror.apply(change)
        self.checked += 1
        if change.ends_transaction:
            found = [row["n"] for row in mirror.rows("t")]
            self._ledger.check(found, "the change feed", self._seen)
            self._seen = set(found)
            if halves := [n for n in found if n >= SECOND and n - SECOND not in self._seen]:
                raise Violation(f"the change feed has half of the transactions {halves}")
        if change.table == "t" and change.new["n"] >= SECOND and not change.ends_transaction:
            raise Violation(f"{change} is the last change of its transaction, but does not say so")

    async def _is_complete(self, database: AsyncDatabase, mirror: Mirror) -> bool:
        """Compare the tables with their rebuilt copies. Return False if a late write has come in between."""
        async for change in database.changes(mirror.cursor, follow=False):
            self._apply(mirror, change)
        results = await database.batch([f"SELECT * FROM {table}" for table in TABLES])
        async for _ in database.changes(mirror.cursor, follow=False):
            return False
        for table, result in zip(TABLES, results, strict=True):
            with checker("the feed rebuilds the tables"):
                mirror.check(table, result.results)
        return True


async def _write(database: AsyncDatabase, kind: int, number: int) -> None:
    match kind:
        case 0:
            await database.execute(f"ALTER TABLE items ADD COLUMN price REAL DEFAULT {number}", timeout=10.0)
        case 1:
            await database.exec(
                f"DELETE FROM parts; {PARTS.replace('?', '0')}; {FAILS_HALFWAY}", timeout=10.0
            )
        case 2:
            await database.executemany(REPLACE, [[number + step] for step in range(3)], timeout=10.0)
        case 3:
            async with database.transaction() as tx:
                for sql in (
                    "UPDATE items SET qty = qty + 1",
                    "SAVEPOINT s",
                    "DELETE FROM items",
                    "ROLLBACK TO s",
                ):
                    await tx.execute(sql, timeout=10.0)
        case 4:  # a group commit that is rolled back and regrouped
            writes = [(REPLACE, [number]), (PARTS, [number]), (FAILS_HALFWAY, []), (PARTS, [number + 1])]
            await asyncio.gather(
                *(database.execute(*one, timeout=10.0) for one in writes), return_exceptions=True
            )
        case 5:
            await database.execute("DELETE FROM items WHERE id = (SELECT min(id) FROM items)", timeout=10.0)
        case _:
            await database.execute(REPLACE if kind % 2 else PARTS, [number], timeout=10.0)
