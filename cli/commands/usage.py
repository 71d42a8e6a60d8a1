"""The command `raylite usage`."""

from __future__ import annotations

from pathlib import Path

import click

from raylite.cli.commands.common import data_dir_option, json_option
from raylite.cli.commands.help import Command, argument
from raylite.cli.commands.target import open_target, resolve_target, url_option
from raylite.protocol.features.usage import USAGE_ORDERS
from raylite.protocol.limits import USAGE_DAYS
from raylite.router.remote.address import database_name


@click.command(
    cls=Command,
    help_glossaries={
        "Columns": {
            "reads, writes": "The successful statements that changed nothing, and those that changed the database.",
            "sent": "The size of the returned rows.",
            "time (s)": "The total time from the arrival of the requests to their responses.",
            "mean (ms), p95 (ms)": "The mean time of a request, and the time within which 95 % of them were answered.",
            "size": "The database's latest size in the period.",
        }
    },
    examples=[
        "raylite usage 'tenant-*'",
        "raylite usage --sort-by p95_ms --limit 10 --since '1 hour ago'",
        "raylite usage shop --since '7 days ago'",
        "raylite usage --since 2026-01-01 --until 2026-02-01 --json > january.json",
    ],
)
@argument(
    "pattern",
    "The name of a database, or a pattern with *, ? or [...]. Quote a pattern in the shell.  [default: all]",
    required=False,
)
@click.option(
    "--since",
    metavar="TIME",
    help="The start of the period, in ISO 8601 format, in seconds since 1970, or as in '7 days ago'. "
    f"A time without a zone is read as UTC.  [default: {USAGE_DAYS} days ago]",
)
@click.option("--until", metavar="TIME", help="The end of the period, which is excluded.  [default: now]")
@click.option(
    "--sort-by",
    type=click.Choice(USAGE_ORDERS),
    metavar="MEASURE",
    help=f"Rank the databases, with the largest figure first: {', '.join(USAGE_ORDERS)}.  "
    f"[default: name, or {USAGE_ORDERS[0]} with --limit]",
)
@click.option("--limit", type=click.IntRange(1), metavar="N", help="Show only the first N databases.")
@url_option
@data_dir_option
@json_option
def usage(
    pattern: str | None,
    since: str | None,
    until: str | None,
    sort_by: str | None,
    limit: int | None,
    url: str | None,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Show or rank the load, latency and size of databases.

    The figures cover every client, and all of each hour that overlaps the period. The command does not wake a
    hibernating database.

    --json prints a list with one object for each database. Without --sort-by or --limit, it adds the figures of each
    hour, region and role, and the costliest statements.
    """
    from raylite.cli.printing.progress import show_progress_spinner
    from raylite.cli.status.usage import print_usage
    from raylite.client import connecting
    from raylite.client.matching import is_glob_pattern
    from raylite.client.usage import usage as usage_by_database

    target = resolve_target(pattern, url, data_dir, default="*")
    if not (as_json or sort_by or limit):
        sort_by = "name"  # the table needs only the totals, which take one request
    with open_target(target, data_dir):
        with show_progress_spinner("Reading usage"):
            if is_glob_pattern(database_name(target)):
                found = list(usage_by_database(target, since, until, sort_by=sort_by, limit=limit).values())
            else:  # a misspelled name is an error, and a token for this database is enough
                found = [connecting.connect(target).usage(since, until)]
        print_usage(found, as_json=as_json, is_complete=len(found) != limit)
