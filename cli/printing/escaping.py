"""Escape control characters, so that a terminal displays users' data instead of interpreting it."""

from __future__ import annotations

import codecs
import io
import json
import re
from typing import Final

# C0 and C1 controls, line separators, bidirectional overrides, and surrogates, which no encoding can print.
# Joiners and no-break spaces are ordinary parts of many languages and of emoji, so they are kept.
_TERMINAL_UNSAFE_CHAR_RANGES: Final = r"\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff"
_CONTROL_CHAR_REGEX: Final = re.compile(rf"[\x00-\x1f{_TERMINAL_UNSAFE_CHAR_RANGES}]")
_NON_NEWLINE_CONTROL_CHAR_REGEX: Final = re.compile(rf"[\x00-\x09\x0b-\x1f{_TERMINAL_UNSAFE_CHAR_RANGES}]")
_JSON_CONTROL_CHAR_REGEX: Final = re.compile(f"[{_TERMINAL_UNSAFE_CHAR_RANGES}]")


def escape_control_characters(text: str) -> str:
    """Return a value or name on one line, with control characters written as in a Python string."""
    return _CONTROL_CHAR_REGEX.sub(_backslash_escape, text)


def escape_keeping_newlines(text: str) -> str:
    """Replace control characters other than line feeds with backslash escapes, for display in a terminal."""
    return _NON_NEWLINE_CONTROL_CHAR_REGEX.sub(_backslash_escape, text)


def escape_json_for_terminal(document: str) -> str:
    """Escape the control characters that JSON allows in strings. The document's value does not change."""
    return _JSON_CONTROL_CHAR_REGEX.sub(lambda match: f"\\u{ord(match[0]):04x}", document)


def escape_unencodable_characters(stream: io.TextIOWrapper) -> None:
    """Make a stream escape the characters that its encoding lacks. It uses JSON's escapes, so JSON stays valid."""
    codecs.register_error("raylite-json", _json_escape)
    stream.reconfigure(errors="raylite-json")


def _json_escape(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    return json.dumps(error.object[error.start : error.end])[1:-1], error.end


def _backslash_escape(match: re.Match[str]) -> str:
    return match[0].encode("unicode_escape").decode()
