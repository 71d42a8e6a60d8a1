"""The command `raylite mcp`."""

from __future__ import annotations

from pathlib import Path

import click

from raylite.cli.commands.common import data_dir_option, refuse_empty
from raylite.cli.commands.help import Command, argument
from raylite.cli.commands.target import open_target, pattern_flag, resolve_target, url_option
from raylite.protocol.errors.extras import require_extra


@click.command(
    cls=Command,
    examples=[
        "raylite mcp",
        "raylite mcp --pattern 'tenant-*' --fork",
        "raylite mcp --url https://db.example.com/db/shop",
    ],
)
@argument(
    "name",
    "The name of the database.  [default: the one in the URL, or else all]",
    required=False,
    callback=refuse_empty,
)
@pattern_flag
@click.option("--fork", is_flag=True, help="Let the agent create forks, and write to those forks only.")
@click.option(
    "--write", is_flag=True, help="Let the agent create forks, and write to every selected database."
)
@url_option
@data_dir_option
def mcp(
    name: str | None, is_pattern: bool, fork: bool, write: bool, url: str | None, data_dir: Path | None
) -> None:
    """Let an AI agent use databases over MCP.

    The command serves the Model Context Protocol on standard input and output, so the agent's host program must start
    it. By default, the agent can only list databases, read their schemas and run queries that do not write.
    """
    require_extra("`raylite mcp`", "mcp", "mcp")
    from contextlib import redirect_stdout

    from raylite.cli.printing.progress import console
    from raylite.integrations.mcp.server import build_server

    target = resolve_target(name, url, data_dir, default="*", is_name=not is_pattern)
    with open_target(target, data_dir), redirect_stdout(console.file):
        build_server(target, may_fork=fork, may_write=write).run("stdio")
