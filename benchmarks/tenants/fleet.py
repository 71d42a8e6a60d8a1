"""The benchmark's databases, and measurements of the processes that run them."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import TypeVar

import raylite
from raylite.actors.cluster import ray_calls
from raylite.cli.lifecycle.cluster import descendant_pids
from raylite.runtime.ports.registry import RegistryClient

T = TypeVar("T")

PATTERN = "tenant-*"
TIMEOUT_SECONDS = 120.0
registry = RegistryClient(ray_calls.call)


def name_of(number: int) -> str:
    """Return a tenant's database name. Names sort as their numbers do."""
    return f"tenant-{number:06}"


async def timed_ms(work: Awaitable[object]) -> float:
    """Return how long the work takes."""
    began = time.perf_counter()
    await work
    return 1000 * (time.perf_counter() - began)


async def for_each(items: Iterable[T], width: int, work: Callable[[T], Awaitable[object]]) -> None:
    """Run `work` for every item, `width` at a time."""
    left = iter(items)

    async def worker() -> None:
        for item in left:
            await work(item)

    await asyncio.gather(*(worker() for _ in range(width)))


async def first_write(name: str) -> None:
    """Create a database and create a table in it."""
    database = await raylite.connect_async(name, create=True)
    await database.prepare("CREATE TABLE IF NOT EXISTS t (a INTEGER)").run(timeout=TIMEOUT_SECONDS)


async def query(name: str, sql: str = "SELECT count(*) FROM t") -> None:
    """Connect to a database and run one statement at its primary."""
    await (await raylite.connect_async(name)).prepare(sql).run(timeout=TIMEOUT_SECONDS)


def memory_mb() -> float:
    """Return the private memory of this client and of all processes of Ray and raylite."""
    kib = 0
    for pid in os.getpid(), *descendant_pids(os.getpid()):
        with contextlib.suppress(OSError):  # the process has ended
            lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
            kib += sum(int(line.split()[1]) for line in lines if line.startswith("Private_"))
    return kib * 1024 / 1e6
