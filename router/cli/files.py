"""File arguments of commands."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any, Final

import click

from raylite.policies import limits
from raylite.policies.errors import ParameterError


class _FileOrDash(click.Path):
    """A file name, where `-` stands for a standard stream and `./-` for a file of that name."""

    def __init__(self, *, is_input: bool) -> None:
        super().__init__(exists=is_input, readable=is_input, dir_okay=False, path_type=Path)
        self._is_input = is_input

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value != "-":
            return super().convert(value, param, ctx)
        from raylite.router.transfer.pipes import STDIN, STDOUT

        path, stream = (STDIN, sys.stdin) if self._is_input else (STDOUT, sys.stdout)
        # The descriptor of a stream that was closed at the start belongs to some other file or socket later.
        if stream is None:
            self.fail(f"{path} is closed", param, ctx)
        return path


INPUT: Final = _FileOrDash(is_input=True)
OUTPUT: Final = _FileOrDash(is_input=False)


def read_sql(path: Path) -> str:
    """Read a UTF-8 script, keeping the line ends within its values. Raise `ParameterError` if that is not possible."""
    from raylite.router.transfer.line_ends import end_comments
    from raylite.router.transfer.pipes import descriptor_of, is_stream

    try:
        with open(0, "rb", closefd=False) if descriptor_of(path) == 0 else path.open("rb") as file:
            data = file.read(limits.SCRIPT_BYTES + 1)
    except OSError as error:
        raise ParameterError(f"cannot read {path}: {error.strerror}") from error
    if not data and is_stream(path):
        raise ParameterError(f"no data was read from {path}", "Check the command that writes to the pipe.")
    if len(data) > limits.SCRIPT_BYTES:
        raise ParameterError(
            f"{path} is larger than the limit for a script ({limits.SCRIPT_BYTES:,} bytes)",
            "Use `raylite import` for larger files.",
        )
    try:
        return end_comments(data).decode().removeprefix("\N{BYTE ORDER MARK}")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ParameterError(
            f"line {line} of {path} is not UTF-8 text",
            "Save the SQL as uncompressed UTF-8, or use `raylite import` for a SQLite file.",
        ) from None
