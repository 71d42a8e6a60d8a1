"""Starts the SQL shell, which takes its input from the command's arguments, a terminal or a pipe."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import IO, TextIO, cast

from raylite.cli.shell.connection import ShellConnection
from raylite.cli.shell.interpreter import ShellInterpreter
from raylite.cli.shell.printer import ShellResultPrinter
from raylite.cli.shell.script import read_lines
from raylite.cli.shell.terminal import run_prompt_loop
from raylite.client.sync import Database


def run(database: Database, stdout: IO[str], commands: Sequence[str], mode: str) -> int:
    """Run the SQL shell on `commands`, or on standard input if there are none, and return the exit status."""
    is_interactive = not commands and sys.stdin is not None and sys.stdin.isatty()
    shell = ShellInterpreter(
        ShellConnection(database), ShellResultPrinter(stdout, mode), is_interactive=is_interactive
    )
    try:
        if is_interactive:
            run_prompt_loop(shell, cast("TextIO", stdout) if stdout.isatty() else sys.stderr)
        elif commands:
            for command in commands:
                if not shell.has_quit:
                    shell.run_typed_input(command)
        elif sys.stdin is not None:
            shell.run(read_lines(sys.stdin.buffer), "standard input")
    finally:
        shell.close()
    return shell.exit_status
