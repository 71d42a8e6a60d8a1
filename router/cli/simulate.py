"""The deprecated `raylite simulate`. It runs the simulator of a source checkout, because wheels contain no tests."""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path
from typing import Final

import click

from raylite.router.cli import output
from raylite.router.cli.commands import json_option
from raylite.router.cli.progress import steps

_SOURCE_ROOT: Final = Path(__file__).resolve().parents[2]


@click.command(deprecated=True)
@click.option("--seed", type=int, default=0, show_default=True, help="The first seed.")
@click.option("--seeds", type=click.IntRange(1), default=1, show_default=True, help="Number of seeds.")
@click.option("--processes", type=click.IntRange(1), default=1, help="Number of worker processes.")
@json_option
def simulate(seed: int, seeds: int, processes: int, as_json: bool) -> None:
    """Run the protocol simulator. Needs a source checkout; use `just simulate` there."""
    sys.path.insert(0, str(_checkout()))
    simulator = import_module("tests.simulation.core.command")
    with steps("Simulating") as step:
        reports = simulator.run_all(range(seed, seed + seeds), processes)
        summary = simulator.summarize(reports, lambda done: step(f"{done} of {seeds} seeds"))
    if as_json:
        failed = [{"seed": report.seed, "violations": report.violations} for report in summary.failed]
        facts = {
            "seeds": summary.runs,
            "totals": summary.totals,
            "shares": summary.shares(),
            "failed": failed,
        }
        output.show(facts, as_json=True)
    else:
        click.echo("\n".join(summary.lines()))
    sys.exit(1 if summary.failed else 0)


def _checkout() -> Path:
    for root in (_SOURCE_ROOT, Path.cwd()):
        if (root / "src/raylite").is_dir() and (root / "tests/simulation/core/command.py").is_file():
            return root
    raise click.UsageError(
        "The simulator is not part of the installed package. "
        "Run this command, or `just simulate`, in the root of a source checkout of raylite."
    )
