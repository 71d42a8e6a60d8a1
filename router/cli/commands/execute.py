"""The command `raylite execute`."""

from __future__ import annotations

from pathlib import Path

import click

from raylite.router.cli import output
from raylite.router.cli.commands.common import (
    TIME_FORMAT,
    create_option,
    data_option,
    database_argument,
    joined,
    json_option,
    region_option,
)
from raylite.router.cli.files import INPUT, read_sql
from raylite.router.cli.help import Command


@click.command(
    cls=Command,
    definitions={
        "Values of --session": {
            "first-unconstrained": "A read can go to any replica, so it can miss recent writes.",
            "first-primary": "The first query goes to the primary, so it sees every acknowledged write.",
            "always-primary": "Every query goes to the primary.",
            "a bookmark": "The query sees a state that is at least as new as the bookmark.",
        }
    },
    examples=[
        'raylite execute shop --command "SELECT * FROM orders"',
        "raylite execute shop --file schema.sql",
        "# Read from the replica in weur",
        "raylite execute shop --region weur --session first-unconstrained \\",
        '    --command "SELECT * FROM orders"',
        "# Read an earlier state",
        'raylite execute shop --at 2026-01-31T12:00Z --command "SELECT * FROM orders"',
    ],
)
@database_argument
@click.option("--command", "sql", metavar="SQL", help="The SQL to run.")
@click.option(
    "--file",
    "path",
    type=INPUT,
    help="A UTF-8 file of SQL to run, or - for standard input. The path may be a pipe or a symbolic link.",
)
@click.option(
    "--session",
    "constraint",
    default=None,
    metavar="VALUE",
    help="Run one statement in a session, and print the session's bookmark. VALUE sets how fresh a read must be: "
    "first-unconstrained, first-primary, always-primary or a bookmark.",
)
@click.option(
    "--at",
    "moment",
    default=None,
    metavar="BOOKMARK|TIME",
    help=f"Run one read-only statement on an earlier state of the database. {TIME_FORMAT}",
)
@region_option
@create_option
@data_option
@json_option
def execute(
    name: str,
    sql: str | None,
    path: Path | None,
    constraint: str | None,
    moment: str | None,
    region: str | None,
    create_it: bool,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Run SQL on a database.

    Give the SQL with either --command or --file. The database is created if it does not exist, unless you give
    --no-create or --at.

    By default the statements run on the primary, and each statement is committed separately. If a statement fails,
    the earlier statements stay committed. To apply a file in one transaction, use `raylite import`.

    If several result columns have the same name, the printed table shows every column. With --json, each object in
    "results" keeps only the last column of that name, so the output adds the keys "columns" and "rows" with the
    complete result.
    """
    from raylite.router.cli import reports

    if (sql is None) == (path is None):
        raise click.UsageError("Give exactly one of --command and --file.")
    if constraint is not None and moment is not None:
        raise click.UsageError("--session and --at cannot be used together.")
    output.understood_time(moment)
    text = read_sql(path) if path is not None else sql or ""
    with joined(data_dir) as session:
        if moment is not None:
            found = session.read_past(name, text, moment, region)
        else:
            found = session.execute(name, text, constraint, region, create=create_it)
        reports.executed(found, as_json=as_json)
