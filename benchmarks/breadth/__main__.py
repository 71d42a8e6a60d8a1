"""Time everyday jobs through each interface, in turns with PostgreSQL, on a dedicated and on a hosted database.

PostgreSQL must be installed. Each job's first round only warms up.
"""

from __future__ import annotations

import argparse
import logging
import os
import re
import statistics
import tempfile
import time
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import psutil
import ray.data

import raylite
from benchmarks.breadth.jobs import JOBS, Job
from benchmarks.breadth.targets import CLUSTER, PEER, READER, URL, Target
from benchmarks.record import Recorder, positive
from benchmarks.systems.node import node_with_gateway
from benchmarks.systems.postgres import postgres

_PLACEMENTS = "dedicated", "shared"
_WORST_GAPS = 10


@contextmanager
def _targets(folder: Path) -> Generator[list[Target]]:
    folder.chmod(0o755)  # for PostgreSQL's user
    with postgres(folder) as peer, node_with_gateway(folder) as (base, token):
        if peer is None:
            raise SystemExit("Install PostgreSQL.")
        os.environ["RAY_ADDRESS"] = ray.get_runtime_context().gcs_address  # for the commands
        reader = raylite.create_token("reader", "read").token
        targets = [Target(PEER, "", "postgres", folder)]
        for name in _PLACEMENTS:
            raylite.create_database(name, placement=name)
            targets += [
                Target(CLUSTER, name, name, folder),
                owner := Target(URL, name, name, folder, base, token),
            ]
            targets.append(Target(READER, name, name, folder, base, reader, owner))
        yield targets


def _peak_megabytes(*, reset: bool = False) -> dict[int, float]:
    """Return the highest resident memory since the last reset, of this process and of each of raylite's."""
    found = {}
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with suppress(OSError):
            if reset:
                Path(f"/proc/{process.pid}/clear_refs").write_text("5")
            if peak := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text()):
                found[process.pid] = int(peak[1]) / 1000
    return found


class _Cost(NamedTuple):
    """A job's time, and the rise in memory of the processes that ran before and after it."""

    milliseconds: float
    client_megabytes: float
    server_megabytes: float


def _run(job: Job, target: Target, size: int) -> _Cost:
    work = (job.peer if target.is_peer and job.peer else job.prepare)(target, size)
    before = _peak_megabytes(reset=True)
    began = time.perf_counter()
    result = work()
    milliseconds = 1000 * (time.perf_counter() - began)
    rises = {pid: max(0, peak - before.get(pid, peak)) for pid, peak in _peak_megabytes().items()}
    target.connection.commit()
    for name in {*raylite.list_databases()} - {*_PLACEMENTS}:  # they would slow down the later jobs
        raylite.delete_database(name)
    if result != size:
        raise SystemExit(f"{job.title.format(size)}, {target.route}: the result is {result}")
    return _Cost(milliseconds, rises.pop(os.getpid()), sum(rises.values()))


def _measure(job: Job, size: int, targets: Sequence[Target], rounds: int) -> dict[str, _Cost]:
    """Return the medians of `_run` for each target."""
    chosen = {f"{one.route} {one.placement}".strip(): one for one in targets if one.route in job.routes}
    runs = [[_run(job, one, size) for one in chosen.values()] for _ in range(1 + rounds)][1:]
    return {
        name: _Cost(*map(statistics.median, zip(*(one[at] for one in runs), strict=True)))
        for at, name in enumerate(chosen)
    }


def _compare(jobs: Sequence[Job], targets: Sequence[Target], rounds: int) -> dict[str, dict[str, float]]:
    times = {}
    for job in jobs:
        for size in job.sizes:
            label = f"{job.interface}: {job.title.format(size)}"
            found = _measure(job, size, targets, rounds)
            times[label] = {name: round(cost.milliseconds, 2) for name, cost in found.items()}
            print(
                f"{label:56}",
                " | ".join(f"{name} {ms:,.1f}" for name, ms in times[label].items()),
                flush=True,
            )
    gaps = [(*max((ms / row[PEER], name) for name, ms in row.items()), label) for label, row in times.items()]
    print("\nThe worst gaps, as multiples of the peer's time:")
    for ratio, name, label in sorted(gaps, reverse=True)[:_WORST_GAPS]:
        print(f"{ratio:8.1f}  {label}, {name}")
    return times


def _show_growth(jobs: Sequence[Job], targets: Sequence[Target], rounds: int) -> None:
    for job in jobs:
        size = job.sizes[-1]
        usual, large = (_measure(job, one, targets, rounds) for one in (size, 10 * size))
        cells = [
            f"{name} {cost.milliseconds / usual[name].milliseconds:.1f} times, "
            f"client {usual[name].client_megabytes:.0f} to {cost.client_megabytes:.0f} MB, "
            f"servers {usual[name].server_megabytes:.0f} to {cost.server_megabytes:.0f} MB"
            for name, cost in large.items()
        ]
        print(f"{f'{job.interface}: {job.title.format(size)}':56}", " | ".join(cells), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=positive, default=3)
    parser.add_argument(
        "--only", default="", help="a regular expression that selects jobs by interface and title"
    )
    parser.add_argument("--placement", choices=_PLACEMENTS, help="use only this kind of database")
    parser.add_argument(
        "--growth", action="store_true", help="show how time and memory grow at ten times the size"
    )
    recorder = Recorder("breadth", parser)
    chosen = recorder.arguments
    jobs = [one for one in JOBS if re.search(chosen.only, f"{one.interface}: {one.title}")]
    ray.data.DataContext.get_current().enable_progress_bars = False
    logging.getLogger("ray.data").setLevel(logging.ERROR)
    with tempfile.TemporaryDirectory(prefix="raylite-bench-") as folder, _targets(Path(folder)) as targets:
        targets[:] = [one for one in targets if one.is_peer or chosen.placement in (None, one.placement)]
        if chosen.growth:
            _show_growth(jobs, targets[1:], chosen.rounds)
        else:
            recorder.save(rounds=chosen.rounds, milliseconds=_compare(jobs, targets, chosen.rounds))


if __name__ == "__main__":
    main()
