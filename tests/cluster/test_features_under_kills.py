"""The change feed, `db.call` and live queries keep their promises while the primary is killed every 3 s."""

import asyncio
import contextlib
import os
import random
import signal

from tests.support.feed_mirror import Mirror
from tests.support.writers import send

import raylite
from raylite.protocol.system import primary_actor_name
from raylite.router.background import background

KILLS, PAUSE_SECONDS = int(os.environ.get("RAYLITE_KILLS", "5")), 3.0
WRITERS, CALLERS = 4, 4
TABLES = ("counter", "items", "parts")
SCHEMA = """
    CREATE TABLE counter (n INTEGER);
    INSERT INTO counter VALUES (0);
    CREATE TABLE items (id INTEGER PRIMARY KEY, code UNIQUE, qty INTEGER CHECK (qty < 5));
    CREATE TABLE parts (item REFERENCES items ON DELETE CASCADE, n);
"""
WRITES = (
    "REPLACE INTO items (id, code, qty) VALUES (?1 % 20, ?1 % 31, 0)",
    "INSERT INTO parts SELECT id, ?1 FROM items WHERE id % 5 = ?1 % 5",
    "UPDATE items SET qty = qty + 1 WHERE id % 3 = ?1 % 3",
    "DELETE FROM items WHERE id = ?1 % 20",
)


async def write(database, chance, stop):
    """Write with conflicts, cascades, savepoints and rollbacks."""
    while not stop.is_set():
        first, second, third = [(chance.choice(WRITES), [chance.randrange(1000)]) for _ in range(3)]
        with contextlib.suppress(raylite.Error):
            if chance.random() < 0.7:
                await database.execute(*first)
            else:
                async with database.transaction() as tx:
                    for statement in (first, ["SAVEPOINT s"], second, ["ROLLBACK TO s"], third):
                        await tx.execute(*statement)
        await asyncio.sleep(0.01)


async def call(database, returned, stop):
    def increment(tx):  # a local function travels by value, so the worker need not import this module
        value = tx.prepare("SELECT n FROM counter").first("n") + 1
        tx.execute("UPDATE counter SET n = ?", [value])
        return value

    while not stop.is_set():
        returned.append(await database.call(increment, timeout=60))
        await asyncio.sleep(0.01)


async def consume(changes, mirror, increments):
    async for change in changes:
        mirror.apply(change)
        if change.table == "counter":
            increments.append(change.new["n"])
            assert change.ends_transaction


async def watch(source, seen):
    async for result in source.prepare("SELECT n FROM counter").watch(timeout=60):
        seen.append((result[0]["n"], result.bookmark))


def test_feed_calls_and_live_queries_survive_a_kill_every_three_seconds(database):
    database.exec(SCHEMA)
    database.enable_changes(*TABLES)

    async def main():
        here, stop, returned = await raylite.connect_async(database.name), asyncio.Event(), []
        far = await raylite.connect_async(database.name, region="apac")
        consumers, watchers, readers = [], [], []
        for source in (here, far.with_session("first-primary")):
            mirror = await Mirror.of_async(await source.snapshot())
            consumers.append((source.changes(mirror.cursor, timeout=60), mirror, []))
            watchers.append([])
            readers += map(asyncio.create_task, (consume(*consumers[-1]), watch(source, watchers[-1])))
        async with asyncio.TaskGroup() as group:
            for number in range(WRITERS):
                group.create_task(write(here, random.Random(number), stop))
            for _ in range(CALLERS):
                group.create_task(call(here, returned, stop))
            killed = set()
            for kill in range(KILLS):
                await asyncio.sleep(PAUSE_SECONDS)
                if kill == 1:
                    with contextlib.suppress(raylite.Error):
                        await here.execute("ALTER TABLE items ADD COLUMN price REAL DEFAULT 2")
                killed.add(await send(primary_actor_name(database.name), signal.SIGKILL))
            await asyncio.sleep(PAUSE_SECONDS)
            stop.set()

        expected, end = [*range(1, len(returned) + 1)], (await here.change_feed()).cursor
        assert sorted(returned) == expected != []
        async with asyncio.timeout(60):
            while True:
                for reader in readers:
                    assert not reader.done(), reader.result()
                is_watched = all(seen and seen[-1][0] == len(returned) for seen in watchers)
                if is_watched and all(mirror.cursor >= end for _, mirror, _ in consumers):
                    break
                await asyncio.sleep(0.1)
        for reader in readers:
            reader.cancel()
        await asyncio.gather(*readers, return_exceptions=True)

        for _, mirror, increments in consumers:
            assert increments == expected
            for table in TABLES:
                mirror.check(table, (await here.execute(f"SELECT * FROM {table}")).results)
        for seen in watchers:
            values, bookmarks = zip(*seen, strict=True)
            assert ([*values], [*bookmarks]) == (sorted(set(values)), sorted(bookmarks))
        assert len(killed) == KILLS
        print(
            f"{KILLS} kills, {len(returned)} increments, {[len(seen) for seen in watchers]} live results, changes:",
            {changes.served_by: mirror.applied for changes, mirror, _ in consumers},
        )

    background.run(main())
