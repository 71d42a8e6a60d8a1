"""The delay from a write to a live query and to a change feed consumer, beside PostgreSQL's LISTEN and NOTIFY.

The delay runs from the start of the write until the last listener has the row's id, so it includes the commit. One
process writes and listens. The systems take turns, and each figure is the median of a round.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import asyncpg
from rich.console import Console
from rich.table import Table

import raylite
from benchmarks.record import Recorder
from benchmarks.systems.postgres import postgres
from benchmarks.workload import TEXT
from raylite.router.background import background

PAUSE_SECONDS = 0.01
"""The pause after each write, in which the listeners begin to wait again."""
WARM_UP_WRITES = 20
NEWEST = "SELECT max(id) FROM t"

Listener = AsyncIterator[object]
"""Yields the id of each new row."""


@dataclass
class Way:
    """One way to learn of a write. `write` returns the new row's id. `listen` returns once its listener is ready."""

    name: str
    write: Callable[[], Awaitable[object]]
    listen: Callable[[], Awaitable[Listener]]


async def raylite_ways() -> list[Way]:
    """Return live queries at the primary and at a replica, and a change feed at a replica."""
    plain, recorded = [await raylite.connect_async(name, create=True) for name in ("plain", "recorded")]
    for database in (plain, recorded):
        await database.exec("CREATE TABLE t (id INTEGER PRIMARY KEY, a INTEGER, b TEXT)")
        session = database.with_session("first-primary")
        async with asyncio.timeout(60):
            while (await session.execute(NEWEST)).meta.served_by_primary:  # noqa: ASYNC110 - a replica is starting
                await asyncio.sleep(0.1)
    await recorded.enable_changes("t")

    def writer(database: raylite.AsyncDatabase) -> Callable[[], Awaitable[object]]:
        insert = database.prepare("INSERT INTO t (a, b) VALUES (1, ?) RETURNING id").bind(TEXT)
        return lambda: insert.first("id")

    async def watch(statement: raylite.AsyncStatement) -> Listener:
        live = statement.watch()
        await anext(live)
        return (result.rows[0][0] async for result in live)

    async def follow() -> Listener:
        feed = recorded.with_session("first-primary").changes(after=(await recorded.change_feed()).cursor)
        await feed._start()
        return (change.new and change.new["id"] async for change in feed)

    return [
        Way("raylite, live query at the primary", writer(plain), lambda: watch(plain.prepare(NEWEST))),
        Way(
            "raylite, live query at a replica",
            writer(plain),
            lambda: watch(plain.with_session("first-primary").prepare(NEWEST)),
        ),
        Way("raylite, change feed at a replica", writer(recorded), follow),
    ]


async def postgres_ways(folder: Path) -> list[Way]:
    """Return NOTIFY with the id as its payload, and NOTIFY followed by a query. Standbys cannot listen."""
    connection = await asyncpg.connect(host=str(folder), user="postgres")
    insert = await connection.prepare(
        "WITH new AS (INSERT INTO t (a, b) VALUES (1, $1) RETURNING id) SELECT id, pg_notify('t', id::text) FROM new"
    )

    async def listen(*, queries: bool) -> Listener:
        own = await asyncpg.connect(host=str(folder), user="postgres")
        newest, payloads = await own.prepare(NEWEST), asyncio.Queue[str]()
        await own.add_listener("t", lambda *notification: payloads.put_nowait(str(notification[-1])))

        async def ids() -> Listener:
            try:
                while True:
                    payload = await payloads.get()
                    yield await newest.fetchval() if queries else int(payload)
            finally:
                await own.close()

        return ids()

    return [
        Way("PostgreSQL, NOTIFY", lambda: insert.fetchval(TEXT), lambda: listen(queries=False)),
        Way(
            "PostgreSQL, NOTIFY and a query",
            lambda: insert.fetchval(TEXT),
            lambda: listen(queries=True),
        ),
    ]


async def one_round(way: Way, listeners: int, writes: int) -> tuple[float, float]:
    """Return the median times until the write is acknowledged and until all listeners have it, in milliseconds."""
    arrivals = asyncio.Queue[tuple[object, float]]()

    async def consume(listener: Listener) -> None:
        async for row_id in listener:
            arrivals.put_nowait((row_id, time.perf_counter()))

    ready = [await way.listen() for _ in range(listeners)]
    tasks = [asyncio.create_task(consume(one)) for one in ready]
    times: list[tuple[float, float]] = []
    try:
        for _ in range(WARM_UP_WRITES + writes):
            await asyncio.sleep(PAUSE_SECONDS * (1 + listeners / 10))
            began = time.perf_counter()
            row_id = await way.write()
            acknowledged = time.perf_counter()
            async with asyncio.timeout(30):
                arrived = [await arrivals.get() for _ in range(listeners)]
            if any(one != row_id for one, _ in arrived):
                raise RuntimeError(f"{way.name}: a listener did not get row {row_id}: {arrived}")
            times.append((acknowledged - began, arrived[-1][1] - began))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    write_seconds, delay_seconds = map(statistics.median, zip(*times[WARM_UP_WRITES:], strict=True))
    return 1000 * write_seconds, 1000 * delay_seconds


async def measure(
    ways: Sequence[Way], rounds: int, writes: int, crowd: int
) -> dict[str, dict[str, list[float]]]:
    """Return each way's figures, one for each round."""
    figures = {way.name: {key: list[float]() for key in ("write_ms", "delay_ms", "crowd_ms")} for way in ways}
    for _ in range(rounds):
        for way in ways:
            write_ms, delay_ms = await one_round(way, 1, writes)
            _, crowd_ms = await one_round(way, crowd, max(1, writes // 4))
            for found, value in zip(figures[way.name].values(), (write_ms, delay_ms, crowd_ms), strict=True):
                found.append(value)
    return figures


def main() -> None:
    """Measure on a new system."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--writes", type=int, default=200, help="in each round")
    parser.add_argument("--crowd", type=int, default=32, help="the number of listeners in the last column")
    recorder = Recorder("watch", parser)
    given, console = recorder.arguments, Console()
    console.print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as name:
        folder = Path(name)
        folder.chmod(0o755)  # PostgreSQL may run as another user
        raylite.init(data_dir=folder / "raylite", placement="dedicated")
        try:
            with postgres(folder) as peer:
                ways = background.run(raylite_ways())
                if peer is not None:
                    ways += background.run(postgres_ways(folder / "postgres"))
                figures = background.run(measure(ways, given.rounds, given.writes, given.crowd))
        finally:
            raylite.shutdown()
    table = Table("Milliseconds until", "acknowledged", "1 listener has it", f"{given.crowd} have it")
    for system, columns in figures.items():
        table.add_row(system, *(f"{statistics.median(values):.2f}" for values in columns.values()))
    console.print(table)
    recorder.save(
        crowd=given.crowd, systems=[{"system": system, **found} for system, found in figures.items()]
    )


if __name__ == "__main__":
    main()
