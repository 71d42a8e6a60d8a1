"""File arguments of commands."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import click

from raylite.router.transfer.pipes import STDIN, STDOUT


class _FileOrDash(click.Path):
    """A file name, where `-` stands for a standard stream and `./-` for a file of that name."""

    def __init__(self, stream: Path, *, exists: bool) -> None:
        super().__init__(exists=exists, readable=exists, dir_okay=False, path_type=Path)
        self._stream = stream

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return self._stream if value == "-" else super().convert(value, param, ctx)


INPUT: Final = _FileOrDash(STDIN, exists=True)
OUTPUT: Final = _FileOrDash(STDOUT, exists=False)
