"""The command `raylite shell`."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from raylite.router.cli.commands.common import data_dir_option, database_argument, open_cli_session
from raylite.router.cli.commands.help import Command, argument
from raylite.router.cli.printing.rendering import OUTPUT_MODES


@click.command(
    cls=Command,
    help_glossaries={"Values of --mode": OUTPUT_MODES},
    examples=[
        "raylite shell shop",
        "raylite shell shop .tables",
        'raylite shell shop --mode csv "SELECT * FROM orders" > orders.csv',
        "cat report.sql | raylite shell shop",
    ],
)
@database_argument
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
@data_dir_option
def shell(name: str, commands: tuple[str, ...], mode: str, create_it: bool, data_dir: Path | None) -> None:
    """Open an interactive SQL shell on a database.

    The shell resembles sqlite3. End each statement with a semicolon, and enter .help for the dot commands,
    such as .tables, .schema and .import. Tab completes names, and Ctrl-C cancels the running statement.

    Statements run on the primary. Outside BEGIN and COMMIT, each statement is committed separately.

    If you give COMMANDS or pipe a script in, the shell stops at the first error and exits with a status other than 0.
    A transaction that is still open at the end is rolled back, which also counts as an error.
    """
    from raylite.router.cli.printing.progress import console
    from raylite.router.cli.shell.main import run

    with open_cli_session(data_dir) as session:
        status = run(session.connect(name, create=create_it), console.file, commands, mode)
    sys.exit(status)
