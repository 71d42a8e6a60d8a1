"""Faults of a host with many databases, and then more databases than the hosts keep awake.

The settings are the defaults, so the first databases get dedicated actors. The tenants after them run in hosts.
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
from benchmarks.record import Recorder
from benchmarks.tenants import faults
from benchmarks.tenants.fleet import (
    TIMEOUT_SECONDS,
    first_write,
    for_each,
    memory_mb,
    name_of,
    query,
    registry,
    timed_ms,
)
from raylite.actors.cluster import ray_calls
from raylite.client.admin.primaries import fetch_actor_statuses
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.router.background import background
from raylite.runtime.ports.registry import GetOverview, ListEntries

PAGE = 100
SETTLE_SECONDS = 15.0
"""Time for the last writes to be uploaded."""
CALLERS = 16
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
        await fetch_actor_statuses(
            (await registry.perform(GetOverview(), TIMEOUT_SECONDS)).actors, ray_calls.call
        )

    return {
        "status": median([await timed_ms(status()) for _ in range(9)]),
        "list": median(
            [await timed_ms(registry.perform(ListEntries("", "", PAGE), TIMEOUT_SECONDS)) for _ in range(9)]
        ),
    }


async def create_awake(count: int) -> None:
    """Fill the dedicated slots, and then create the tenants."""
    for number in range(DEFAULT_CONFIG.dedicated_per_node):
        await first_write(f"dedicated-{number}")
    for number in range(count):
        await first_write(name_of(number))
    await asyncio.sleep(SETTLE_SECONDS)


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


async def measure(folder: Path, given: argparse.Namespace) -> None:
    """Run every stage on one system."""
    await create_awake(given.databases)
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
    parser.add_argument("--total", type=int, default=3000, help="tenants in the end")
    parser.add_argument("--load-seconds", type=float, default=60.0, help="duration of the skewed load")
    recorder = Recorder("tenants", parser)
    given = recorder.arguments
    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as made:
        folder = Path(made)
        raylite.init(data_dir=folder / "raylite")
        try:
            background.run(measure(folder, given), seconds=None)
        finally:
            raylite.shutdown()
    recorder.save(databases=given.databases, total=given.total, **figures)


if __name__ == "__main__":
    main()
