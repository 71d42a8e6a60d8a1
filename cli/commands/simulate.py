"""The deprecated `raylite simulate`. It runs the simulator of a source checkout, because wheels contain no tests."""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path
from typing import Final

import click

from raylite.cli.commands.common import json_option
from raylite.cli.commands.help import Command
from raylite.cli.printing import output
from raylite.cli.printing.progress import show_progress_spinner

_SOURCE_ROOT: Final = Path(__file__).resolve().parents[2]


@click.command(
    cls=Command, deprecated=True, examples=["raylite simulate --seed 100 --seeds 20 --processes 2"]
)
@click.option(
    "--seed",
    type=int,
    default=0,
    show_default=True,
    metavar="N",
    help="The random seed of the first simulation run.",
)
@click.option(
    "--seeds",
    type=click.IntRange(1),
    default=1,
    show_default=True,
    metavar="N",
    help="The number of simulation runs. The runs use consecutive seeds, starting at --seed.",
)
@click.option(
    "--processes",
    type=click.IntRange(1),
    default=1,
    show_default=True,
    metavar="N",
    help="The number of worker processes.",
)
@json_option
def simulate(seed: int, seeds: int, processes: int, as_json: bool) -> None:
    """Run the replication protocol simulator.

    The simulator needs a source checkout of raylite and uses no data directory. The exit status is 1 if a simulated run
    violates one of raylite's guarantees.

    Instead of this command, run `just simulate` in a source checkout of raylite.
    """
    sys.path.insert(0, str(_find_source_checkout()))
    simulator = import_module("tests.simulation.core.command")
    with show_progress_spinner("Simulating") as step:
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
        output.print_key_value_pairs(facts, as_json=True)
    else:
        click.echo("\n".join(summary.lines()))
    sys.exit(1 if summary.failed else 0)


def _find_source_checkout() -> Path:
    for root in (_SOURCE_ROOT, Path.cwd()):
        if (root / "src/raylite").is_dir() and (root / "tests/simulation/core/command.py").is_file():
            return root
    raise click.UsageError(
        "The simulator is not part of the installed package. "
        "Run this command, or `just simulate`, in the root of a source checkout of raylite."
    )
