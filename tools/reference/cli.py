"""The command-line reference, from the `--help` output of every command."""

from __future__ import annotations

from collections.abc import Iterator

import click

from raylite.cli.main import main
from tools.reference.markdown import code, page

WIDTH = 100


def render() -> str:
    """Return docs/reference/cli.md."""
    root = click.Context(main, info_name="raylite", terminal_width=WIDTH, max_content_width=WIDTH)
    return page("Command line", "`raylite --help`", code(root.get_help(), "text"), *_commands(root, "##"))


def _commands(parent: click.Context, level: str) -> Iterator[str]:
    if not isinstance(parent.command, click.Group):
        return
    for name in parent.command.list_commands(parent):
        context = click.Context(parent.command.commands[name], info_name=name, parent=parent)
        yield f"{level} {context.command_path}"
        yield code(context.get_help(), "text")
        yield from _commands(context, f"{level}#")
