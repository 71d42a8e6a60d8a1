"""Splits SQL text into statements, and a SQL file into chunks of whole statements in bounded memory."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from typing import BinaryIO, Final

import msgspec

from raylite.policies import limits
from raylite.policies.errors import LimitExceeded, StatementError
from raylite.policies.sql_tokens import TokenKind, is_empty, statement_end, tokens_of

_READ_BYTES: Final = 1 << 20
_CHUNK_CHARACTERS: Final = 256 << 10
_TEXT_AFTER_CR: Final = re.compile(r"\r[ \t]*+\S", re.ASCII)


class Text(msgspec.Struct, frozen=True):
    """A chunk of whole statements. `line` is its first line, from 1. `end` is its end in the file, in bytes."""

    sql: str
    line: int
    end: int


def texts(file: BinaryIO) -> Iterator[Text]:
    """Yield the file's statements in chunks. Any text after the last semicolon is the last chunk.

    Raises:
        LimitExceeded: A statement is too long.
        StatementError: The file has a NUL character, invalid UTF-8, or a comment that ends in a bare carriage return.
        OSError: The file cannot be read.
    """
    end = 0
    for chunk, line in _chunks(file):
        sql = chunk if end else chunk.removeprefix("\ufeff")
        end += _checked_size(chunk, line)
        _check_line_endings(sql, line)
        yield Text(sql, line, end)


def statements(sql: str) -> Iterator[str]:
    """Yield each statement of the text. Empty statements are left out."""
    start = 0
    while start < len(sql):
        end = statement_end(sql, start) or len(sql)
        if not is_empty(statement := sql[start:end]):
            yield statement
        start = end


def _chunks(file: BinaryIO) -> Iterator[tuple[str, int]]:
    """Yield each chunk with its first line. Invalid bytes become lone surrogates, to be reported with their line."""
    decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
    pending, line = "", 1
    while block := file.read(_READ_BYTES):
        pending += decoder.decode(block)
        start = offset = 0
        while True:
            end = statement_end(pending, offset)
            offset = end or offset
            if offset - start >= (_CHUNK_CHARACTERS if end else 1):
                yield pending[start:offset], line
                line += pending.count("\n", start, offset)
                start = offset
            if end is None:
                break
        pending = pending[offset:]
        size = len(pending.encode(errors="surrogateescape"))
        if size > limits.SQL_BYTES:
            raise LimitExceeded(
                f"the statement at line {line} of the SQL file",
                size,
                limits.SQL_BYTES,
                "bytes",
                "Split the statement, or check it for an unclosed quote or comment.",
            )
    if pending := pending + decoder.decode(b"", final=True):
        yield pending, line


def _checked_size(chunk: str, line: int) -> int:
    """Return the chunk's size in bytes. Reject NUL characters and invalid UTF-8."""
    if (nul := chunk.find("\0")) >= 0:
        where = line + chunk.count("\n", 0, nul)
        raise StatementError(f"line {where} of the SQL file contains a NUL character")
    try:
        return len(chunk.encode())
    except UnicodeEncodeError as error:
        where = line + chunk.count("\n", 0, error.start)
        raise StatementError(
            f"line {where} of the SQL file contains bytes that are not valid UTF-8"
        ) from None


def _check_line_endings(sql: str, line: int) -> None:
    """Reject a `--` comment that hides the lines after it: SQLite ends such a comment only at a line feed."""
    if "\r" not in sql or not _TEXT_AFTER_CR.search(sql):
        return
    for comment in tokens_of(sql, TokenKind.COMMENT):
        if comment.text.startswith("--") and _TEXT_AFTER_CR.search(comment.text):
            where = line + sql.count("\n", 0, comment.start)
            raise StatementError(
                f"line {where} of the SQL file has a comment that ends in a bare carriage return, so SQLite would "
                "skip the text after it: convert the line endings to LF or CRLF"
            )
