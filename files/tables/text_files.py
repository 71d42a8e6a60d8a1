"""Open a table file that may be compressed."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator
from pathlib import Path
from typing import BinaryIO, Final, TextIO

from raylite.files.local_files import GZIP_ERRORS, decompress_if_gzip
from raylite.files.text import choose_encoding, open_text
from raylite.protocol.errors import LimitExceeded, ParameterError

_BASE_EMPTY_ROW_LIMIT: Final = 1 << 21
"""The number of empty rows that are allowed in any file: twice the maximum number of rows of an Excel sheet."""


class TextFile:
    """A text file to load into a table, which may be compressed with gzip.

    `display_name` is the file's name in messages. The progress callback `advance` receives the file offset
    that was reached, and may raise to stop the load.
    """

    def __init__(
        self, path: Path, display_name: str, encoding: str | None, advance: Callable[[int], None]
    ) -> None:
        self.path = path
        self.display_name = display_name
        self._on_progress = advance
        self._encoding = encoding
        self._raw: BinaryIO | None = None

    def read_first_bytes(self, count: int) -> bytes:
        """Return the first bytes, decompressed."""
        with self._open_decompressed_stream() as file:
            return file.read(count)

    def is_compressed(self) -> bool:
        """Return whether the file is compressed with gzip."""
        with self._open_decompressed_stream() as file:
            return file is not self._raw

    @contextlib.contextmanager
    def open(self) -> Generator[TextIO]:
        """Open the file as a decoded, decompressed text stream. Line ends are not translated."""
        with self._open_decompressed_stream() as file:
            encoding = choose_encoding(file.read(4), self._encoding, self.display_name)
            with open_text(file, encoding, self.display_name) as text:
                yield text

    def report_progress(self) -> None:
        """Report how far the open file has been read."""
        if self._raw is not None:
            self._on_progress(self._raw.tell())

    @contextlib.contextmanager
    def _open_decompressed_stream(self) -> Generator[BinaryIO]:
        try:
            with self.path.open("rb") as raw:
                self._raw = raw
                yield decompress_if_gzip(raw)
        except GZIP_ERRORS as error:
            raise ParameterError(
                f"the gzip file {self.display_name} is truncated or corrupt: {error}"
            ) from error
        except OSError as error:
            raise ParameterError(f"cannot read {self.display_name}: {error.strerror}") from error


def check_empty_row_limit(name: str, empty: int, rows: int) -> None:
    """Raise `LimitExceeded` if a file consists almost entirely of empty rows.

    Empty rows compress so well that a small file could take hours to read.
    """
    if empty > (allowed := _BASE_EMPTY_ROW_LIMIT + 2 * rows):
        raise LimitExceeded(
            f"the number of empty rows in {name}", empty, allowed, "rows", "Remove the empty rows."
        )
