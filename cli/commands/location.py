"""The commands that change where a database is stored."""

from __future__ import annotations

from pathlib import Path

import click

from raylite.cli.commands.common import (
    data_dir_option,
    database_argument,
    json_option,
    open_cli_session,
)
from raylite.cli.commands.help import Command, argument
from raylite.cli.printing import output
from raylite.protocol.config import DURABILITY_NAMES


@click.command(cls=Command, examples=["raylite move shop weur"])
@database_argument
@argument("region", "The primary's new region.")
@data_dir_option
@json_option
def move(name: str, region: str, data_dir: Path | None, as_json: bool) -> None:
    """Move a database's primary to another region.

    The followers of a database with regional durability move too. raylite copies first and then switches, so queries
    wait only briefly. The move continues if you interrupt the command.
    """
    with open_cli_session(data_dir) as session:
        output.print_key_value_pairs(session.relocate(name, region, None, as_json=as_json), as_json=as_json)


@click.command(
    cls=Command,
    help_glossaries={
        "Durabilities": {
            "multi-region": "The followers are spread over regions, and a commit waits for another region.",
            "region": "The followers stay in the primary's region. The loss of that region loses the writes that "
            "cold storage lacks.",
        }
    },
    examples=["raylite durability shop", "raylite durability shop region"],
)
@database_argument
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
    with open_cli_session(data_dir) as session:
        output.print_key_value_pairs(session.relocate(name, None, choice, as_json=as_json), as_json=as_json)
