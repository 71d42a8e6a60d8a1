"""The consoles of standard output and standard error, and progress displays, which appear only in a terminal.

Standard output is reserved for a command's results, although Ray would print cluster events to it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager, redirect_stdout, suppress
from typing import IO, TYPE_CHECKING, Any, Final, Literal

from rich import filesize
from rich.console import Console, ConsoleDimensions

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
def _progress_display(title: str, unit: Literal["", "bytes", "databases"]) -> Generator[Callable[..., None]]:
    """Show a spinner, a bar unless `unit` is "", and the elapsed time. Yield a function that takes the step."""
    if not stderr_console.is_terminal:
        yield lambda _step, **_amounts: None
        return
    from rich import progress  # noqa: PLC0415 - a script does not wait for this import

    columns_by_unit: dict[str, list[progress.ProgressColumn]] = {
        "": [],
        "bytes": [progress.BarColumn(), progress.DownloadColumn()],
        "databases": [
            progress.BarColumn(),
            progress.MofNCompleteColumn(),
            progress.TextColumn("databases{task.fields[size]}"),
        ],
    }
    with progress.Progress(
        progress.SpinnerColumn(),
        progress.TextColumn("{task.description}", markup=False),
        *columns_by_unit[unit],
        progress.TimeElapsedColumn(),
        console=stderr_console,
        transient=True,
    ) as display:
        task = display.add_task(escape_control_characters(title), total=None, size="")
        yield lambda step, **amounts: display.update(
            task, description=escape_control_characters(f"{title}: {step}"), **amounts
        )


@contextmanager
def show_progress_spinner(title: str) -> Generator[Callable[[str], None]]:
    """Show a spinner with `title` and the elapsed time while the `with` block runs.

    Yield a function that takes a description of the current step, and shows it after the title.
    """
    with _progress_display(title, "") as show:
        yield show


@contextmanager
def transfer_progress_bar(title: str) -> Generator[Callable[[Step], None]]:
    """Show a progress bar in bytes while the `with` block imports, exports or copies data.

    Yield a function that updates the bar from a `Step`, which has a name and the done and total amounts.
    """
    with _progress_display(title, "bytes") as show:
        yield lambda step: show(step.name, completed=step.done, total=step.total or None)


@contextmanager
def database_progress_bar(title: str) -> Generator[Callable[[str, int, int, int], None]]:
    """Show a progress bar in databases while the `with` block runs.

    Yield a function that takes the step, the numbers of finished and of all databases, and the bytes so far or 0.
    """
    with _progress_display(title, "databases") as show:

        def report_progress(step: str, done: int, total: int, size_bytes: int) -> None:
            size = f", {filesize.decimal(size_bytes)}" if size_bytes else ""
            show(step, completed=done, total=total or None, size=size)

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
