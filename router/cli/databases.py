"""The commands that create and list databases, and choose where they run."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import click

from raylite.policies import limits
from raylite.policies.config import PLACEMENTS
from raylite.policies.replication import Replication
from raylite.router.cli import output
from raylite.router.cli.commands import UNKNOWN_REGIONS, data_option, database_argument, json_option
from raylite.router.cli.help import Command, argument
from raylite.router.cli.session import CliSession
from raylite.router.cli.wording import runs_in

TABLE_ROWS: Final = 100
"""Databases that `raylite list` shows to people by default."""

pattern_argument = argument(
    "pattern",
    "Show only the databases whose names match. `*` matches any characters, `?` one character, and `[a-c]` one of a "
    "set. Quote the pattern, so that the shell does not expand it.",
    default="",
)


@click.command(
    cls=Command,
    examples=[
        "raylite create shop",
        "raylite create orders --location weur --replication weur,apac",
        "raylite create billing --placement dedicated",
    ],
)
@argument(
    "name",
    f"The name of the new database: up to {limits.NAME_CHARACTERS} letters, digits, hyphens and underscores, "
    "starting with a letter or digit.",
)
@click.option(
    "--location",
    default="",
    metavar="REGION",
    help="The region in which to run the database's primary. "
    "If that region has no node, the nearest region with a node is used.  [default: this node's region]",
)
@click.option(
    "--replication",
    default="auto",
    show_default=True,
    metavar="VALUE",
    help="Where to run read replicas. Give a comma-separated list of regions, `auto` for every region that has a "
    f"node, or `disabled` for no replicas. {UNKNOWN_REGIONS}",
)
@click.option(
    "--placement",
    "mode",
    type=click.Choice(PLACEMENTS),
    default="auto",
    show_default=True,
    help="Where the database runs. See `raylite placement`.",
)
@data_option
@json_option
def create(
    name: str, location: str, replication: str, mode: str, data_dir: Path | None, as_json: bool
) -> None:
    """Create an empty database."""
    with CliSession.joined(data_dir) as session:
        entry = session.create(name, location, replication, mode)
        output.databases([entry], as_json=as_json)
    for region in Replication.parse(replication).unmet(entry.replicas):
        output.note(f"Warning: {name} has no replica in {region!r}, because that region has no node.")


@click.command(
    name="list",
    cls=Command,
    definitions={
        "Columns": {
            "primary": "The region of the primary.",
            "replicas": "The regions that have a read replica. `*` marks a replica that starts at the first session "
            "read in its region.",
            "runs in": "The host that runs the primary, `dedicated` if the primary is an actor of its own, or "
            "`hibernating` if the database is stopped until its next query.",
        }
    },
    examples=[
        "raylite list",
        "raylite list 'tenant-*' --awake",
        "raylite list --limit 500 --after tenant-0499",
        "raylite list --json | jq -r '.[].name'",
    ],
)
@pattern_argument
@click.option(
    "--limit",
    type=click.IntRange(1),
    metavar="N",
    help=f"Show at most this many databases.  [default: {TABLE_ROWS}, or all with --json]",
)
@click.option("--after", default="", metavar="NAME", help="Start after this name, to get the next page.")
@click.option("--awake", is_flag=True, help="Leave out hibernating databases.")
@data_option
@json_option
def list_(
    pattern: str, limit: int | None, after: str, awake: bool, data_dir: Path | None, as_json: bool
) -> None:
    """List databases in the order of their names.

    With --json and a pattern, --limit, --after or --awake, each object also has the keys "placement", "host" and
    "on_demand". Use the pattern '*' to get these keys for all databases.
    """
    is_filtered = bool(pattern or after or awake)
    shown = limit or (None if as_json else TABLE_ROWS)
    with CliSession.joined(data_dir) as session:
        page = session.page(
            pattern, shown and shown + 1, after, awake=awake
        )  # the extra one shows that more follow
        entries = page.entries[:shown]
        if is_filtered or limit:
            output.databases(entries, as_json=as_json, detailed=True, empty="No databases match.")
        else:
            output.databases(entries, as_json=as_json)
    if len(page.entries) > len(entries):
        output.note(
            f"Showing {len(entries):,} of {page.total:,} databases. For the next page, use --after {entries[-1].name}"
        )


@click.command(
    cls=Command,
    definitions={
        "Placements": {
            "auto": "Follow `raylite up --placement`. By default, the first few databases and the busiest ones are "
            "dedicated, and the others are shared.",
            "dedicated": "The primary and each replica have a process of their own.",
            "shared": "The primary and replicas run in hosts, which are processes that many databases share.",
        }
    },
    examples=["raylite placement shop", "raylite placement shop dedicated"],
)
@database_argument
@argument(
    "mode",
    "The new placement: auto, dedicated or shared. Omit it to show the current one.",
    type=click.Choice(PLACEMENTS),
    required=False,
    metavar="[PLACEMENT]",
)
@data_option
@json_option
def placement(name: str, mode: str | None, data_dir: Path | None, as_json: bool) -> None:
    """Show or choose where a database runs.

    An awake database moves in the background, so the output can still show its previous location. Queries wait briefly
    during the move. The command does not wake a hibernating database.
    """
    with CliSession.joined(data_dir) as session:
        if mode is not None:
            session.set_placement(name, mode)
        found = session.info(name)
        facts: dict[str, object] = {"database": found.name, "placement": found.placement}
        if as_json:
            facts |= {"host": found.host, "asleep": found.asleep}
        else:
            facts["runs_in"] = runs_in(found.host, asleep=found.asleep)
        output.show(facts, as_json=as_json)
