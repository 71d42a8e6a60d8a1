"""What hosted databases suffer from a neighbour's queries, from their host's death and from a killed migration."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Awaitable, Sequence
from pathlib import Path

import raylite
from benchmarks.tenants.fleet import PATTERN, TIMEOUT_SECONDS, for_each, query, registry, timed_ms
from raylite.actors.cluster import ray_calls
from raylite.actors.host.host import Host
from raylite.runtime.ports.registry import ListEntries
from raylite.runtime.ports.rpc import make_actor_proxy

IN_USE = 4
ENDLESS = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT {} FROM n"
LONG_SECONDS = 20.0
INSERT = "INSERT INTO t VALUES (1)"


async def fullest_host(count: int) -> tuple[str, list[str]]:
    """Return the host with the most primaries among the first tenants, and the names of their databases."""
    names: defaultdict[str, list[str]] = defaultdict(list)
    for entry in (await registry.perform(ListEntries(PATTERN, "", count), TIMEOUT_SECONDS)).entries:
        if entry.is_hosted:
            names[entry.primary_process].append(entry.name)
    return max(names.items(), key=lambda pair: len(pair[1]))


async def beside(neighbour: str, load: Awaitable[object]) -> dict[str, float]:
    """Write to and read from a database until the load has ended. Return its failures and its p99 in ms."""
    database, running = await raylite.connect_async(neighbour), asyncio.ensure_future(load)
    times: list[float] = []
    failures = 0
    while not running.done():
        for sql in (INSERT, "SELECT max(rowid) FROM t"):
            try:
                times.append(await timed_ms(database.prepare(sql).run()))
            except raylite.Error:
                failures += 1
        await asyncio.sleep(0.01)
    await running
    return {"queries": len(times), "failures": failures, "p99_ms": statistics.quantiles(times, n=100)[-1]}


async def noisy_neighbours(names: Sequence[str]) -> dict[str, dict[str, float]]:
    """Measure one database while another in its host is idle, runs a long query, and exhausts its memory."""
    noisy = await raylite.connect_async(names[0])

    async def run_long() -> None:
        with contextlib.suppress(raylite.Error):
            await noisy.prepare(ENDLESS.format("count(*)")).run(timeout=LONG_SECONDS)

    async def exhaust_memory() -> None:
        columns = ", ".join(f"length(group_concat(zeroblob(10000) || {number}))" for number in range(30))
        until = time.monotonic() + LONG_SECONDS / 2
        while time.monotonic() < until:
            with contextlib.suppress(raylite.Error):
                await noisy.prepare(ENDLESS.format(columns)).run()

    return {
        "idle": await beside(names[1], asyncio.sleep(LONG_SECONDS / 4)),
        "long_query": await beside(names[1], run_long()),
        "out_of_memory": await beside(names[1], exhaust_memory()),
    }


async def kill_host(host: str, names: Sequence[str]) -> dict[str, float]:
    """Kill a host. Return the seconds until the databases in use, and then all its databases, have responded."""
    databases = [await raylite.connect_async(name) for name in names]
    await asyncio.gather(*(one.prepare(INSERT).run() for one in databases[:IN_USE]))
    os.kill((await make_actor_proxy(Host, ray_calls.call, host).status()).pid, signal.SIGKILL)
    began = time.monotonic()
    await asyncio.gather(*(one.prepare(INSERT).run(timeout=TIMEOUT_SECONDS) for one in databases[:IN_USE]))
    in_use = time.monotonic() - began
    await asyncio.gather(*(one.prepare("SELECT * FROM t").run(timeout=TIMEOUT_SECONDS) for one in databases))
    return {"databases": len(names), "in_use_seconds": in_use, "all_seconds": time.monotonic() - began}


async def interrupted_migration(folder: Path, names: Sequence[str]) -> dict[str, float]:
    """Migrate all tenants with the CLI, kill it halfway, run it again, and check each database."""
    migrations = folder / "migrations"
    migrations.mkdir()
    (migrations / "0001_notes.sql").write_text("CREATE TABLE notes (n); INSERT INTO notes VALUES (1);")
    command = (
        "-m",
        "raylite.cli.main",
        "migrations",
        "apply",
        "--pattern",
        PATTERN,
        "--data",
        str(folder / "raylite"),
    )

    async def start() -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(
            sys.executable,
            *command,
            cwd=folder,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.DEVNULL,
        )

    began, first = time.monotonic(), await start()
    async with asyncio.timeout(10 * TIMEOUT_SECONDS):
        while first.returncode is None:
            with contextlib.suppress(raylite.StatementError):
                await query(names[len(names) // 2], "SELECT * FROM notes")
                first.kill()
                break
            await asyncio.sleep(0.1)
        if await first.wait() != -signal.SIGKILL or await (await start()).wait():
            raise RuntimeError("the first migration was not interrupted, or the second one failed")
    seconds = time.monotonic() - began

    async def check(name: str) -> None:
        rows = await (await raylite.connect_async(name)).prepare("SELECT * FROM notes").raw()
        if rows != [[1]]:
            raise RuntimeError(f"the migration left {rows} in {name}")

    await for_each(names, 8, check)
    return {"databases": len(names), "seconds": seconds}
