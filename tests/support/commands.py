"""The commands and groups of the command line."""

from __future__ import annotations

from collections.abc import Iterator

import click

from raylite.cli.commands.help import Command, Group
from raylite.cli.main import main


def walk(path: str, command: click.Command) -> Iterator[tuple[str, Command]]:
    assert isinstance(command, Command), f"{path} must be defined with raylite's Command or Group"
    yield path, command
    if isinstance(command, Group):
        for name, subcommand in command.commands.items():
            yield from walk(f"{path} {name}", subcommand)


COMMANDS = dict(walk("raylite", main))
GROUPS = {path: command for path, command in COMMANDS.items() if isinstance(command, Group)}
