"""How long writes pause when five nodes lose a process, a machine or a region. The benchmark needs root and nginx.

The nodes and their clients are those of `just operations`. The run fails if a write is lost or applied twice.
"""

from __future__ import annotations

import argparse
import time
from collections import defaultdict
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from rich.console import Console
from tests.operations import history, test_fleet
from tests.operations.conftest import new_machines
from tests.operations.deployment import Deployment
from tests.operations.programs import DATABASES, DEDICATED
from tests.operations.regions import NODES
from tests.operations.test_partial_failures import partition
from tests.operations.test_regions import AWAY, HOME, wait_until_normal

from benchmarks.machines import add_logs_option, logs_folder
from benchmarks.record import Recorder, positive

ISOLATED_SECONDS = 20
IN_ONE_REGION = {"direct": ["direct"], "url": ["url"]}
IN_THREE_REGIONS = {"url": AWAY}
"""The clients of each column."""


class Pauses:
    """For each event, the seconds of each occurrence by column, and the number of queries that failed."""

    def __init__(self) -> None:
        self.seconds: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
        self.failed_queries: dict[str, int] = defaultdict(int)

    def add(self, event: str, column: str, seconds: float) -> None:
        self.seconds[event][column].append(round(seconds, 2))

    @contextmanager
    def during(self, cluster: Deployment, event: str) -> Generator[None]:
        """Record the longest pause from the block's start until every database takes writes after it."""
        with cluster.step(event, may_fail=True):
            began = time.monotonic()
            yield
            cluster.wait_for_writes(3)
            ended = time.monotonic()
        for column, clients in (IN_THREE_REGIONS if cluster.head.region else IN_ONE_REGION).items():
            self.add(
                event,
                column,
                max(history.longest_pause(cluster.events(one), began, ended) for one in clients),
            )
        self.failed_queries[event] += sum(began < one.time < ended for one in cluster.events() if one.error)


def kill_primaries(cluster: Deployment) -> None:
    """Kill the processes of the dedicated primary and of the host with the most databases."""
    actors = cluster.status()["actors"]
    host = max((one for one in actors if one["role"] == "host"), key=lambda one: one["databases"])
    (primary,) = (one for one in actors if one["actor"] == f"primary:{DEDICATED}")
    for (machine,), pid in [(cluster.machines_running(one["actor"]), one["pid"]) for one in (host, primary)]:
        machine.run("sh", "-c", f"kill -9 {pid}")


def lose_machines(pauses: Pauses, logs: Path) -> None:
    with new_machines(logs) as machines:
        cluster = Deployment(machines)
        cluster.start()
        cluster.wait_until_healed()
        with pauses.during(cluster, "process"):
            kill_primaries(cluster)
        cluster.wait_until_healed()

        worker = cluster.busiest_worker()
        with pauses.during(cluster, "power"):
            worker.cut_power()
        with pauses.during(cluster, "return"):
            cluster.boot(worker.name)
            cluster.wait_until_healed()

        worker = cluster.busiest_worker()
        with pauses.during(cluster, "shutdown"):
            worker.shut_down()
        cluster.boot(worker.name)
        cluster.wait_until_healed()

        worker = cluster.busiest_worker()
        with pauses.during(cluster, "isolation"):
            with partition(cluster, [worker.name]):
                time.sleep(ISOLATED_SECONDS)
            cluster.wait_until_healed()

        worker = cluster.busiest_worker()
        with pauses.during(cluster, "head"):
            cluster.head.cut_power()
        with pauses.during(cluster, "headless"):
            worker.cut_power()


def cut_power_at_home(cluster: Deployment) -> float:
    """Return when the region of the head and of every primary fell silent."""
    lost = [cluster.machines[name] for name in NODES[HOME]]
    for machine in lost:
        machine.unplug()
    lost_at = time.monotonic()
    for machine in lost:
        machine.kill()
    return lost_at


def lose_region(pauses: Pauses, logs: Path) -> None:
    with new_machines(logs, in_regions=True) as machines:
        cluster = Deployment(machines)
        token = cluster.start_nodes()
        cluster.wait_until_healed()
        cluster.start_regional_clients(token, HOME, AWAY)
        cluster.wait_for_writes()
        wait_until_normal(cluster)
        with pauses.during(cluster, "region"):
            cut_power_at_home(cluster)
        with pauses.during(cluster, "region_return"):
            cluster.boot(*NODES[HOME])
            cluster.wait_for_services()
            wait_until_normal(cluster)
        cluster.wait_until_healed()

        if {one["region"] for one in test_fleet.write(cluster, 0, HOME)} != {HOME}:
            raise RuntimeError(f"some tenants were not created in {HOME}")
        time.sleep(test_fleet.COMPACTION_SECONDS)
        lost_at = cut_power_at_home(cluster)
        writes = test_fleet.write(cluster, 1)
        for event, pick in ("fleet_half", median), ("fleet_all", max):
            pauses.add(event, "url", pick(one["time"] - lost_at for one in writes))
        pauses.failed_queries["fleet_all"] += sum(len(one["errors"]) for one in writes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=positive, default=1, help="each starts two new clusters")
    add_logs_option(parser)
    recorder = Recorder("failures", parser)
    given, pauses = recorder.arguments, Pauses()
    with logs_folder(given.logs) as logs:
        for _ in range(given.rounds):
            lose_machines(pauses, logs)
            lose_region(pauses, logs)
    Console().print({event: dict(row) for event, row in pauses.seconds.items()})
    recorder.save(
        rounds=given.rounds,
        databases=len(DATABASES),
        tenants=test_fleet.TENANTS,
        seconds=pauses.seconds,
        failed_queries=pauses.failed_queries,
    )


if __name__ == "__main__":
    main()
