"""The command `raylite tail`."""

from __future__ import annotations

from pathlib import Path

import click

from raylite.cli.commands.common import client_region_option, data_dir_option
from raylite.cli.commands.target import DatabaseCommand, open_target, target_argument


@click.command(
    cls=DatabaseCommand,
    examples=[
        "# Record the changes of a table, and follow them",
        "raylite tail shop --table orders --enable",
        "raylite tail shop --after now",
        "raylite tail shop --no-follow | jq -r .op",
    ],
)
@target_argument
@click.option(
    "--table",
    "tables",
    multiple=True,
    metavar="TABLE",
    help="Print only this table's changes. Repeat the option for more tables.",
)
@click.option(
    "--after",
    metavar="CURSOR|now",
    help="Start after the change with this cursor, or with the next change.  [default: the oldest change that is kept]",
)
@click.option(
    "--follow/--no-follow",
    default=True,
    show_default=True,
    help="Whether to wait for more changes at the end of the feed.",
)
@click.option(
    "--enable",
    is_flag=True,
    help="First enable the change feed for the tables of --table. It stays enabled when the command ends.",
)
@client_region_option
@data_dir_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON lines in a terminal too.")
def tail(
    name: str,
    tables: tuple[str, ...],
    after: str | None,
    follow: bool,
    enable: bool,
    region: str | None,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Print a database's change feed, and follow it.

    A terminal shows one line for each change. A pipe or file gets one JSON object for each change, with its cursor.
    Blobs are in base64.

    Press Ctrl-C to stop. The command then prints the cursor from which --after continues.
    """
    if enable and not tables:
        raise click.UsageError("--enable needs at least one --table.")

    from raylite.cli.connecting import connect_to_target
    from raylite.cli.tail import print_change_feed

    with open_target(name, data_dir):
        database = connect_to_target(name, create=False, region=region)
        if enable:
            database.enable_changes(*tables)
        print_change_feed(database, tables, after, follow=follow, as_json=as_json)
