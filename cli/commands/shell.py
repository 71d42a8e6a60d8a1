"""The command `raylite shell`."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from raylite.cli.commands.common import data_dir_option
from raylite.cli.commands.help import Command, argument
from raylite.cli.commands.target import (
    is_name_omitted,
    open_target,
    resolve_target,
    target_argument,
    url_option,
)
from raylite.cli.printing.rendering import OUTPUT_MODES


@click.command(
    cls=Command,
    help_glossaries={"Values of --mode": OUTPUT_MODES},
    examples=[
        "raylite shell shop",
        "raylite shell shop .tables",
        "raylite shell --url http://127.0.0.1:8787/db/shop",
        'raylite shell shop --mode csv "SELECT * FROM orders" > orders.csv',
        "cat report.sql | raylite shell shop",
    ],
)
@target_argument
@argument("commands", "SQL or dot commands to run instead of standard input.", nargs=-1)
@click.option(
    "--mode",
    type=click.Choice(list(OUTPUT_MODES)),
    default="table",
    show_default=True,
    metavar="MODE",
    help="The format of results.",
)
@click.option("--create", "create_it", is_flag=True, help="Create the database if it does not exist.")
@url_option
@data_dir_option
def shell(
    name: str | None,
    commands: tuple[str, ...],
    mode: str,
    create_it: bool,
    url: str | None,
    data_dir: Path | None,
) -> None:
    """Open an interactive SQL shell on a database.

    The shell resembles sqlite3. End each statement with a semicolon, and enter .help for the dot commands,
    such as .tables, .schema and .import. Tab completes names, and Ctrl-C cancels the running statement.
    Output that does not fit the screen opens in $PAGER or less.

    Statements run on the primary. Outside BEGIN and COMMIT, each statement is committed separately.

    If you give COMMANDS or pipe a script in, the shell stops at the first error and exits with a status other than 0.
    A transaction that is still open at the end is rolled back, which also counts as an error.
    """
    from raylite.cli.connecting import connect_to_target
    from raylite.cli.printing.progress import console
    from raylite.cli.shell.main import run

    if name and is_name_omitted(name, url, data_dir):
        commands = (name, *commands)
        name = None
    target = resolve_target(name, url, data_dir)
    with open_target(target, data_dir):
        status = run(connect_to_target(target, create=create_it), console.file, commands, mode)
    sys.exit(status)
