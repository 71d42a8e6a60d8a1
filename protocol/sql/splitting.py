"""Split SQL text into statements. A file is split in bounded memory and linear time."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from itertools import chain
from typing import BinaryIO, Final

import msgspec

from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded, StatementError
from raylite.protocol.sql.tokens import (
    BLANK_OR_SEMICOLONS_PATTERN,
    any_number_of,
    find_statement_end_offset,
    first_word,
    is_empty_sql,
    skip_empty_statements,
)

EXPORT_START_MARK: Final = "/* raylite export: incomplete without its end mark */"
EXPORT_END_MARK: Final = "/* end of raylite export */"
"""The last line of a SQL export. Like the first, `EXPORT_START_MARK`, it is a comment that other programs ignore."""

_EXPORT_MARK_PATTERN: Final = re.compile(f"{re.escape(EXPORT_START_MARK)}|{re.escape(EXPORT_END_MARK)}")
_TOO_LONG_ADVICE: Final = "Split the statement, or check it for an unclosed quote or comment."
_READ_BLOCK_BYTES: Final = 256 << 10
_BLANK_OR_SEMICOLONS_REGEX: Final = re.compile(BLANK_OR_SEMICOLONS_PATTERN)
_INVALID_UTF8_REGEX: Final = re.compile(r"[\udc80-\udcff]")
_LONE_CARRIAGE_RETURN_REGEX: Final = re.compile(r"\r[^\r\n]")
_QUOTE_OR_COMMENT_REGEX: Final = re.compile(
    r"""'[^']*+'?|"[^"]*+"?|`[^`]*+`?|\[[^\]]*+\]?|/\*.*?(?:\*/|\Z)|--[^\r\n]*+(?P<cr>\r++(?=[^\n]))?""",
    re.DOTALL,
)
_UP_TO_SEMICOLON_OR_UNCLOSED_TOKEN: Final = re.compile(
    any_number_of(
        r"""[^;'"`\[/-]++|'[^']*+'|"[^"]*+"|`[^`]*+`|\[[^\]]*+\]|--[^\n]*+\n|/\*.*?\*/|-(?=[^-])|/(?=[^*])"""
    ),
    re.DOTALL,
)
"""Matches up to a semicolon, or up to a quote or comment that the text does not close."""
_INSERT_STATEMENT_KEYWORDS: Final = ("INSERT", "REPLACE")
"""The first keywords of the statements that may be longer than `SQL_BYTES` in an imported file.

A longer schema statement would be unreadable for other connections.
"""


class SqlFileStatement(msgspec.Struct, frozen=True):
    """One statement of a SQL file, with its position in the file.

    Attributes:
        sql: The statement with the comments and white space before it.
        first_keyword_offset: The offset of its first keyword in `sql`.
        line: The line of that keyword, from 1.
        end_byte_offset_in_file: The offset after it in the file, in bytes.
        exceeds_sql_size_limit: Whether it exceeds `SQL_BYTES`.
    """

    sql: str
    first_keyword_offset: int
    line: int
    end_byte_offset_in_file: int
    exceeds_sql_size_limit: bool


def split_sql_statements(sql: str) -> Iterator[str]:
    """Yield the statements of a text, without the empty ones. Raise the error of `statement_spans`."""
    return (sql[start:end] for start, end in statement_spans(sql))


def statement_spans(sql: str) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each statement that is not empty.

    A scan holds the GIL, so it stops at the longest statement that SQLite would accept.

    Raises:
        LimitExceeded: A statement is too long, together with the empty statements before it.
    """
    end = 0
    while end < len(sql):
        stop = end + limits.SQL_BYTES
        start = skip_empty_statements(sql, end, stop)
        end = find_statement_end_offset(sql, start, stop) or len(sql)
        if end > stop:
            size = limits.SQL_BYTES
            raise LimitExceeded(
                "the length of a statement", size + 1, size, "bytes or more", _TOO_LONG_ADVICE
            )
        if end < len(sql) or not is_empty_sql(sql[start:]):
            yield start, end


def read_sql_file_statements(file: BinaryIO, name: str) -> Iterator[SqlFileStatement]:
    """Yield the statements of a UTF-8 file, including empty ones and any text after the last semicolon.

    `name` names the file in error messages.

    Raises:
        LimitExceeded: A statement is too long.
        StatementError: The file has a NUL character or invalid UTF-8, or is a truncated raylite export.
        OSError: The file cannot be read.
    """
    line = 1
    end = 0
    in_export = False
    for number, text in enumerate(_split_blocks_into_statements(_read_text_blocks(file))):
        sql = text if number else text.removeprefix("\ufeff")
        size = _utf8_size(text)
        end += size
        gap = _BLANK_OR_SEMICOLONS_REGEX.match(sql)
        start = gap.end() if gap else 0
        first_line = line + _count_line_ends(sql[:start])
        for mark in _EXPORT_MARK_PATTERN.findall(sql, 0, start):
            if in_export and mark == EXPORT_START_MARK:
                raise _truncated_export_error(name, first_line)
            in_export = mark == EXPORT_START_MARK
        if (
            size <= limits.SQL_BYTES
            and not sql.endswith(";")
            and (in_export or (not number and _is_truncated_export_start_mark(sql)))
        ):
            raise _truncated_export_error(name, first_line)
        _reject_nul_and_invalid_utf8(sql, line, name)
        if size > limits.SQL_BYTES and size > (limit := _max_statement_bytes(sql)):
            raise LimitExceeded(
                f"the statement at line {first_line} of {name}", size, limit, "bytes", _TOO_LONG_ADVICE
            )
        yield SqlFileStatement(sql, start, first_line, end, size > limits.SQL_BYTES)
        line += _count_line_ends(text)
    if in_export:
        raise _truncated_export_error(name, line)


def _is_truncated_export_start_mark(sql: str) -> bool:
    """Return whether the text is only the beginning of the comment that starts a SQL export, as in a truncated file."""
    return sql.lstrip().startswith("/") and EXPORT_START_MARK.startswith(sql.lstrip())


def _truncated_export_error(name: str, line: int) -> StatementError:
    return StatementError(
        f"{name} is truncated: the raylite export in it stops at line {line}, without its end mark. "
        f"Use a complete copy. If you shortened the file on purpose, add the line {EXPORT_END_MARK}"
    )


def _read_text_blocks(file: BinaryIO) -> Iterator[str]:
    """Yield the file's text in blocks, decoded as UTF-8.

    Invalid bytes become lone surrogates, to be reported with their line.
    """
    decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
    while block := file.read(_READ_BLOCK_BYTES):
        yield decoder.decode(block)
    yield decoder.decode(b"", final=True)


def _split_blocks_into_statements(blocks: Iterator[str]) -> Iterator[str]:
    """Yield the SQL statements in these blocks of text.

    A statement that is too long is cut off just after the size limit, so that the caller rejects it.
    """
    pending = ""
    for block in blocks:
        pending += block
        while True:
            pending = _terminate_comments_at_lone_cr(pending)
            start = 0
            while (end := find_statement_end_offset(pending, start)) is not None:
                yield pending[start:end]
                start = end
            pending = pending[start:]
            if len(pending) <= limits.SQL_BYTES:
                break
            statement, pending = _read_long_statement(pending, blocks)
            yield statement
    if pending:
        yield pending


def _read_long_statement(text: str, blocks: Iterator[str]) -> tuple[str, str]:
    """Read the rest of the statement that `text` starts. Return the statement and the text that was read after it.

    Each block is scanned once, because a scan of the whole statement would hold the GIL for seconds.
    """
    limit = _max_statement_bytes(text)
    if len(text) > limit:
        return text, ""
    parts: list[str] = []
    length = 0
    opener = ""
    for block in chain((text,), blocks):
        # The opener puts the scanner back into the quote or comment in which the previous block ended.
        scanned = _terminate_comments_at_lone_cr(opener + block)
        if opener == "--\r" and scanned.startswith("--\n"):
            parts[-1] = parts[-1][:-1] + "\n"
        closed = _UP_TO_SEMICOLON_OR_UNCLOSED_TOKEN.match(scanned)
        stop = closed.end() if closed else 0
        if scanned.startswith(";", stop):
            return "".join([*parts, scanned[len(opener) : stop + 1]]), scanned[stop + 1 :]
        if block:
            parts.append(scanned[len(opener) :])
        length = length + len(block)
        opener = _open_quote_or_comment_delimiter(scanned[stop:])
        if length > limit:
            break
    return "".join(parts), ""


def _open_quote_or_comment_delimiter(unclosed: str) -> str:
    """Return the opening delimiter of an unclosed quote or comment, to put before the file's next block.

    A comment also keeps its last character, because its end, such as `*/`, can span two blocks.
    """
    if not unclosed.startswith(("--", "/*")):
        return unclosed[:1]
    return unclosed[:2] + unclosed[2:][-1:]


def _max_statement_bytes(sql: str) -> int:
    return limits.FILE_INSERT_BYTES if first_word(sql) in _INSERT_STATEMENT_KEYWORDS else limits.SQL_BYTES


def _utf8_size(text: str) -> int:
    return len(text) if text.isascii() else len(text.encode(errors="surrogateescape"))


def _count_line_ends(text: str) -> int:
    return text.count("\n") + (text.count("\r") - text.count("\r\n") if "\r" in text else 0)


def _terminate_comments_at_lone_cr(sql: str) -> str:
    """Replace the lone carriage returns that end `--` comments with line feeds. Quoted text is unchanged.

    SQLite ends such a comment only at a line feed. In a file with CR line ends, the first comment would hide every
    statement after it.
    """
    if "--" not in sql or not _LONE_CARRIAGE_RETURN_REGEX.search(sql):
        return sql
    return _QUOTE_OR_COMMENT_REGEX.sub(
        lambda token: token[0].replace("\r", "\n") if token["cr"] else token[0], sql
    )


def _reject_nul_and_invalid_utf8(sql: str, line: int, name: str) -> None:
    if (nul := sql.find("\0")) >= 0:
        raise StatementError(f"line {line + _count_line_ends(sql[:nul])} of {name} contains a NUL character")
    if not sql.isascii() and (invalid := _INVALID_UTF8_REGEX.search(sql)):
        raise StatementError(
            f"line {line + _count_line_ends(sql[: invalid.start()])} of {name} "
            "contains bytes that are not valid UTF-8. "
            "If the file has another encoding, such as Windows-1252, save it as UTF-8, "
            "or import it with `encoding=` or `--encoding`"
        )
