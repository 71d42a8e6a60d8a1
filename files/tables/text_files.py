"""Open a table file that may be compressed, and find its text encoding."""

from __future__ import annotations

import codecs
import contextlib
import io
import re
from collections.abc import Callable, Generator
from pathlib import Path
from typing import BinaryIO, Final, TextIO

from raylite.files.local_files import GZIP_ERRORS, decompress_if_gzip
from raylite.files.tables.options import quote_for_message
from raylite.protocol.errors import LimitExceeded, ParameterError

_READ_BLOCK_BYTES: Final = 1 << 20
_ENCODING_DETECTION_BYTES: Final = 4096
_BASE_EMPTY_ROW_LIMIT: Final = 1 << 21
"""The number of empty rows that are allowed in any file: twice the maximum number of rows of an Excel sheet."""
_BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
    (codecs.BOM_UTF8, "utf-8-sig"),
)
_WINDOWS_ENCODINGS: Final = [f"cp{number}" for number in (*range(1250, 1259), 874, 932, 949, 950)] + [
    "gb18030"
]
_MISREAD_AS_CP1252_PATTERN: Final = re.compile(
    r"[^\0-\x7f\xa0]{4}|(?<![A-Za-z])[À-ÿ]{2,}(?![A-Za-z])|[a-z][À-ÖØ-ÞŠŽŸŒ]|[ƒˆ˜†‡¤¦¨¬¯¸\ufffd]"
    r"|[A-Za-z][‚„‹¡¢£¥¶¿¼½¾]|[¹³¼¾][A-Za-zÀ-ÖØ-öø-ÿ]|[A-Za-z][“•™][A-Za-z]"
)
"""Character sequences that appear when text in another encoding is read as Windows-1252."""
_UTF8_MULTIBYTE_PATTERN: Final = re.compile(rb"[\xc2-\xc5][\x80-\xbf]|\xe2\x80[\x80-\xbf]")
"""Matches UTF-8 sequences for Latin letters and punctuation, which are very unlikely in Windows-1252 text."""
_ENCODING_ERROR_ADVICE: Final = (
    "Save the file as UTF-8, or name its encoding with `encoding=` or `--encoding`."
)


class TextFile:
    """A text file to load into a table, which may be compressed with gzip.

    `display_name` is the file's name in messages. The progress callback `advance` receives the file offset
    that was reached, and may raise to stop the load.
    """

    def __init__(self, path: Path, display_name: str, advance: Callable[[int], None]) -> None:
        self.path = path
        self.display_name = display_name
        self._on_progress = advance
        self._encoding = "utf-8"
        self._raw: BinaryIO | None = None

    def read_first_bytes(self, count: int) -> bytes:
        """Return the first bytes, decompressed."""
        with self._open_decompressed_stream() as file:
            return file.read(count)

    def is_compressed(self) -> bool:
        """Return whether the file is compressed with gzip."""
        with self._open_decompressed_stream() as file:
            return file is not self._raw

    def choose_encoding(self, given: str | None, notes: list[str]) -> None:
        """Choose the text encoding that `open` uses.

        A byte order mark takes precedence over `given`, the encoding that the user named. With neither,
        detect UTF-8, UTF-16 or Windows-1252 from the content, and raise `ParameterError` if none fits.
        """
        head = self.read_first_bytes(_ENCODING_DETECTION_BYTES)
        if marked := next((name for mark, name in _BYTE_ORDER_MARKS if head.startswith(mark)), None):
            self._encoding = marked
        elif given is not None:
            self._encoding = given
        elif head.count(0) > len(head) // 4:
            self._encoding = "utf-16-le" if head[1::2].count(0) > head[::2].count(0) else "utf-16-be"
        elif line := self._first_undecodable_line("utf-8"):
            self._check_plausible_cp1252(line)
            self._encoding = "cp1252"
            notes.append(
                f"Line {line} is not UTF-8, so the file was read as Windows-1252. "
                "If accented letters look wrong, name the encoding with `encoding=` or `--encoding`."
            )

    @contextlib.contextmanager
    def open(self) -> Generator[TextIO]:
        """Open the file as a decoded, decompressed text stream. Line ends are not translated."""
        try:
            with (
                self._open_decompressed_stream() as file,
                io.TextIOWrapper(file, self._encoding, newline="") as text,
            ):
                yield text
        except UnicodeError as error:
            line = self._first_undecodable_line(self._encoding)
            encoding = self._encoding.removesuffix("-sig")
            raise ParameterError(
                f"line {line} of {self.display_name} is not valid {encoding} text", _ENCODING_ERROR_ADVICE
            ) from error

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

    def _first_undecodable_line(self, encoding: str) -> int:
        """Return the number of the first line that the encoding cannot decode, or 0 if there is none."""
        decoder = codecs.getincrementaldecoder(encoding)()
        line = 1
        with self._open_decompressed_stream() as file:
            while True:
                block = file.read(_READ_BLOCK_BYTES)
                try:
                    line += decoder.decode(block, final=not block).count("\n")
                except UnicodeDecodeError as error:
                    return line + error.object[: error.start].decode(encoding, "replace").count("\n")
                except UnicodeError:  # "utf-16" was given for a file without a byte order mark
                    return line
                if not block:
                    return 0
                self._on_progress(0)

    def _check_plausible_cp1252(self, line: int) -> None:
        """Raise an error unless the whole file is plausible as text in the Windows-1252 encoding."""
        with self._open_decompressed_stream() as file:
            while block := file.read(_READ_BLOCK_BYTES):
                self._on_progress(0)
                if block.isascii():
                    continue
                if _MISREAD_AS_CP1252_PATTERN.search(
                    block.decode("cp1252", "replace")
                ) or _UTF8_MULTIBYTE_PATTERN.search(block):
                    raise ParameterError(
                        f"line {line} of {self.display_name} is not UTF-8 text{_encoding_guess_for_error(block)}",
                        _ENCODING_ERROR_ADVICE,
                    )


def check_empty_row_limit(name: str, empty: int, rows: int) -> None:
    """Raise `LimitExceeded` if a file consists almost entirely of empty rows.

    Empty rows compress so well that a small file could take hours to read.
    """
    if empty > (allowed := _BASE_EMPTY_ROW_LIMIT + 2 * rows):
        raise LimitExceeded(
            f"the number of empty rows in {name}", empty, allowed, "rows", "Remove the empty rows."
        )


def _encoding_guess_for_error(block: bytes) -> str:
    """Return advice for an error message that suggests the file's encoding.

    A guess from a few words is often wrong, so raylite never acts on it.
    """
    lines = [one for one in block.splitlines() if not one.isascii()]
    for line in lines:
        with contextlib.suppress(UnicodeDecodeError):
            return f", although other lines are, such as {quote_for_message(line.decode())}"
    try:
        from charset_normalizer import from_bytes  # noqa: PLC0415 - it is in an extra
    except ImportError:
        return ""
    guess = from_bytes(b"\n".join(lines[:1000]), cp_isolation=_WINDOWS_ENCODINGS).best()
    if guess is None:
        return ""
    return f"; the encoding may be {guess.encoding!r}, which gives {quote_for_message(str(guess).splitlines()[0])}"
