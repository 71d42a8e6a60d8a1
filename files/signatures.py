"""Recognize a file's format from its first bytes, whatever its name says."""

from __future__ import annotations

import enum
import json
import re
from typing import Final, NamedTuple

SIGNATURE_BYTES: Final = 64 << 10
"""The number of bytes at the start of a file that show its format."""


class Content(enum.Enum):
    """A kind of file that some part of raylite reads."""

    SQLITE = enum.auto()
    SQL = enum.auto()
    PARQUET = enum.auto()
    ZIP = enum.auto()
    JSON = enum.auto()


class Signature(NamedTuple):
    """A recognized format.

    Attributes:
        description: Its name in a message, such as "a tar archive".
        advice: What to do with a file of a format that raylite does not read.
        content: What raylite can read the file as, or None.
        is_certain: False if a CSV file could start in the same way.
    """

    description: str
    advice: str = ""
    content: Content | None = None
    is_certain: bool = True

    @property
    def verdict(self) -> str:
        """The words that follow a file's name in a message, such as "is a tar archive"."""
        return f"{'is' if self.is_certain else 'looks like'} {self.description}"


_DOWNLOAD_ADVICE: Final = "Check the download, or convert the file."
_BINARY_SIGNATURES: Final = {
    rb"SQLite format 3\0": Signature("a SQLite database", content=Content.SQLITE),
    rb"PAR1[\0-\x08\x15\x19]": Signature("a Parquet file", content=Content.PARQUET),
    rb"PK(?:\x03\x04|\x05\x06)": Signature("a ZIP archive or a spreadsheet", content=Content.ZIP),
    rb"\xd0\xcf\x11\xe0": Signature(
        "an .xls file or an encrypted Excel workbook", "Save it as .xlsx without a password, or as CSV."
    ),
    # With its first line skipped, the rest could load as a table.
    rb".{257}ustar(?:\x0000|  \0)": Signature("a tar archive", "Unpack it first."),
}
_SQL_COMMENTS: Final = r"(?>(?:\s|--[^\n]*\n|/\*.*?\*/)*)"
_TEXT_SIGNATURES: Final = {
    r"(?i)(?>(?:<!--.*?-->\s*)*)<(?:\?xml|!doctype|(?:html|head|body)(?:\s+\w|>(?![,;\t|])))": Signature(
        "XML or HTML", _DOWNLOAD_ADVICE
    ),
    r"(?=<[A-Za-z][^\r\n]*>[ ]*(?:[\r\n]|\Z)).*?(?:</|/>)": Signature(
        "XML or HTML", _DOWNLOAD_ADVICE, is_certain=False
    ),
    r"PRAGMA |BEGIN TRANSACTION;|CREATE TABLE |INSERT INTO |/\* raylite": Signature(
        "SQL", content=Content.SQL
    ),
    rf"(?i){_SQL_COMMENTS}(?:pragma \w+ *[=(;]|(?:begin|start)(?: transaction)?;|set [\w@]+ *=|set names \w+;"
    r"|(?:create|drop) table [^,;\n]+(?:;|\([^)])|insert into [^,;\n]+(?:\(|values))": Signature(
        "SQL", content=Content.SQL, is_certain=False
    ),
    r"```": Signature("a Markdown code block", "Remove the lines with backticks."),
    r"\{\\rtf1": Signature("a rich text document", "Save it as plain text."),
    r"version https://git-lfs\.": Signature("a Git LFS pointer", "Fetch the file with `git lfs pull`."),
    r"%PDF-\d": Signature("a PDF document", _DOWNLOAD_ADVICE),
    # A text value can hold a NUL, so a NUL counts only in the first line or beside undecodable bytes.
    r"[^\r\n]*\0|(?=.*\0).*\ufffd": Signature(
        "a binary file of a format that raylite does not read",
        "Unpack it, or convert it to CSV, JSON or Parquet.",
        is_certain=False,
    ),
}
_JSON_ROWS_START_PATTERN: Final = re.compile(r'\{\s*["}]|\[\s*["{\]]|\[\s*\[\s*["\d]')
_JSON_SIGNATURE: Final = Signature("JSON", content=Content.JSON, is_certain=False)


def identify_format(head: bytes) -> Signature | None:
    """Return the format of a file that starts with these decompressed bytes.

    Return None for text without a signature, such as CSV.
    """
    for magic, signature in _BINARY_SIGNATURES.items():
        if re.match(magic, head, re.DOTALL):
            return signature
    text = decode_head(head).lstrip()
    for pattern, signature in _TEXT_SIGNATURES.items():
        if re.match(pattern, text, re.DOTALL):
            return signature
    return _JSON_SIGNATURE if _is_json(text) else None


def decode_head(head: bytes) -> str:
    """Return the start of a text file in any Unicode encoding, without its byte order mark."""
    return head[:SIGNATURE_BYTES].decode(json.detect_encoding(head), "replace").lstrip("\ufeff")


def _is_json(text: str) -> bool:
    """Return whether text starts a JSON document or JSON Lines, rather than a row whose first field is JSON."""
    if not _JSON_ROWS_START_PATTERN.match(text):
        return False
    try:
        _, end = json.JSONDecoder().raw_decode(text)
    except (ValueError, RecursionError):  # the text may end within the document
        return True
    return re.match(r",?[ ]*(?:[{\[\r\n]|\Z)|\s*\Z", text[end:]) is not None
