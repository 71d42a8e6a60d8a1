"""The commands `raylite status` and `raylite top`."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import click

from raylite.router.cli import output
from raylite.router.cli.commands import data_option, json_option
from raylite.router.cli.databases import pattern_argument
from raylite.router.cli.help import Command, argument
from raylite.router.cli.session import CliSession
from raylite.router.cli.top import LOAD_COLUMNS, watch
from raylite.router.client.database import running_actors


@click.command(
    cls=Command,
    definitions={"Columns": output.ACTOR_COLUMNS},
    examples=["raylite status", "raylite status shop", "raylite status --json | jq .tolerated_nodes"],
)
@argument("name", "Show only this database's primary and replicas, as `raylite info` does.", default="")
@data_option
@json_option
def status(name: str, data_dir: Path | None, as_json: bool) -> None:
    """Show raylite's problems, actors and fault tolerance.

    The fault tolerance is the number of nodes that can be lost without losing committed data. In a wide terminal, the
    table of actors has extra columns for node, uptime and database size.

    A host has one row for all its guests, which are the primaries and replicas that it runs. The row shows their
    number, their total sizes, and their worst lag and quorum.

    The exit status is 1 if an actor does not respond or reports a problem.
    """
    with CliSession.joined(data_dir) as session:
        if name:
            info = session.info(name)
            output.info(info, as_json=as_json)
            is_well = sum(not one.problems for one in info.actors) == len(running_actors(info))
        else:
            found = session.system()
            output.system(found, as_json=as_json)
            is_well = found.is_well
    if not is_well:
        raise SystemExit(1)


@click.command(
    cls=Command,
    definitions={"Columns": LOAD_COLUMNS},
    examples=["raylite top", "raylite top 'tenant-*'", "raylite top --every 10 > load.txt"],
)
@pattern_argument
@click.option(
    "--every",
    default=2.0,
    type=click.FloatRange(0.2),
    show_default=True,
    metavar="SECONDS",
    help="The number of seconds between screen updates.",
)
@data_option
def top(pattern: str, every: float, data_dir: Path | None) -> None:
    """Watch the load and problems of all databases.

    The busiest database is listed first. Press Ctrl-C to quit. If standard output is not a terminal, the command
    prints one report and exits.

    Each host has a row with its totals, which the pattern does not filter. Of the databases in hosts, only the busiest
    are listed.

    A client on the same node as a replica can read the replica's file directly. These in-process reads are not counted,
    so the real query rate can be much higher than the rate shown.
    """
    with CliSession.joined(data_dir) as session:
        watch(partial(session.activity, pattern), every, pattern)
