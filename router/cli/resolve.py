"""`raylite resolve`: continue after a restored or cloned disk."""

from __future__ import annotations

from pathlib import Path

import click

from raylite.actors.cluster import handles
from raylite.router.cli import output
from raylite.router.cli.commands import data_option, json_option
from raylite.router.cli.help import Command, argument
from raylite.router.cli.session import CliSession
from raylite.router.client import resolution
from raylite.router.client.background import background


@click.command(
    cls=Command, examples=["raylite resolve shop _registry", "raylite resolve shop --take-cold-storage"]
)
@argument(
    "names",
    "The names of one or more databases. Use _registry for raylite's internal catalogue of databases.",
    nargs=-1,
    required=True,
)
@click.option(
    "--take-cold-storage",
    is_flag=True,
    help="Keep the live database and resume its uploads, although cold storage holds a conflicting history. "
    "Use this option only on the original cluster, never on a cluster that was started from cloned disks.",
)
@data_option
@json_option
def resolve(names: tuple[str, ...], take_cold_storage: bool, data_dir: Path | None, as_json: bool) -> None:
    """Resolve a data conflict from a restored or cloned disk.

    Run this command when `raylite status` reports data loss in a database. The command accepts the loss, and the
    database keeps the data that it has now.

    If a follower still holds writes that are missing from the live database, the command saves that follower's version
    of the database as a SQLite file. The file is in the folder `lost` of the data directory on the primary's node. The
    follower then rejoins the database. See docs/operations/recovery.md.
    """
    rows: list[dict[str, object]] = []
    with CliSession.joined(data_dir):
        try:
            for name in names:
                work = resolution.resolve(handles.call, name, take_cold_storage=take_cold_storage)
                done = background.run(work, seconds=None) or ["no conflict found"]
                rows += [{"database": name, "result": one} for one in done]
        finally:
            if rows:
                output.table(rows, as_json=as_json)
