"""The entry point of the command line. The commands are defined in the package `commands`."""

from __future__ import annotations

import io
import sys
from typing import Final

import click

from raylite.cli.commands.cold import cold
from raylite.cli.commands.databases import (
    create,
    delete,
    info,
    list_databases_command,
    placement,
    rename,
    undelete,
)
from raylite.cli.commands.execute import execute
from raylite.cli.commands.help import Group
from raylite.cli.commands.http import serve
from raylite.cli.commands.lifecycle import demo, down, up, upgrade
from raylite.cli.commands.limits import limits
from raylite.cli.commands.location import durability, move
from raylite.cli.commands.mcp import mcp
from raylite.cli.commands.migrations import migrations
from raylite.cli.commands.monitoring import cancel, insights, logs, prometheus, queries, status, top, ui
from raylite.cli.commands.repair import (
    drain,
    rebalance,
    recover,
    replace_follower,
    reset_routing,
    resolve,
)
from raylite.cli.commands.shell import shell
from raylite.cli.commands.tail import tail
from raylite.cli.commands.time_travel import backup, fork, restore, time_travel, verify
from raylite.cli.commands.tokens import token
from raylite.cli.commands.transfer import export, import_file_command
from raylite.cli.commands.usage import usage
from raylite.cli.exit_status import EXIT_FAILED, EXIT_INVALID_REQUEST
from raylite.cli.printing import output
from raylite.cli.printing.escaping import escape_unencodable_characters
from raylite.protocol.errors import Error, Invalid
from raylite.protocol.errors.extras import has_server
from raylite.protocol.versions import RELEASE

COMMANDS_BY_HELP_HEADING: Final = {
    "Start and stop": (up, down, upgrade, demo),
    "Databases": (
        create,
        list_databases_command,
        info,
        shell,
        execute,
        tail,
        migrations,
        limits,
        placement,
        durability,
        move,
        rename,
        delete,
        undelete,
    ),
    "Import and export": (import_file_command, export),
    "Time travel and backups": (time_travel, fork, backup, restore, verify, cold),
    "Monitoring": (status, top, ui, logs, queries, cancel, insights, usage, prometheus),
    "Repair": (recover, resolve, replace_follower, rebalance, drain, reset_routing),
    "HTTP API and agents": (serve, token, mcp),
}
EXIT_STATUS_HELP: Final = {
    "0": "The command succeeded.",
    str(EXIT_FAILED): "The command failed, or a check found a problem. "
    "The error message says whether a write can have taken effect.",
    "2": "The command was used incorrectly, for example with an unknown option.",
    str(
        EXIT_INVALID_REQUEST
    ): "The request was invalid, for example because of a SQL error or an unknown database. "
    "A retry fails in the same way.",
}
_COMMANDS_BY_SYNONYM: Final = {
    "start": "up",
    "init": "up",
    "stop": "down",
    "shutdown": "down",
    "query": "execute",
    "sql": "execute",
    "run": "execute",
    "connect": "shell",
    "ls": "list",
    "databases": "list",
    "drop": "delete",
    "rm": "delete",
    "erase": "delete --erase",
    "purge": "delete --erase",
    "mv": "rename",
    "load": "import",
    "dump": "export",
    "branch": "fork",
    "clone": "fork",
    "migrate": "migrations apply",
    "version": "--version",
}
"""What other tools call raylite's commands. A suggestion by spelling would offer `top` for `stop`."""


class RootCommandGroup(Group):
    """The top-level command, which turns raylite's errors into a line on standard error and an exit status."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command, or suggest the one that a synonym stands for."""
        if args[0] in _COMMANDS_BY_SYNONYM and not ctx.resilient_parsing:
            ctx.fail(f"No such command {args[0]!r}. Did you mean `raylite {_COMMANDS_BY_SYNONYM[args[0]]}`?")
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: click.Context) -> object:
        """Run a command and report its errors."""
        if has_server():
            from raylite.actors.cluster import uv_run  # noqa: PLC0415 - the client alone cannot import it

            ctx.with_resource(uv_run.disable_uv_env_upload())
        try:
            return super().invoke(ctx)
        except Error as error:
            output.print_error(error)
            sys.exit(EXIT_INVALID_REQUEST if isinstance(error, Invalid) else EXIT_FAILED)


@click.group(
    cls=RootCommandGroup,
    context_settings={"help_option_names": ["-h", "--help"]},
    sections=COMMANDS_BY_HELP_HEADING,
    help_glossaries={"Exit status": EXIT_STATUS_HELP},
    examples=[
        "raylite up",
        'raylite execute shop --command "CREATE TABLE orders (item TEXT)"',
        "raylite status",
        "raylite down",
    ],
)
@click.version_option(RELEASE)
def main() -> None:
    """Run replicated SQLite databases on a Ray cluster.

    Start with `raylite up`. Run `raylite COMMAND --help` for the options and examples of a command.

    Most commands accept --json to print JSON, and --data DIR to use a data directory other than ~/.raylite.

    Commands about a database accept --url, whose default is $RAYLITE_URL. The others work on the local system, and
    change nothing if $RAYLITE_URL names another system.
    """
    if has_server():
        from raylite.actors.cluster import driver  # noqa: PLC0415 - the client alone cannot import it

        context = click.get_current_context()
        context.with_resource(driver.as_command(f"raylite {context.invoked_subcommand}"))
    if isinstance(sys.stdout, io.TextIOWrapper):
        escape_unencodable_characters(sys.stdout)


if __name__ == "__main__":
    main()
