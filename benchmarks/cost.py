"""What an idle node, a database and a replica cost, and how long creating and waking a database take.

One node grows in stages. A stage's cost is the growth of the whole system, divided by the number of things it added.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import median

from rich.console import Console

import raylite
from benchmarks.compare import all_processes, cpu_seconds, wait_until_idle
from benchmarks.record import Recorder, positive
from benchmarks.systems.postgres import postgres
from benchmarks.tenants.fleet import memory_mb, timed_ms
from raylite.actors.cluster import system

REGIONS = "enam", "weur", "apac"
DEDICATED = 4
WITH_REPLICAS = 300
WAKES_PER_ROUND = 3
ROUND_SECONDS = 5
START_SECONDS = 15
"""Time for the dashboard and for new replicas to start."""
WRITE_SETTLES_SECONDS = 90
"""Time after a write by which it is uploaded, the followers have compacted it, and the archive has been checked."""
HIBERNATE_SECONDS = 3
DEADLINE_SECONDS = 120

Figures = dict[str, float]


def usage(delay_seconds: float, rounds: int) -> Figures:
    """Wait, then measure this client and all processes of Ray and raylite."""
    time.sleep(delay_seconds)
    processes, millicores = all_processes(), []
    for _ in range(rounds):
        before = cpu_seconds(processes)
        time.sleep(ROUND_SECONDS)
        millicores.append(1000 * (cpu_seconds(processes) - before) / ROUND_SECONDS)
    return {"processes": len(processes), "mb": memory_mb(), "millicores": median(millicores)}


def ms(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return 1000 * (time.perf_counter() - began)


def wait_until(holds: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not holds():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {DEADLINE_SECONDS} s for {what}")
        time.sleep(0.05)


def create(name: str, placement: str) -> raylite.Database:
    """Create a database without replicas, and a table in it."""
    raylite.create_database(name, placement=placement, replication="disabled")
    database = raylite.connect(name)
    database.exec("CREATE TABLE t (a INTEGER)")
    return database


def add_replicas(names: Sequence[str]) -> None:
    """Give each database a replica in every region, and read there."""

    def is_served_by_replica(session: raylite.Session) -> bool:
        return not session.prepare("SELECT count(*) FROM t").run().meta.served_by_primary

    for name in names:
        raylite.connect(name).set_read_replication(True)
    sessions = [raylite.connect(name, region=region).with_session() for name in names for region in REGIONS]
    for session in [
        one for one in sessions if not is_served_by_replica(one)
    ]:  # a first read starts the replica
        wait_until(partial(is_served_by_replica, session), "a replica")


def measure_ray(rounds: int) -> Figures:
    system.connect_or_start_ray("local")
    try:
        return usage(START_SECONDS, rounds)
    finally:
        system.disconnect_from_ray()


def measure_stages(folder: Path, hosted: int, rounds: int) -> dict[str, Figures]:
    raylite.init("local", data_dir=folder, regions=REGIONS, hibernate=0)
    try:
        totals = [usage(START_SECONDS, rounds)]
        stages = {"node": totals[0]}

        def cost_of_each(count: int, delay_seconds: float) -> Figures:
            totals.append(usage(delay_seconds, rounds))
            return {"count": count} | {
                key: (now - totals[-2][key]) / count for key, now in totals[-1].items()
            }

        for placement, count in ("shared", hosted), ("dedicated", DEDICATED):
            names, times = [f"{placement}-{number}" for number in range(count)], []
            for name in names:
                if placement == "dedicated":  # Ray starts a spare process after each actor
                    wait_until_idle()
                times.append(ms(partial(create, name, placement)))
            stages[placement] = cost_of_each(count, WRITE_SETTLES_SECONDS) | {"create_ms": median(times)}
            add_replicas(names[:WITH_REPLICAS])
            replicas = len(REGIONS) * len(names[:WITH_REPLICAS])
            stages[f"{placement}_replica"] = cost_of_each(replicas, START_SECONDS)
        return stages
    finally:
        raylite.shutdown()


def measure_wakes(folder: Path, count: int) -> Figures:
    """Return the median time of a hibernating database's first query, by placement."""
    raylite.init("local", data_dir=folder, hibernate=HIBERNATE_SECONDS)
    try:
        neighbour = create("neighbour", "shared")

        def wake_ms(database: raylite.Database) -> float:
            def is_asleep() -> bool:
                neighbour.execute("SELECT 1")  # its host must keep running
                return database.info().asleep

            wait_until(is_asleep, "hibernation")
            wait_until_idle()
            return ms(partial(database.execute, "SELECT count(*) FROM t"))

        databases = {
            placement: [create(f"{placement}-{number}", placement) for number in range(count)]
            for placement in ("shared", "dedicated")
        }
        return {placement: median(map(wake_ms, some)) for placement, some in databases.items()}
    finally:
        raylite.shutdown()


async def measure_postgres(folder: Path, count: int) -> Figures:
    with postgres(folder) as peer:
        if peer is None:
            sys.exit("PostgreSQL is not installed.")
        times = [await timed_ms(peer.first_write(f"tenant-{number}")) for number in range(count)]
        await peer.leave()
    return {"create_ms": median(times)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=positive, default=3)
    parser.add_argument("--databases", type=positive, default=500, help="hosted databases")
    recorder = Recorder("cost", parser)
    given = recorder.arguments
    samples = WAKES_PER_ROUND * given.rounds
    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as made:
        folder = Path(made)
        folder.chmod(0o755)  # PostgreSQL runs as another user
        stages = {
            "postgres": asyncio.run(measure_postgres(folder, samples)),
            "ray": measure_ray(given.rounds),
        }
        stages |= measure_stages(folder / "stages", given.databases, given.rounds)
        for placement, wake_ms in measure_wakes(folder / "wakes", samples).items():
            stages[placement]["wake_ms"] = wake_ms
    Console().print(stages)
    recorder.save(rounds=given.rounds, stages=stages)


if __name__ == "__main__":
    main()
