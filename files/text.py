"""Turn the bytes of a file into text: by its byte order mark, or else in the named encoding, or else as UTF-8."""

from __future__ import annotations

import codecs
import contextlib
import io
import json
from collections.abc import Generator
from typing import BinaryIO, Final, TextIO

from raylite.protocol.errors import ParameterError

_READ_BLOCK_BYTES: Final = 1 << 20
_MARKED_ENCODINGS: Final = ("utf-8-sig", "utf-16", "utf-32")
_ENCODING_ADVICE: Final = (
    "Save the file as UTF-8, or import it with `encoding=` or `--encoding`. "
    "Windows programs often write 'cp1252' in Western Europe and the Americas."
)


def check_encoding_name(encoding: str | None) -> None:
    """Raise `ParameterError` unless `encoding` is None or the name of a text encoding."""
    try:
        "".encode("utf-8" if encoding is None else encoding)  # also rejects codecs such as "hex"
    except (LookupError, TypeError, ValueError):
        raise ParameterError(
            f"there is no text encoding named {encoding!r}",
            "Use a name such as 'utf-8', 'cp1252' or 'shift_jis'.",
        ) from None


def choose_encoding(head: bytes, given: str | None, name: str) -> str:
    """Return the encoding of the file `name`, which starts with `head`. `given` is the one that the user named."""
    found = json.detect_encoding(head)
    if found in _MARKED_ENCODINGS:
        return found
    if given is None and found != "utf-8":  # NUL bytes are valid UTF-8, so decoding would not fail
        raise ParameterError(
            f"{name} is not UTF-8 text, and has no byte order mark",
            f"Save the file as UTF-8, or import it with `encoding=` or `--encoding`. It may be {found!r}.",
        )
    return given or "utf-8"


@contextlib.contextmanager
def open_text(file: BinaryIO, encoding: str, name: str) -> Generator[TextIO]:
    """Read a seekable file as text from its start, and close it. Line ends are not translated.

    Bytes that are not valid in the encoding raise `ParameterError`, with their line.
    """
    file.seek(0)
    with io.TextIOWrapper(file, encoding, newline="") as text:
        try:
            yield text
        except UnicodeError as error:
            line = _first_invalid_line(file, encoding)
            raise ParameterError(
                f"line {line} of {name} is not valid {encoding.removesuffix('-sig').upper()}",
                _ENCODING_ADVICE,
            ) from error


def _first_invalid_line(file: BinaryIO, encoding: str) -> int:
    file.seek(0)
    line = 1
    try:
        for text in codecs.iterdecode(iter(lambda: file.read(_READ_BLOCK_BYTES), b""), encoding):
            line += text.count("\n")
    except UnicodeDecodeError as error:
        line += error.object[: error.start].decode(encoding, "replace").count("\n")
    except UnicodeError:  # "utf-16" was named for a file without a byte order mark
        pass
    return line
