"""The shell's output: results go to standard output or a file, and messages go to standard error."""

from __future__ import annotations

import shutil
import sys
import textwrap
from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, cast

import click

from raylite.cli.advice import fit_advice
from raylite.cli.printing.escaping import escape_keeping_newlines
from raylite.cli.printing.rendering import Row, print_query_result
from raylite.cli.shell.pager import PagedOutput, PagerClosed, default_pager_command


class ShellResultPrinter:
    """Prints the shell's query results in the format that dot commands such as `.mode` have set.

    Attributes:
        output_mode: A key of `rendering.OUTPUT_MODES`.
        shows_headers: Whether results start with the column names.
        null_text: The text that replaces NULL, or None for the mode's own form.
        separator: The text between the values in the mode `list`.
        pager_command: The program that shows long output, or "" for none.
    """

    def __init__(self, stdout: IO[str], mode: str) -> None:
        self._stdout = self._output_file = stdout
        self.output_mode = mode
        self.shows_headers = True
        self._is_one_time_redirect = self._has_printed_since_redirect = False
        self.null_text: str | None = None
        self.separator = "|"
        self.pager_command = default_pager_command()

    @property
    def is_terminal(self) -> bool:
        return self._output_file.isatty()

    @contextmanager
    def paging(self) -> Generator[None]:
        """Send a `with` block's output to the pager if it overflows the terminal. Quitting the pager ends the block."""
        if not (self.pager_command and self.is_terminal):
            yield
            return
        terminal = self._output_file
        with suppress(PagerClosed), PagedOutput(terminal, self.pager_command, print_warning) as paged:
            self._output_file = cast("IO[str]", paged)
            try:
                yield
            finally:
                self._output_file = terminal

    def rows(self, columns: Sequence[str], rows: Iterable[Row]) -> int:
        """Print rows as they arrive, and return their number."""
        self._has_printed_since_redirect |= bool(columns)
        return print_query_result(
            columns,
            rows,
            self._output_file,
            self.output_mode,
            headers=self.shows_headers,
            null=self.null_text,
            separator=self.separator,
        )

    def print_text(self, text: str) -> None:
        """Print text such as SQL. Only a terminal gets control characters escaped, so that a file stays valid SQL."""
        self._has_printed_since_redirect = True
        self._output_file.write(_escape_for_terminal(text) if self.is_terminal else text)
        self._output_file.flush()

    def redirect_output(self, path: Path | None, *, once: bool = False) -> None:
        """Send the results to a new file, or to standard output if the path is None.

        With `once`, the file is closed after the next command that prints a result.
        """
        file = self._stdout
        if path is not None:
            file = path.open("w", encoding="utf-8", errors="backslashreplace", newline="")
        previous = self._output_file
        self._output_file = file
        self._is_one_time_redirect = once
        self._has_printed_since_redirect = False
        if previous is not self._stdout:
            with suppress(OSError):  # every write was flushed, so its failure has been reported
                previous.close()

    def end_one_time_redirect(self) -> None:
        """Switch back to standard output once the one result that `.once` redirects to a file has been written."""
        if self._is_one_time_redirect and self._has_printed_since_redirect:
            self.redirect_output(None)


def print_note(text: str) -> None:
    """Print an informational message, such as a row count, on standard error."""
    click.secho(_wrap_message(text), err=True, dim=True)


def print_warning(text: str) -> None:
    """Print a highlighted warning on standard error."""
    click.secho(_wrap_message(text), err=True, fg="yellow")


def print_error(text: str, excerpt: str = "") -> None:
    """Print an error message with its first word highlighted. The lines of `excerpt` follow without wrapping."""
    first, space, rest = _wrap_message(fit_advice(text)).partition(" ")
    click.echo(
        click.style(first, fg="red", bold=True) + space + rest + _escape_for_terminal(excerpt), err=True
    )


def print_newline_after_ctrl_c() -> None:
    """Start a new line after a terminal has echoed "^C"."""
    if sys.stderr.isatty():
        click.echo(err=True)


def _wrap_message(text: str) -> str:
    """Return an escaped message. For a terminal, long lines are broken between words."""
    lines = _escape_for_terminal(text).split("\n")
    if sys.stderr.isatty():
        width = shutil.get_terminal_size().columns
        lines = [textwrap.fill(line, width, break_long_words=False, break_on_hyphens=False) for line in lines]
    return "\n".join(lines)


def _escape_for_terminal(text: str) -> str:
    return escape_keeping_newlines(text.replace("\r\n", "\n").replace("\t", "    "))
