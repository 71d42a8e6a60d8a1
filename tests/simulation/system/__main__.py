"""`just simulate-system`: seeds of whole systems, and those that break a promise."""

from __future__ import annotations

import argparse
import multiprocessing
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from tests.simulation.system import backups, chores, history, liveness, regions
from tests.simulation.system.room import Played, Scenario, play
from tests.simulation.system.run import HOSTED, Report, everything

TOLD = ("acknowledged", "refused", "unknown")


Options = dict | Callable[[int], dict]
"""The options of `play`, or a function that returns those of a seed."""


def played(scenario: Scenario, options: Options, seed: int, log: Path | None = None) -> Played:
    """The run of this seed."""
    return play(seed, scenario, log=log, **(options(seed) if callable(options) else options))


def main() -> int:
    """Runs seeds; the exit status says whether all were well."""
    parser = argparse.ArgumentParser(prog="just simulate-system")
    parser.add_argument("--seed", type=int, default=0, help="the first")
    parser.add_argument("--seeds", type=int, default=1, help="how many")
    parser.add_argument("--processes", type=int, default=multiprocessing.cpu_count())
    parser.add_argument("--log", type=Path, help="write all that happens in the first seed here")
    parser.add_argument("--defect", help="the name of a function in defects.py, which puts a past bug back")
    parser.add_argument("--hosted", type=float, default=HOSTED, help="the share of seeds that use hosts")
    parser.add_argument(
        "--resident",
        action="store_true",
        help="add a restricted database, moves between regions and encryption",
    )
    parser.add_argument("--liveness", action="store_true", help="leave faults in place, and require service")
    parser.add_argument(
        "--history", action="store_true", help="merge and expire history, and restore every bookmark"
    )
    parser.add_argument(
        "--backups", action="store_true", help="300 tenants: drain a backlog, kill backups, and restore"
    )
    parser.add_argument(
        "--regions", action="store_true", help="lose a region or a node, and require service and convergence"
    )
    parser.add_argument(
        "--chores", action="store_true", help="rename, fork, undelete and erase tenants while history expires"
    )
    given = parser.parse_args()
    scenario, options = partial(everything, hosted_share=given.hosted), {"resident": given.resident}
    if given.liveness:
        scenario, options = liveness.lasting_faults, liveness.OPTIONS
    elif given.history:
        scenario = history.merged_history
    elif given.backups:
        scenario, options = backups.backups, backups.OPTIONS
    elif given.chores:
        scenario, options = chores.chores, chores.options
    elif given.regions:
        scenario, options = regions.lose_and_return, regions.options
    if given.defect:
        from tests.simulation.system import defects

        if not hasattr(defects, given.defect):
            parser.error(f"tests/simulation/system/defects.py has no function {given.defect}")
        getattr(defects, given.defect)(pytest.MonkeyPatch())
    if given.log or given.seeds == 1:
        return _one(played(scenario, options, given.seed, given.log))
    return _many(given, scenario, options)


def _one(run: Played) -> int:
    print(*run.noted, sep="\n")
    print(run.error or run.found)
    trace = f"trace {run.trace & (1 << 64) - 1:016x}"
    print(f"seed {run.seed}: {run.events} events in {run.seconds:.1f} s, {run.took:.2f} s here, {trace}")
    return 1 if run.error else 0


def _many(given: argparse.Namespace, scenario: Scenario, options: Options) -> int:
    began, steps, faults, writes = time.monotonic(), Counter[str](), Counter[str](), Counter[str]()
    failed: list[Played] = []
    runs = changes = 0
    seeds = range(given.seed, given.seed + given.seeds)
    print(f"running seeds {seeds[0]} to {seeds[-1]}", flush=True)
    with multiprocessing.get_context("fork").Pool(given.processes) as pool:
        for run in pool.imap_unordered(partial(played, scenario, options), seeds):
            runs += 1
            if run.error:
                failed.append(run)
                print(f"seed {run.seed}: {run.error.strip().splitlines()[-1]}", flush=True)
            elif isinstance(run.found, Report):
                steps.update(run.found.steps)
                faults.update(run.found.faults)
                writes.update({told: getattr(run.found, told) for told in TOLD})
                changes += run.found.changes
    outcomes = ", ".join(f"{writes[told]} {told}" for told in TOLD)
    print(f"{runs} seeds in {time.monotonic() - began:.0f} s: writes {outcomes}; {changes} changes checked")
    for what, counted in (("steps", steps), ("faults", faults)):
        shares = ", ".join(
            f"{kind} {100 * times // max(1, runs)}%" for kind, times in sorted(counted.items())
        )
        print(f"{what}: {shares}")
    print(f"violations in {len(failed)} seeds")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
