"""The cost of an idle system beside a bare Ray node with the same options, and of each idle database in a host."""

from __future__ import annotations

import argparse
import tempfile
import time

import ray
from rich.console import Console

import raylite
from benchmarks.compare import all_processes, cpu_seconds
from benchmarks.record import Recorder
from benchmarks.tenants.fleet import first_write, memory_mb, name_of
from raylite.actors.cluster import system
from raylite.router.background import background

ACTORS = 11
"""Five followers, the registry, the routing actor, and one database's primary and three replicas."""
START_SECONDS = 20.0
"""Time for the dashboard and the replicas to start."""
RECENT_SECONDS = (15.0, 20.0)
"""The delay and the length of the first measurement after the last write."""
SETTLED_AFTER_SECONDS = 90.0
"""Time after a write by which it is uploaded, the followers have compacted it, and the archive has been checked."""

Usage = dict[str, float]


class EmptyActor:
    """An asyncio actor that does nothing."""

    async def ping(self) -> None:
        """Return once the actor has started."""


def usage(delay_seconds: float, seconds: float) -> Usage:
    """Wait, then measure this client and all processes of Ray and raylite."""
    time.sleep(delay_seconds)
    processes = all_processes()
    before = cpu_seconds(processes)
    time.sleep(seconds)
    used = cpu_seconds(processes) - before
    return {"processes": len(processes), "mb": memory_mb(), "millicores": 1000 * used / seconds}


def measure_ray(seconds: float) -> dict[str, Usage]:
    """Measure a node without raylite, and then with as many empty actors as raylite has."""
    system.connect_or_start_ray("local")
    try:
        bare = usage(START_SECONDS, seconds)
        actors = [ray.remote(EmptyActor).options(num_cpus=0).remote() for _ in range(ACTORS)]
        ray.get([one.ping.remote() for one in actors], timeout=120)
        return {"ray": bare, "empty_actors": usage(5.0, seconds)}
    finally:
        system.disconnect_from_ray()


def measure_raylite(folder: str, databases: int, seconds: float) -> dict[str, Usage]:
    """Measure a system with one dedicated database, and then with hosted databases that each had one write."""
    raylite.init("local", data_dir=folder, hibernate=0)
    try:
        background.run(first_write("dedicated"), seconds=None)
        figures = {"one": usage(START_SECONDS, seconds)}
        for name in map(name_of, range(databases)):
            raylite.create_database(name, placement="shared")
            background.run(first_write(name), seconds=None)
        if databases:
            figures["recent"] = usage(*RECENT_SECONDS)
            figures["settled"] = usage(SETTLED_AFTER_SECONDS - sum(RECENT_SECONDS), seconds)
        return figures
    finally:
        raylite.shutdown()


def main() -> None:
    """Measure on temporary nodes, one at a time."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--databases", type=int, default=1000, help="hosted databases")
    parser.add_argument("--seconds", type=float, default=60.0, help="length of a measurement")
    parser.add_argument("--skip-ray", action="store_true", help="do not measure the bare Ray node")
    recorder = Recorder("idle", parser)
    given = recorder.arguments
    stages = {} if given.skip_ray else measure_ray(given.seconds)
    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as folder:
        stages |= measure_raylite(folder, given.databases, given.seconds)
    for stage in stages.keys() & {"recent", "settled"}:
        stages[stage]["millicores_each"] = (
            stages[stage]["millicores"] - stages["one"]["millicores"]
        ) / given.databases
    Console().print(stages)
    recorder.save(databases=given.databases, stages=stages)


if __name__ == "__main__":
    main()
