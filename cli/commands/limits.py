"""The command `raylite limits`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import EllipsisType

import click
import msgspec

from raylite.cli.commands.common import data_dir_option, json_option
from raylite.cli.commands.help import Command
from raylite.cli.commands.target import open_target, resolve_target, target_argument, url_option
from raylite.cli.printing import output
from raylite.client.monitoring.wording import describe_size_limit
from raylite.protocol.sizes import parse_size_bytes


def _parse_max_size(_: click.Context, __: click.Parameter, text: str | None) -> int | EllipsisType | None:
    """Return the argument `max_bytes` of `Database.set_limits`."""
    if text is None:
        return ...
    size = parse_size_bytes(text)
    if size is None and text.lower() != "none":
        raise click.BadParameter(f"{text!r} is not a size. Write, for example, 100MB, 2GiB or none.")
    return size


def new_database_limit_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add an option for each field of `DatabaseLimits` to a command that creates a database."""
    for option in (
        click.option("--protected", is_flag=True, help="Reject deleting and restoring the new database."),
        click.option("--read-only", is_flag=True, help="Reject every write to the new database."),
        click.option(
            "--max-size",
            "max_bytes",
            callback=_parse_max_size,
            default="none",
            show_default=True,
            metavar="SIZE|none",
            help="The size beyond which the new database cannot grow, as in 100MB or 2GiB.",
        ),
    ):
        command = option(command)
    return command


@click.command(
    cls=Command,
    examples=[
        "raylite limits shop",
        "raylite limits shop --max-size 100MB --protected",
        "raylite limits shop --max-size none --no-protected",
    ],
)
@target_argument
@click.option(
    "--max-size",
    "max_bytes",
    callback=_parse_max_size,
    metavar="SIZE|none",
    help="The size beyond which the database cannot grow: a number of bytes, or as in 100MB or 2GiB. "
    "A full database still reads and deletes.",
)
@click.option("--read-only/--no-read-only", default=None, help="Whether to reject every write.")
@click.option(
    "--protected/--no-protected", default=None, help="Whether to reject deleting and restoring the database."
)
@url_option
@data_dir_option
@json_option
def limits(
    name: str | None,
    max_bytes: int | EllipsisType | None,
    read_only: bool | None,
    protected: bool | None,
    url: str | None,
    data_dir: Path | None,
    as_json: bool,
) -> None:
    """Show or set a database's size limit and protection.

    The limits apply to every client. A limit that you omit keeps its value.
    """
    from raylite.client import connecting

    target = resolve_target(name, url, data_dir)
    with open_target(target, data_dir):
        database = connecting.connect(target)
        if max_bytes is ... and read_only is None and protected is None:
            found = database.info().limits
        else:
            found = database.set_limits(
                max_bytes=max_bytes,
                read_only=... if read_only is None else read_only,
                protected=... if protected is None else protected,
            )
        facts: dict[str, object] = {"database": database.name, **msgspec.structs.asdict(found)}
        if not as_json:
            facts["max_bytes"] = describe_size_limit(found.max_bytes)
        output.print_key_value_pairs(facts, as_json=as_json)
