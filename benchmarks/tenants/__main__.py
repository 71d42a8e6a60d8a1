"""The cost of a database among many, with default settings, beside PostgreSQL with five standbys.

The first databases get dedicated actors, and count as part of the base. The tenants after them run in hosts.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from statistics import median

from rich.console import Console

import raylite
from benchmarks.peers import postgres
from benchmarks.record import Recorder
from benchmarks.tenants import faults
from benchmarks.tenants.fleet import (
    PATTERN,
    first_write,
    for_each,
    memory_mb,
    millicores,
    name_of,
    query,
    registry,
    timed_ms,
)
from raylite.actors.cluster import ray_calls
from raylite.client.admin.primaries import fetch_actor_statuses
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.router.background import background

REGIONS = ("enam", "weur", "apac")
FEW = 100
SETTLE_SECONDS = 15.0
"""Time for new replicas to start and for the last writes to be uploaded."""
IDLE_SECONDS = 20.0
CALLERS = 16
WAKES = 50
MOST_ERRORS = 1000

console = Console()
figures: dict[str, object] = {}


def note(name: str, value: object) -> None:
    """Keep and print a figure."""
    figures[name] = value
    console.print(f"{time.strftime('%X')} {name}: {value}")


async def operator_ms() -> dict[str, float]:
    """Time the requests of `raylite status` and of the first page of `raylite list`."""

    async def status() -> None:
        await fetch_actor_statuses((await registry.overview()).actors, ray_calls.call)

    return {
        "status": median([await timed_ms(status()) for _ in range(9)]),
        "list": median([await timed_ms(registry.list_database_page("", "", FEW)) for _ in range(9)]),
    }


async def create_awake(count: int) -> float:
    """Create the tenants one at a time, and measure what they cost while idle. Return the MB of one."""
    for number in range(DEFAULT_CONFIG.dedicated_per_node):
        await first_write(f"dedicated-{number}")
    await asyncio.sleep(SETTLE_SECONDS)
    base_cpu, base_mb = await millicores(IDLE_SECONDS), memory_mb()
    times = [await timed_ms(first_write(name_of(number))) for number in range(min(FEW, count))]
    await asyncio.sleep(SETTLE_SECONDS)
    note("operator_ms_few", await operator_ms())
    times += [await timed_ms(first_write(name_of(number))) for number in range(FEW, count)]
    note("create_ms", median(times))
    await asyncio.sleep(SETTLE_SECONDS)
    note("idle_millicores", (await millicores(IDLE_SECONDS) - base_cpu) / count)
    each_mb = (memory_mb() - base_mb) / count
    note("memory_mb", each_mb)
    return each_mb


async def add_replicas(count: int) -> float:
    """Start three replicas for some tenants, then remove them. Return the MB that the replicas of one added."""

    async def read_everywhere(name: str) -> None:
        for region in REGIONS:
            database = await raylite.connect_async(name, region=region)
            read = database.with_session().prepare("SELECT count(*) FROM t").run
            async with asyncio.timeout(60):
                while (await read()).meta.served_by_primary:  # noqa: ASYNC110 - the replica is starting
                    await asyncio.sleep(0.05)

    names, before = [name_of(number) for number in range(count)], memory_mb()
    await for_each(names, CALLERS, read_everywhere)
    await asyncio.sleep(SETTLE_SECONDS)
    added = (memory_mb() - before) / count
    await for_each(names, CALLERS, lambda name: registry.replicate(name, "disabled"))
    return added


async def retried(errors: list[str], work: Callable[..., Awaitable[None]], *arguments: str) -> None:
    """Run `work` until it succeeds, and list its errors. One error must not end a run of an hour."""
    while True:
        try:
            return await work(*arguments)
        except raylite.Error as error:
            errors.append(error.summary)
            console.print(f"{time.strftime('%X')} {error}", markup=False)
            if len(errors) > MOST_ERRORS:
                raise
            await asyncio.sleep(1)


async def grow(first: int, total: int, load_seconds: float) -> None:
    """Create more tenants than the hosts keep open, then put a skewed load on all of them."""
    began, memory = time.monotonic(), [memory_mb()]
    errors: list[str] = []
    step, create = max(1, (total - first) // 10), partial(retried, errors, first_write)
    for start in range(first, total, step):
        await for_each(map(name_of, range(start, min(total, start + step))), CALLERS, create)
        memory.append(memory_mb())
        console.print(f"{time.strftime('%X')} {min(total, start + step):,} tenants, {memory[-1]:,.0f} MB")
    note("created_per_second", (total - first) / (time.monotonic() - began))
    chance, until, queries = random.Random(1), time.monotonic() + load_seconds, 0

    async def caller() -> None:
        nonlocal queries
        while time.monotonic() < until:
            rank = int((total + 1) ** chance.random()) - 1  # Zipf's law: a tenant's share is about 1 / rank
            sql = faults.INSERT if chance.random() < 0.2 else "SELECT max(rowid) FROM t"
            await retried(errors, query, name_of(rank * 7919 % total), sql)
            queries += 1

    await asyncio.gather(*(caller() for _ in range(CALLERS)))
    note("skewed_per_second", queries / load_seconds)
    note("errors", len(errors))
    note("total_mb", [round(one) for one in (*memory, memory_mb())])
    await asyncio.sleep(SETTLE_SECONDS)
    note("operator_ms_all", await operator_ms())
    entries = (await registry.list_database_page(PATTERN, "", first)).entries
    hibernating = [
        await raylite.connect_async(one.name) for one in entries[::-1][: 4 * WAKES] if one.is_hibernating
    ]
    wakes = [await timed_ms(one.prepare("SELECT count(*) FROM t").run()) for one in hibernating[:WAKES]]
    note("wake_ms", median(wakes) if wakes else None)


async def measure_postgres(folder: Path) -> None:
    """Time PostgreSQL's first write, if PostgreSQL is installed."""
    with postgres(folder) as peer:
        if peer is not None:
            note(
                "postgres_create_ms",
                median([await timed_ms(peer.first_write(name_of(n))) for n in range(15)]),
            )
            await peer.leave()


async def measure(folder: Path, given: argparse.Namespace) -> None:
    """Run every stage on one system."""
    each_mb = await create_awake(given.databases)
    note("memory_mb_with_replicas", each_mb + await add_replicas(given.with_replicas))
    host, names = await faults.fullest_host(given.databases)
    note("killed_host", await faults.kill_host(host, names))
    note("neighbour", await faults.noisy_neighbours(names[-2:]))
    tenants = [name_of(number) for number in range(given.databases)]
    note("migration", await faults.interrupted_migration(folder, tenants))
    if given.total > given.databases:
        await grow(given.databases, given.total, given.load_seconds)


def main() -> None:
    """Measure on a temporary system."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--databases", type=int, default=1000, help="tenants that are awake together")
    parser.add_argument("--with-replicas", type=int, default=300, help="tenants that get three replicas")
    parser.add_argument("--total", type=int, default=3000, help="tenants in the end")
    parser.add_argument("--load-seconds", type=float, default=60.0, help="duration of the skewed load")
    recorder = Recorder("tenants", parser)
    given = recorder.arguments
    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as made:
        folder = Path(made)
        folder.chmod(0o755)  # PostgreSQL runs as another user
        asyncio.run(measure_postgres(folder))
        raylite.init(data_dir=folder / "raylite")
        try:
            background.run(measure(folder, given), seconds=None)
        finally:
            raylite.shutdown()
    recorder.save(databases=given.databases, with_replicas=given.with_replicas, total=given.total, **figures)


if __name__ == "__main__":
    main()
