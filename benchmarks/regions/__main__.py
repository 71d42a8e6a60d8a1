"""Reads, writes and transactions from apac, with the primary in enam, beside their physical minimum.

Five storage nodes run in three regions, whose packets are delayed. The client's machine is a sixth Ray node, in apac.
It connects in the cluster, and by URL to its region's gateway, in turns. The benchmark needs root and nginx.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections import Counter, defaultdict
from pathlib import Path
from statistics import median
from typing import Any

from rich.console import Console
from rich.table import Table
from tests.operations.conftest import new_machines
from tests.operations.deployment import Deployment, say
from tests.operations.machines import ADDRESS, Process
from tests.operations.regions import NODES, ROUND_TRIP_MS

from benchmarks.machines import add_logs_option, logs_folder
from benchmarks.record import Recorder, positive
from benchmarks.regions import applications, clients
from benchmarks.regions.clients import COLUMNS, DISTANT, HOME

HIBERNATE_SECONDS = 45
ROUND_SECONDS = 120
"""Only ends a hang."""
TRIP_MS = ROUND_TRIP_MS[HOME, DISTANT]
COMMIT_MS = TRIP_MS + ROUND_TRIP_MS[HOME, "weur"]
"""enam has two of the five followers, so a quorum needs one in weur."""
MINIMUM_MS = {
    "session_read": 0,
    "read": TRIP_MS,
    "write": COMMIT_MS,
    "read_after_write": 0,
    "lag": TRIP_MS / 2,
    "page_with_bookmark": 0,
    "page": TRIP_MS,
    "snapshot": 0,
    "batch": COMMIT_MS,
    "transaction": COMMIT_MS,
    "first_awake": TRIP_MS,
    "first_hibernating": TRIP_MS,
    "nearby_awake": TRIP_MS,
    "nearby_hibernating": TRIP_MS,
}
"""The delays of the network that an operation would still have if its work took one request and no time."""

Event = dict[str, Any]


def events(process: Process) -> list[Event]:
    lines = process.output.read_text().splitlines(keepends=True)
    return [json.loads(one) for one in lines if one.startswith("{") and one.endswith("}\n")]


def measure(logs: Path, rounds: int) -> tuple[list[Event], dict[str, str]]:
    """Return every sample, with its `name`, `column`, `ms` and `region`, and the regions of the lookups."""
    with new_machines(logs, in_regions=True) as machines:
        cluster = Deployment(machines, f"--hibernate {HIBERNATE_SECONDS}")
        token = cluster.start_nodes()
        cluster.wait_until_healed()
        lookups = {actor: cluster.machines_running(actor)[0].region for actor in ("registry", "routing")}
        say(f"the lookups go to {lookups}")

        def start(machine: str, program: str) -> Process:
            gateway = ADDRESS[NODES[machines[machine].region][0]]
            command = [
                sys.executable,
                "-P",
                clients.__file__,
                program,
                f"http://{gateway}:8787/db/",
                str(rounds),
            ]
            say(f"{machine} runs {program}")
            return machines[machine].spawn(
                program, command, cluster.environment("app") | {"RAYLITE_TOKEN": token}
            )

        def finish(process: Process) -> list[Event]:
            if process.wait(ROUND_SECONDS * (rounds + 2)):
                raise RuntimeError(process.error_output.read_text())
            return events(process)

        finish(start("lan", "create"))
        at_home = start("lan", "use_at_home")
        finish(start("lan", "await_hibernation"))
        samples = finish(start("app", "use_from_afar"))
        if at_home.poll() is not None:
            raise RuntimeError(at_home.error_output.read_text())
        samples += applications.measure(machines, token, rounds)
        acknowledged = {one["row"]: one["time"] for one in events(at_home)}
    for one in samples:
        if one["name"] == "lag":
            one["ms"] = 1000 * (one["time"] - acknowledged[one["row"]])
    return samples, lookups


def summarize(samples: list[Event]) -> dict[str, dict[str, Any]]:
    groups = defaultdict(list)
    for one in samples:
        groups[one["name"], one["column"]].append(one)

    def summary(group: list[Event]) -> dict[str, Any]:
        times = [round(one["ms"], 2) for one in group]
        return {
            "median_ms": round(median(times), 2),
            "range_ms": (min(times), max(times)),
            "samples": len(times),
            "served_in": Counter(one["region"] for one in group if one["region"]),
        }

    return {
        name: {"minimum_ms": minimum, **{column: summary(groups[name, column]) for column in COLUMNS}}
        for name, minimum in MINIMUM_MS.items()
    }


def show(figures: dict[str, dict[str, Any]]) -> None:
    table = Table(f"From {DISTANT}, ms", "Minimum", "In the cluster", "By URL", "Served in")
    for name, row in figures.items():
        cells = (
            "{:.1f} ({:.0f} to {:.0f})".format(row[one]["median_ms"], *row[one]["range_ms"])
            for one in COLUMNS
        )
        served = sum((row[one]["served_in"] for one in COLUMNS), Counter())
        regions = ", ".join(f"{region}: {count}" for region, count in served.items())
        table.add_row(name, f"{row['minimum_ms']:.0f}", *cells, regions)
    Console().print(table)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=positive, default=3)
    add_logs_option(parser)
    recorder = Recorder("regions", parser)
    given = recorder.arguments
    with logs_folder(given.logs) as logs:
        samples, lookups = measure(logs, given.rounds)
    figures = summarize(samples)
    show(figures)
    requests = applications.summarize(samples)
    recorder.save(
        rounds=given.rounds,
        round_trip_ms={"-".join(pair): ms for pair, ms in ROUND_TRIP_MS.items()},
        lookups=lookups,
        figures=figures,
        requests=requests,
    )


if __name__ == "__main__":
    main()
