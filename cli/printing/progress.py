"""The consoles of standard output and standard error, and progress displays, which appear only in a terminal.

Standard output is reserved for a command's results, although Ray would print cluster events to it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager, redirect_stdout, suppress
from typing import IO, TYPE_CHECKING, Any, Final

from rich import filesize
from rich.console import Console, ConsoleDimensions
from rich.progress import (
    BarColumn,
    DownloadColumn,
    MofNCompleteColumn,
    Progress,
    SpinnerColumn,
    TextColumn,
    TimeElapsedColumn,
)

from raylite.cli.printing.escaping import escape_control_characters, escape_keeping_newlines
from raylite.runtime.platform import machine

if TYPE_CHECKING:
    from rich.text import Text

    from raylite.files.transfers import Step

_CONSOLE_WIDTH_IN_PIPE: Final = 1 << 20


class _PlainTextConsole(Console):
    """A console that prints strings as plain text, and neither wraps nor shortens them in a pipe.

    A Rich `Text` object bypasses the escaping of control characters, so escape its content when you create it.
    """

    def __init__(self, *, stderr: bool) -> None:
        super().__init__(stderr=stderr, markup=False, emoji=False, highlight=False)

    def render_str(self, text: str, **options: Any) -> Text:
        return super().render_str(escape_keeping_newlines(text), **options)

    @property  # type: ignore[misc] # the size is never set
    def size(self) -> ConsoleDimensions:
        size = super().size
        return size if self.is_terminal else size._replace(width=_CONSOLE_WIDTH_IN_PIPE)


console: Final = _PlainTextConsole(stderr=False)
stderr_console: Final = _PlainTextConsole(stderr=True)


@contextmanager
def show_progress_spinner(title: str) -> Generator[Callable[[str], None]]:
    """Show a spinner with `title` and the elapsed time while the `with` block runs.

    Yield a function that takes a description of the current step, and shows it after the title.
    """
    columns = (SpinnerColumn(), TextColumn("{task.description}", markup=False), TimeElapsedColumn())
    with Progress(
        *columns, console=stderr_console, transient=True, disable=not stderr_console.is_terminal
    ) as progress:
        task = progress.add_task(escape_control_characters(title), total=None)
        yield lambda step: progress.update(task, description=escape_control_characters(f"{title}: {step}"))


@contextmanager
def transfer_progress_bar(title: str) -> Generator[Callable[[Step], None]]:
    """Show a progress bar in bytes while the `with` block imports, exports or copies data.

    Yield a function that updates the bar from a `Step`, which has a name and the done and total amounts.
    """
    columns = (
        SpinnerColumn(),
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        DownloadColumn(),
        TimeElapsedColumn(),
    )
    with Progress(
        *columns, console=stderr_console, transient=True, disable=not stderr_console.is_terminal
    ) as progress:
        task = progress.add_task(escape_control_characters(title), total=None)

        def report_progress(step: Step) -> None:
            name = escape_control_characters(f"{title}: {step.name}")
            progress.update(task, description=name, completed=step.done, total=step.total or None)

        yield report_progress


@contextmanager
def database_progress_bar(title: str) -> Generator[Callable[[str, int, int, int], None]]:
    """Show a progress bar in databases while the `with` block runs.

    Yield a function that takes the step, the numbers of finished and of all databases, and the bytes so far or 0.
    """
    columns = (
        SpinnerColumn(),
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("databases{task.fields[size]}"),
        TimeElapsedColumn(),
    )
    with Progress(
        *columns, console=stderr_console, transient=True, disable=not stderr_console.is_terminal
    ) as progress:
        task = progress.add_task(title, total=None, size="")

        def report_progress(step: str, done: int, total: int, size_bytes: int) -> None:
            size = f", {filesize.decimal(size_bytes)}" if size_bytes else ""
            progress.update(
                task, description=f"{title}: {step}", completed=done, total=total or None, size=size
            )

        yield report_progress


@contextmanager
def reserve_stdout_for_results() -> Generator[None]:
    """Reserve standard output for `console`, and redirect all other output of this process to standard error."""
    console.file = sys.stdout
    try:
        with redirect_stdout(sys.stderr):
            yield
    finally:
        console.file = None  # type: ignore[assignment] # rich's way to say: standard output, whatever that is then


def is_pipe_reader_gone(file: IO[str]) -> bool:
    """Return whether the file is a pipe whose reader has exited."""
    with suppress(OSError):  # the file has no descriptor
        return machine.current_machine.is_pipe_or_socket_peer_closed(file.fileno())
    return False
