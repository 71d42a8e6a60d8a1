"""Read the files that users import or execute: regular files or streams, gzip, and any encoding.

This module turns an input into UTF-8. `protocol.sql.splitting` then splits it into statements.
"""

from __future__ import annotations

import codecs
import io
import os
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from raylite.files import pipes
from raylite.files.dumps.formats import detect_import_format
from raylite.files.local_files import GZIP_ERRORS, decompress_if_gzip
from raylite.files.text import choose_encoding, open_text
from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded, ParameterError
from raylite.protocol.features.transfer import TransferFormat
from raylite.protocol.sql.splitting import read_sql_file_statements
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

_READ_BLOCK_BYTES: Final = 1 << 20


class PreparedImportFile(NamedTuple):
    """A file that is ready to upload for an import: an uncompressed SQLite database or UTF-8 SQL text."""

    path: Path
    file_format: TransferFormat
    size_bytes: int


def prepare_import_file(
    path: Path, name: str, folder: Path, check: Callable[[], None], encoding: str | None = None
) -> PreparedImportFile:
    """Decompress a regular file and convert its SQL to UTF-8. A file that needs neither is not copied. Blocks.

    Args:
        path: The input.
        name: What error messages call the input.
        folder: A temporary folder for the converted copy.
        check: Called between blocks. It may raise to stop the conversion.
        encoding: The encoding of SQL without a byte order mark, if it is not UTF-8.

    Raises:
        ParameterError: The file cannot be read, or is neither SQL nor a SQLite database.
        LimitExceeded: The content is too large to import.
    """
    with _translate_input_file_errors(name), path.open("rb") as file:
        content = _DecompressedInput(file, name, encoding)
        if content.can_upload_unchanged:
            size = os.fstat(file.fileno()).st_size
            _check_import_size_limit(name, size)
            return PreparedImportFile(path, content.file_format, size)
        copy = folder / "converted"
        size = 0
        with translate_temp_file_os_errors(copy), copy.open("xb") as target:
            for block in content.read_blocks():
                check()
                size += target.write(block)
                _check_import_size_limit(name, size)
        return PreparedImportFile(copy, content.file_format, size)


def read_sql_as_utf8(path: Path, limit_bytes: int) -> bytes:
    """Return the SQL of a file or stream as UTF-8, without a byte order mark. Blocks.

    Raises:
        ParameterError: The input cannot be read, is not SQL, or is longer than `limit_bytes`.
    """
    name = pipes.input_name_for_errors(path)
    too_large = ParameterError(
        f"{name} is larger than the limit of {limit_bytes:,} bytes", "Use `raylite import` for larger files."
    )
    data = bytearray()
    with (
        _translate_input_file_errors(name),
        open(0, "rb", closefd=False)
        if pipes.file_descriptor_for_path(path) == 0
        else path.open("rb") as file,
    ):
        while block := file.read(_READ_BLOCK_BYTES):
            data += block
            if len(data) > limit_bytes:
                raise too_large
    if not data and pipes.is_pipe_socket_or_device(path):
        raise ParameterError(f"no data was read from {name}", "Check the command that writes to the pipe.")
    content = _DecompressedInput(io.BytesIO(data), name)
    if content.file_format is TransferFormat.SQLITE:
        raise ParameterError(f"{name} is a SQLite database, not SQL", "Use `raylite import` to import it.")
    data = bytearray()
    for block in content.read_blocks():
        data += block
        if len(data) > limit_bytes:
            raise too_large
    return bytes(data).removeprefix(codecs.BOM_UTF8)


def read_sql(path: Path) -> str:
    """Return the text of a SQL file or stream, for callers that send the statements themselves. Blocks.

    Raises:
        Invalid: The input cannot be read, is not SQL text, or is longer than a script may be.
    """
    file = io.BytesIO(read_sql_as_utf8(path, limits.SCRIPT_BYTES))
    return "".join(one.sql for one in read_sql_file_statements(file, pipes.input_name_for_errors(path)))


class _DecompressedInput:
    """Reads a seekable input file, and decompresses it if it is a gzip file.

    Attributes:
        file_format: The format of the content.
        can_upload_unchanged: Whether `read_blocks` would yield the file's own bytes.
    """

    def __init__(self, file: BinaryIO, name: str, encoding: str | None = None) -> None:
        self._file_name = name
        with _translate_input_file_errors(name):
            self._file = decompress_if_gzip(file)
            head = self._file.read(_READ_BLOCK_BYTES)
        self.file_format = detect_import_format(name, head)
        is_sql = self.file_format is TransferFormat.SQL
        self._encoding = choose_encoding(head, encoding, name) if is_sql else "utf-8"
        self.can_upload_unchanged = self._file is file and self._encoding.startswith("utf-8")

    def read_blocks(self) -> Iterator[bytes]:
        """Yield the content, with text converted to UTF-8."""
        with _translate_input_file_errors(self._file_name):
            if self._encoding.startswith("utf-8"):  # it is checked when it is split into statements
                self._file.seek(0)
                yield from iter(lambda: self._file.read(_READ_BLOCK_BYTES), b"")
                return
            with open_text(self._file, self._encoding, self._file_name) as text:
                while block := text.read(_READ_BLOCK_BYTES):
                    yield block.encode()


@contextmanager
def _translate_input_file_errors(name: str) -> Generator[None]:
    try:
        yield
    except GZIP_ERRORS as error:
        raise ParameterError(
            f"{name} is a damaged or truncated gzip file: {error}", "Use a complete copy of the file."
        ) from error
    except OSError as error:
        raise ParameterError(f"{name} cannot be read: {error.strerror}") from error


def _check_import_size_limit(name: str, size: int) -> None:
    if size > limits.TRANSFER_BYTES:
        raise LimitExceeded(
            f"the size of {name}", size, limits.TRANSFER_BYTES, "bytes", pipes.IMPORT_TOO_LARGE_ADVICE
        )
