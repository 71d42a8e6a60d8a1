"""The entry point of the command line. The commands are defined in the package `commands`."""

from __future__ import annotations

import gc
import io
import sys
from collections import UserDict
from pkgutil import resolve_name
from typing import Any, Final

import click

from raylite.cli.commands.help import Group
from raylite.cli.exit_status import EXIT_FAILED, EXIT_INVALID_REQUEST
from raylite.cli.printing import output
from raylite.cli.printing.escaping import escape_unencodable_characters
from raylite.protocol.errors import Error, Invalid
from raylite.protocol.errors.extras import has_server
from raylite.protocol.versions import RELEASE

COMMANDS_BY_HELP_HEADING: Final = {
    "Start and stop": {
        "up": "lifecycle:up",
        "down": "lifecycle:down",
        "upgrade": "lifecycle:upgrade",
        "demo": "lifecycle:demo",
    },
    "Databases": {
        "create": "databases:create",
        "list": "databases:list_databases_command",
        "info": "databases:info",
        "shell": "shell:shell",
        "execute": "execute:execute",
        "tail": "tail:tail",
        "migrations": "migrations:migrations",
        "limits": "limits:limits",
        "placement": "databases:placement",
        "durability": "location:durability",
        "move": "location:move",
        "rename": "databases:rename",
        "delete": "databases:delete",
        "undelete": "databases:undelete",
    },
    "Import and export": {"import": "transfer:import_file_command", "export": "transfer:export"},
    "Time travel and backups": {
        "time-travel": "time_travel:time_travel",
        "fork": "time_travel:fork",
        "backup": "time_travel:backup",
        "restore": "time_travel:restore",
        "verify": "time_travel:verify",
        "cold": "cold:cold",
    },
    "Monitoring": {
        "status": "monitoring:status",
        "top": "monitoring:top",
        "ui": "monitoring:ui",
        "logs": "monitoring:logs",
        "queries": "monitoring:queries",
        "cancel": "monitoring:cancel",
        "insights": "monitoring:insights",
        "usage": "usage:usage",
        "prometheus": "monitoring:prometheus",
    },
    "Repair": {
        "recover": "repair:recover",
        "resolve": "repair:resolve",
        "replace-follower": "repair:replace_follower",
        "rebalance": "repair:rebalance",
        "drain": "repair:drain",
        "reset-routing": "repair:reset_routing",
    },
    "HTTP API and agents": {"serve": "http:serve", "token": "tokens:token", "mcp": "mcp:mcp"},
}
"""Where each command is defined in the package `commands`. Only the command that runs is imported."""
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
_GC_THRESHOLD: Final = 100_000
"""Most of a short command's objects belong to modules, and are never garbage."""


class _LazyCommands(UserDict[str, Any]):
    """Commands by name. A value in `data` is a command, or the place of its definition."""

    def __getitem__(self, name: str) -> Any:
        found = self.data[name]
        return resolve_name(f"raylite.cli.commands.{found}") if isinstance(found, str) else found


class RootCommandGroup(Group):
    """The top-level command, which turns raylite's errors into a line on standard error and an exit status."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run a command as the process's program."""
        gc.set_threshold(_GC_THRESHOLD)
        try:
            return super().__call__(*args, **kwargs)
        finally:
            gc.freeze()  # the interpreter would collect several times while it exits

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
    commands=_LazyCommands(pair for one in COMMANDS_BY_HELP_HEADING.values() for pair in one.items()),
    sections={heading: [*commands] for heading, commands in COMMANDS_BY_HELP_HEADING.items()},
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
