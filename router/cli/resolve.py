"""`raylite resolve`: continue after a restored or cloned disk."""

from __future__ import annotations

from pathlib import Path

import click

from raylite.actors.cluster import handles
from raylite.router.cli import output
from raylite.router.cli.commands import data_option, json_option
from raylite.router.cli.session import CliSession
from raylite.router.client import resolution
from raylite.router.client.background import background


@click.command()
@click.argument("names", nargs=-1, required=True)
@click.option(
    "--take-cold-storage",
    is_flag=True,
    help="Resume uploads although cold storage holds another history. Never use this on a clone.",
)
@data_option
@json_option
def resolve(names: tuple[str, ...], take_cold_storage: bool, data_dir: Path | None, as_json: bool) -> None:
    """Continue with the current data of databases for which `raylite status` reports data loss.

    A follower's conflicting log is saved as a SQLite file on the primary's node. Then the follower rejoins.
    The name of the catalogue is _registry.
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
