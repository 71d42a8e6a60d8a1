"""Memory, descriptors, threads and disk use on Ray, while tenants are written, created and deleted for a long time."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import random
import re
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path

import psutil

import raylite
from benchmarks.compare import all_processes
from benchmarks.record import Recorder
from benchmarks.s3 import S3, seaweedfs

ROWS = 50
"""The rows that a tenant overwrites in turn, so that its database does not grow."""
SAMPLE_SECONDS = 60.0
KEY_SECONDS = 120
"""The age at which idempotency keys expire. With the default, they would need two hours to level off."""

Sample = dict[str, Counter[str]]


def sample(folder: Path, s3: S3) -> Sample:
    """Measure the processes by their role, and the data directory by its folders."""
    found: Sample = defaultdict(Counter)
    for process in all_processes():
        if process.pid in s3.pids:
            continue
        with suppress(psutil.Error):
            actor = re.match(r"ray::\W*([A-Za-z]+)", " ".join(process.cmdline()))
            role = "client" if process.pid == os.getpid() else actor[1].lower() if actor else "other"
            found["memory_kb"][role] += process.memory_full_info().uss // 1000
            found["descriptors"][role] += process.num_fds()
            found["threads"][role] += process.num_threads()
    for parent, folders, files in os.walk(folder):
        part = (*Path(parent).relative_to(folder).parts, ".")[0]
        for name in (*folders, *files):
            with suppress(OSError):
                found["disk_kb"][part] += Path(parent, name).stat().st_blocks * 512 // 1000
                found["files"][part] += 1
    found["requests"] = s3.requests()
    return found


async def run_tenants(slot: int, lifetime: float, interval: float, end: float, counts: Counter[str]) -> None:
    """Create a tenant, write to it, check it and delete it, again and again. Every third slot keeps its tenant."""
    await asyncio.sleep(slot * 0.1)
    for generation in itertools.count():
        name = f"tenant-{slot}-{generation}"
        database = await raylite.connect_async(name, create=True, placement="shared")
        await database.execute("CREATE TABLE t (k INTEGER PRIMARY KEY, writes, body)")
        until = min(end, time.monotonic() + random.uniform(0, 2 * lifetime)) if slot % 3 else end
        writes = 0
        while time.monotonic() < until:
            await database.execute(
                "INSERT INTO t VALUES (?, 1, hex(randomblob(50))) "
                "ON CONFLICT DO UPDATE SET writes = writes + 1, body = excluded.body",
                (writes % ROWS,),
            )
            writes += 1
            counts["writes"] += 1
            await asyncio.sleep(interval)
        if (found := (await database.execute("SELECT total(writes) FROM t")).rows) != [(writes,)]:
            raise RuntimeError(f"{name} has {found} of {writes} writes")
        if time.monotonic() >= end:
            if slot % 10 == 0 and (problems := (await database.verify()).problems):
                raise RuntimeError(f"cold storage does not restore {name}: {problems}")
            return
        await asyncio.to_thread(raylite.delete_database, name)
        counts["deletions"] += 1


async def soak(folder: Path, s3: S3, given: argparse.Namespace) -> list[Sample]:
    began = time.monotonic()
    end = began + given.minutes * SAMPLE_SECONDS + 5
    counts = Counter[str]()
    samples = list[Sample]()
    async with asyncio.TaskGroup() as group:
        for slot in range(given.tenants):
            group.create_task(run_tenants(slot, given.lifetime, given.interval, end, counts))
        for minute in range(1, given.minutes + 1):
            await asyncio.sleep(began + minute * SAMPLE_SECONDS - time.monotonic())
            samples.append(await asyncio.to_thread(sample, folder, s3) | {"load": counts.copy()})
            for name, parts in samples[-1].items():
                print(minute, name, parts.total(), dict(sorted(parts.items())), flush=True)
    return samples


def main() -> None:
    """Run one node whose cold storage is on SeaweedFS. A failed query or a lost write ends the run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tenants", type=int, default=300)
    parser.add_argument("--minutes", type=int, default=30)
    parser.add_argument("--interval", type=float, default=3.0, help="seconds between a tenant's writes")
    parser.add_argument(
        "--lifetime", type=float, default=200.0, help="mean seconds until a tenant is deleted"
    )
    recorder = Recorder("soak", parser)
    with seaweedfs() as s3, tempfile.TemporaryDirectory(prefix="raylite-bench-") as folder:
        raylite.init(
            "local", data_dir=folder, cold=s3.url("cold"), settings={"max_query_seconds": KEY_SECONDS}
        )
        try:
            samples = asyncio.run(soak(Path(folder), s3, recorder.arguments))
        finally:
            raylite.shutdown()
    totals = {
        name: [one[name].total() for one in samples] for name in samples[0].keys() - {"load", "requests"}
    }
    recorder.save(by_minute=dict(sorted(totals.items())), counts=samples[-1]["load"])


if __name__ == "__main__":
    main()
