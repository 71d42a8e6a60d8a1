"""How uploads catch up after an outage of the bucket, while writes continue and a host is killed.

Cold storage is SeaweedFS behind a delay of 20 ms. In the end, the rows of every database are checked, both live and as
restored from the bucket.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sqlite3
import statistics
import tempfile
import time
from collections.abc import Iterable, Sequence
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

from rich.console import Console

import raylite
from benchmarks.record import Recorder
from benchmarks.s3 import S3, seaweedfs
from benchmarks.tenants.faults import fullest_host
from benchmarks.tenants.fleet import (
    PATTERN,
    TIMEOUT_SECONDS,
    for_each,
    memory_mb,
    name_of,
    registry,
    timed_ms,
)
from raylite.actors.cluster import ray_calls
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.restore import restore
from raylite.actors.storage.files import RealFileSystem
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.system import follower_actor_name
from raylite.router.background import background
from raylite.runtime.ports.registry import ListEntries

ROW_BYTES = 30_000
WRITE_INTERVAL_SECONDS = 3.0
DRAIN_TIMEOUT_SECONDS = 900.0
MAX_READ_FACTOR = 3
SELECT = "SELECT x FROM t ORDER BY n"
console = Console()


class Tenant:
    """A database, and what it has acknowledged."""

    def __init__(self, name: str, database: raylite.AsyncDatabase, archive: Archive) -> None:
        self.name, self.database, self.archive = name, database, archive
        self.failed_writes = 0
        self.sizes: list[int] = []
        self.session = database.with_session("first-primary")

    def row(self, number: int, size: int) -> bytes:
        return Random(f"{self.name} {number}").randbytes(size)

    async def write(self, size: int) -> None:
        number = len(self.sizes)
        statement = self.session.prepare("INSERT OR REPLACE INTO t VALUES (?, ?)").bind(
            number, self.row(number, size)
        )
        await self.run(statement)
        self.sizes.append(size)

    async def run(self, statement: raylite.AsyncStatement) -> None:
        """Repeat an idempotent write until it succeeds, and count its failures."""
        async with asyncio.timeout(2 * TIMEOUT_SECONDS):
            while True:
                try:
                    await statement.run(timeout=TIMEOUT_SECONDS)
                except (raylite.Unavailable, raylite.OutcomeUnknown) as error:
                    self.failed_writes += 1
                    console.log(error.summary)
                    await asyncio.sleep(1)
                else:
                    return

    async def wait_until_uploaded(self, bookmark: str) -> None:
        """Watch the bucket. Asking the database would hasten its upload."""
        goal = Bookmark.parse(bookmark)
        while True:
            segments = await asyncio.to_thread(self.archive.list_segments)
            if any(name.last_position >= goal for name, _ in segments):
                return
            await asyncio.sleep(0.5)

    async def check(self, path: Path) -> None:
        def compare(rows: Iterable[Sequence[Any]], where: str) -> None:
            if [bytes(one[0]) for one in rows] != [self.row(*one) for one in enumerate(self.sizes)]:
                raise RuntimeError(f"{self.name} has wrong rows {where}")

        compare((await self.database.execute(SELECT)).rows, "at its primary")
        await self.database.span()
        await asyncio.to_thread(
            restore, self.archive, Bookmark.parse(self.session.bookmark), RealFileSystem(), path
        )
        with closing(sqlite3.connect(path)) as connection:
            compare(connection.execute(SELECT), "in the bucket")
        await asyncio.to_thread(path.unlink)


def bytes_read(pid: int) -> int:
    """Return what a process has read, from the page cache and from sockets too."""
    return int(Path(f"/proc/{pid}/io").read_text().split()[1])


async def create_tenants(s3: S3, count: int) -> list[Tenant]:
    databases = {}

    async def create(name: str) -> None:
        database = databases[name] = await raylite.connect_async(name, create=True)
        await database.prepare("CREATE TABLE t (n INTEGER PRIMARY KEY, x)").run(timeout=TIMEOUT_SECONDS)
        await database.span()

    await for_each(map(name_of, range(count)), 8, create)
    store = open_store(s3.url("cold", delayed=False))
    entries = (await registry.perform(ListEntries(PATTERN, "", count), TIMEOUT_SECONDS)).entries
    return [Tenant(one.name, databases[one.name], Archive(store, one.database_id)) for one in entries]


async def measure(s3: S3, folder: Path, count: int, megabytes: int) -> dict[str, float]:
    tenants = await create_tenants(s3, count)
    pids = [(await ray_calls.call(follower_actor_name(one), "status")).pid for one in range(limits.FOLLOWERS)]
    console.log("The bucket is down.")
    s3.is_down.set()
    began = time.monotonic()
    for _ in range(-(-megabytes * 10**6 // (count * ROW_BYTES))):
        await for_each(tenants, 16, lambda one: one.write(ROW_BYTES))
    # The log is larger than the rows, so the factor of the reads is an upper bound.
    backlog = sum(sum(one.sizes) for one in tenants)
    goals = {one: one.session.bookmark for one in tenants}
    before, memory = [*map(bytes_read, pids)], [await asyncio.to_thread(memory_mb)]
    console.log("The bucket is back.")
    s3.is_down.clear()
    returned = time.monotonic()
    figures = {"tenants": count, "backlog_mb": backlog / 1e6, "outage_seconds": returned - began}
    write_ms: list[float] = []
    done = asyncio.Event()

    def reads() -> list[int]:
        return [bytes_read(pid) - first for pid, first in zip(pids, before, strict=True)]

    async def keep_writing(tenant: Tenant) -> None:
        await asyncio.sleep(Random(tenant.name).uniform(0, WRITE_INTERVAL_SECONDS))
        while not done.is_set():
            write_ms.append(await timed_ms(tenant.write(100)))
            await asyncio.sleep(WRITE_INTERVAL_SECONDS)

    async def sample_memory() -> None:
        while not done.is_set():
            memory.append(await asyncio.to_thread(memory_mb))
            await asyncio.sleep(3)

    async def kill_host() -> None:
        while sum(reads()) < backlog / 5:  # noqa: ASYNC110 - it polls other processes
            await asyncio.sleep(0.1)
        host, names = await fullest_host(count)
        os.kill((await ray_calls.call(host, "status")).pid, signal.SIGKILL)
        killed = time.monotonic()
        console.log(f"Killed {host}.")
        update = "UPDATE t SET n = n WHERE n = 0"
        await asyncio.gather(*(one.run(one.database.prepare(update)) for one in tenants if one.name in names))
        figures.update(killed_databases=len(names), failover_seconds=time.monotonic() - killed)

    async with asyncio.timeout(DRAIN_TIMEOUT_SECONDS), asyncio.TaskGroup() as group:
        for work in (*map(keep_writing, tenants), sample_memory(), kill_host()):
            group.create_task(work)
        await for_each(tenants, 8, lambda one: one.wait_until_uploaded(goals[one]))
        figures["drain_seconds"] = time.monotonic() - returned
        done.set()
    figures.update(
        read_factor=max(reads()) / backlog,
        total_read_factor=sum(reads()) / backlog,
        failed_writes=sum(one.failed_writes for one in tenants),
        writes=len(write_ms),
        write_p50_ms=statistics.median(write_ms),
        added_memory_mb=max(memory) - memory[0],
    )
    console.log(figures)
    if figures["read_factor"] > MAX_READ_FACTOR:
        raise RuntimeError(f"a follower read more than {MAX_READ_FACTOR} times the backlog")
    await for_each(tenants, 4, lambda one: one.check(folder / one.name))
    console.log("All rows are correct.")
    return {name: round(value, 2) for name, value in figures.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tenants", type=int, default=300)
    parser.add_argument(
        "--megabytes", type=int, default=1000, help="size of the rows written during the outage"
    )
    recorder = Recorder("outage", parser)
    given = recorder.arguments
    with seaweedfs() as s3, tempfile.TemporaryDirectory(prefix="raylite-bench-") as name:
        folder = Path(name)
        raylite.init(
            "local", data_dir=folder / "raylite", cold=s3.url("cold"), placement="shared", dashboard=False
        )
        try:
            figures = background.run(measure(s3, folder, given.tenants, given.megabytes), seconds=None)
        finally:
            s3.is_down.clear()
            raylite.shutdown()
    recorder.save(**figures)


if __name__ == "__main__":
    main()
