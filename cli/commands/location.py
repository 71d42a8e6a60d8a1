"""The commands that change where a database is stored."""

from __future__ import annotations

from pathlib import Path

import click
import msgspec

from raylite.cli.commands.common import data_dir_option, database_argument, json_option
from raylite.cli.commands.help import argument
from raylite.cli.commands.target import DatabaseCommand, open_target, target_argument
from raylite.cli.printing import output
from raylite.protocol.config import DURABILITY_NAMES


@click.command(cls=DatabaseCommand, examples=["raylite move shop weur"])
@database_argument
@argument("region", "The primary's new region.")
@data_dir_option
@json_option
def move(name: str, region: str, data_dir: Path | None, as_json: bool) -> None:
    """Move a database's primary to another region.

    The followers of a database with regional durability move too. raylite copies first and then switches, so queries
    wait only briefly. The move continues if you interrupt the command.
    """
    from raylite.cli.waiting import run_with_progress

    with open_target(name, data_dir):
        run_with_progress("Moving", name, lambda database: database.move(region))
        _print_location(name, as_json=as_json)


@click.command(
    cls=DatabaseCommand,
    help_glossaries={
        "Durabilities": {
            "multi-region": "The followers are spread over regions, and a commit waits for another region.",
            "region": "The followers stay in the primary's region. The loss of that region loses the writes that "
            "cold storage lacks.",
        }
    },
    examples=["raylite durability shop", "raylite durability shop region"],
)
@target_argument
@argument(
    "choice",
    "The new durability. Omit it to show the current one.",
    type=click.Choice(DURABILITY_NAMES),
    required=False,
    metavar="[DURABILITY]",
)
@data_dir_option
@json_option
def durability(name: str, choice: str | None, data_dir: Path | None, as_json: bool) -> None:
    """Show or choose which failures a database survives.

    A change replaces the followers one at a time, while queries continue.
    """
    from raylite.cli.waiting import run_with_progress

    with open_target(name, data_dir):
        if choice is not None:
            run_with_progress(
                "Moving the followers of", name, lambda database: database.set_durability(choice)
            )
        _print_location(name, as_json=as_json)


def _print_location(target: str, *, as_json: bool) -> None:
    from raylite.client import connecting

    info = connecting.connect(target).info()
    survives = msgspec.structs.asdict(info.survives) if as_json else info.survives.summary
    facts: dict[str, object] = {
        "database": info.name,
        "region": info.region,
        "durability": info.durability,
        "survives": survives,
    }
    output.print_key_value_pairs(facts, as_json=as_json)
