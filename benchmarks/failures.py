"""How long writes pause when five nodes lose a process, a machine or a region. The benchmark needs root and nginx.

The nodes and their clients are those of `just operations`. The run fails if a write is lost or applied twice.
"""

from __future__ import annotations

import argparse
import time
from collections import defaultdict
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random
from statistics import median

from rich.console import Console
from tests.operations import fleet, history
from tests.operations.conftest import new_machines
from tests.operations.deployment import Deployment, say
from tests.operations.normal_state import AWAY, HOME, wait_until_normal
from tests.operations.partitions import partition
from tests.operations.programs import DATABASES, DEDICATED
from tests.operations.regions import LANS, NODES
from tests.support.waiting import wait_until

from benchmarks.machines import add_logs_option, logs_folder
from benchmarks.record import Recorder, positive

ISOLATED_SECONDS = 20
IN_USE = 30
TENANTS_PER_PROGRAM = 500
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
        lose_region_with_fleet(pauses, cluster)


def lose_region_with_fleet(pauses: Pauses, cluster: Deployment) -> None:
    if {one["region"] for one in fleet.write(cluster, 0, HOME)} != {HOME}:
        raise RuntimeError(f"some tenants were not created in {HOME}")
    time.sleep(fleet.COMPACTION_SECONDS)
    lost_at = cut_power_at_home(cluster)
    writes = fleet.write(cluster, 1)
    for event, pick in ("fleet_half", median), ("fleet_all", max):
        pauses.add(event, "url", pick(one["time"] - lost_at for one in writes))
    pauses.failed_queries["fleet_all"] += sum(len(one["errors"]) for one in writes)


@contextmanager
def regions_without_databases(logs: Path) -> Generator[Deployment]:
    with new_machines(logs, in_regions=True) as machines:
        cluster = Deployment(machines, "--hibernate 0")
        cluster.use_token(cluster.start_nodes())
        cluster.wait_until_healed()
        machines[LANS[fleet.AWAY]].boot()
        yield cluster


def lose_region_with_sleepers(pauses: Pauses, logs: Path, tenants: int) -> None:
    """Lose and regain a region whose tenants are all awake, while only `IN_USE` of them get a write each second."""
    event, away = f"sleepers_{tenants}", fleet.AWAY
    names = [f"fleet-{number}" for number in range(tenants)]
    used = Random(0).sample(names, min(IN_USE, tenants // 2))
    with regions_without_databases(logs) as cluster:

        def is_writing(since: float) -> bool:
            return {
                one.database for one in history.read_events([output]) if one.began > since and not one.error
            } == {*used}

        def count_guests_at_home() -> int:
            time.sleep(2)  # the command takes CPU time from the nodes
            actors = cluster.status().get("actors", ())
            return sum(one["databases"] for one in actors if one["actor"].startswith(f"host:{HOME}:"))

        for first in range(0, tenants, TENANTS_PER_PROGRAM):
            end = min(first + TENANTS_PER_PROGRAM, tenants)
            cluster.run_in_region(HOME, "create_sleepers", str(first), str(end), HOME)
            say(f"{end} tenants exist")
        output = cluster.start_in_region(away, "use_fleet", *used)
        time.sleep(fleet.COMPACTION_SECONDS)
        if count_guests_at_home() != tenants or not is_writing(time.monotonic() - 10):
            raise RuntimeError(f"some tenants are not awake in {HOME}, or take no writes")

        lost_at = cut_power_at_home(cluster)
        wait_until(partial(is_writing, time.monotonic()), fleet.RETURN_SECONDS, what="the failover")
        sleeper = cluster.run_in_region(
            away, "write_once", next(one for one in reversed(names) if one not in used)
        )
        if sleeper["rows"] != 2:
            raise RuntimeError(f"an unused tenant has {sleeper['rows']} rows after its second write")
        pauses.add(f"{event}_unused", "url", sleeper["seconds"])

        booted_at = time.monotonic()
        cluster.boot(*NODES[HOME])
        cluster.wait_for_services()
        started_at = time.monotonic()
        wait_until(lambda: count_guests_at_home() == tenants, fleet.RETURN_SECONDS, what="the return")
        pauses.add(f"{event}_back", "url", time.monotonic() - started_at)
        wait_until(partial(is_writing, time.monotonic()), fleet.RETURN_SECONDS, what="the writes")

        events = history.read_events([output])
        if stale := [one for one in events if one.is_stale]:
            raise RuntimeError(f"a write was lost: {stale[0]}")
        for row, start, end_at in (
            (event, lost_at, booted_at),
            (f"{event}_return", booted_at, time.monotonic()),
        ):
            pauses.add(row, "url", history.longest_pause(events, start, end_at, used))
            pauses.failed_queries[row] += sum(start < one.time < end_at for one in events if one.error)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=positive, default=1, help="each starts new clusters")
    parser.add_argument(
        "--only",
        choices=["machines", "region", "fleet", "sleepers"],
        help="run one cluster's rows. `region` ends with `fleet`, which alone has a first loss and no other load",
    )
    parser.add_argument(
        "--tenants",
        type=positive,
        nargs="+",
        default=[300, 3000],
        help="the sizes of the fleets of `sleepers`",
    )
    add_logs_option(parser)
    recorder = Recorder("failures", parser)
    given, pauses = recorder.arguments, Pauses()
    if given.only and given.json:
        parser.error("--json replaces all rows, so it cannot be combined with --only")
    with logs_folder(given.logs) as logs:
        for _ in range(given.rounds):
            if given.only in (None, "machines"):
                lose_machines(pauses, logs)
            if given.only in (None, "region"):
                lose_region(pauses, logs)
            if given.only == "fleet":
                with regions_without_databases(logs) as cluster:
                    lose_region_with_fleet(pauses, cluster)
            for tenants in given.tenants if given.only in (None, "sleepers") else ():
                lose_region_with_sleepers(pauses, logs, tenants)
    Console().print({event: dict(row) for event, row in pauses.seconds.items()})
    Console().print({"failed queries": dict(pauses.failed_queries)})
    recorder.save(
        rounds=given.rounds,
        databases=len(DATABASES),
        tenants=fleet.TENANTS,
        sleepers=given.tenants,
        in_use=IN_USE,
        seconds=pauses.seconds,
        failed_queries=pauses.failed_queries,
    )


if __name__ == "__main__":
    main()
