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


_UNPACK_ADVICE: Final = "Unpack it first. raylite reads plain and gzip files."
_CONVERT_ADVICE: Final = "Convert it to CSV, JSON or Parquet."
_DOWNLOAD_ADVICE: Final = "Check the download, or convert the file."
_BINARY_SIGNATURES: Final = {
    rb"SQLite format 3\0": Signature("a SQLite database", content=Content.SQLITE),
    rb"PAR1[\0-\x08\x15\x19]": Signature("a Parquet file", content=Content.PARQUET),
    rb"PK(?:\x03\x04|\x05\x06)": Signature("a ZIP archive or a spreadsheet", content=Content.ZIP),
    rb"\xd0\xcf\x11\xe0": Signature(
        "an .xls file or an encrypted Excel workbook", "Save it as .xlsx without a password, or as CSV."
    ),
    rb".{257}ustar(?:\x0000|  \0)": Signature("a tar archive", _UNPACK_ADVICE),
    rb"7z\xbc\xaf": Signature("a 7-Zip archive", _UNPACK_ADVICE),
    rb"Rar!\x1a\x07": Signature("a RAR archive", _UNPACK_ADVICE),
    rb"BZh[1-9](?:1AY|\x17rE)": Signature("compressed with bzip2", _UNPACK_ADVICE),
    rb"\xfd7zXZ\0": Signature("compressed with xz", _UNPACK_ADVICE),
    rb"\x28\xb5\x2f\xfd": Signature("compressed with Zstandard", _UNPACK_ADVICE),
    rb"\x04\x22\x4d\x18": Signature("compressed with LZ4", _UNPACK_ADVICE),
    rb"\x1f\x8b\x08": Signature("compressed twice", _UNPACK_ADVICE),  # the caller has removed one gzip layer
    rb"ARROW1\0|FEA1\0": Signature("an Arrow file", "Pass `pyarrow.feather.read_table(path)` to `load`."),
    rb"\xff{4}..\0\0": Signature("an Arrow stream", "Pass `pyarrow.ipc.open_stream(path)` to `load`."),
    rb"ORC[\0-\x08\n\x0e-\x1f].{0,64}\0": Signature(
        "an ORC file", "Pass `pyarrow.orc.read_table(path)` to `load`."
    ),
    rb"Obj\x01": Signature("an Avro file", _CONVERT_ADVICE),
    rb"\x89HDF\r\n": Signature("an HDF5 file", _CONVERT_ADVICE),
    rb"\x93NUMPY": Signature("a NumPy array", _CONVERT_ADVICE),
    rb"\x80[\x04\x05]\x95": Signature("a Python pickle", _CONVERT_ADVICE),
    rb".{8}DUCK.\0": Signature("a DuckDB database", _CONVERT_ADVICE),
    rb"\0\x01\0\0Standard (?:Jet|ACE) DB": Signature("an Access database", _CONVERT_ADVICE),
    rb"PGDMP\x01": Signature("an archive of pg_dump", _CONVERT_ADVICE),
    rb"%PDF-\d": Signature("a PDF document", _DOWNLOAD_ADVICE),
    rb"\x89PNG|\xff\xd8\xff|GIF8[79]a.{0,9}\0": Signature("an image", _DOWNLOAD_ADVICE),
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
