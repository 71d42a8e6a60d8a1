"""The Click parameter types for the input and output files of commands."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any, Final

import click


class _PathOrStdioParamType(click.Path):
    """A file name, where `-` stands for a standard stream and `./-` for a file of that name."""

    def __init__(self, *, is_input: bool) -> None:
        super().__init__(exists=is_input, readable=is_input, dir_okay=False, path_type=Path)
        self._is_input = is_input

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value != "-":
            return super().convert(value, param, ctx)
        from raylite.files.pipes import STDIN_PATH, STDOUT_PATH

        path, stream = (STDIN_PATH, sys.stdin) if self._is_input else (STDOUT_PATH, sys.stdout)
        # The descriptor of a stream that was closed at the start belongs to some other file or socket later.
        if stream is None:
            self.fail(f"{path} is closed", param, ctx)
        return path


INPUT_FILE_PARAM_TYPE: Final = _PathOrStdioParamType(is_input=True)
OUTPUT_FILE_PARAM_TYPE: Final = _PathOrStdioParamType(is_input=False)
