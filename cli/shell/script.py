"""Splits the shell's input into SQL statements and dot commands, without reading ahead."""

from __future__ import annotations

import re
from collections.abc import Generator, Iterable, Iterator
from typing import IO, Final, NamedTuple

from raylite.protocol import limits
from raylite.protocol.errors import Invalid, LimitExceeded, ParameterError
from raylite.protocol.sql.tokens import (
    TokenKind,
    find_statement_end_offset,
    is_empty_sql,
    tokens,
    tokens_of_kinds,
)

_POSSIBLE_STATEMENT_END_PATTERN: Final = re.compile(r";\s*+(?:--|/\*|\Z)")
"""Matches a line that may end a statement. Other lines are not parsed, so a long statement is not rescanned."""
_TEXT_AFTER_CARRIAGE_RETURN_REGEX: Final = re.compile(r"\r[ \t]*+\S", re.ASCII)
_IMPORT_COMMAND_SUGGESTION: Final = "`raylite import` reads large files, SQLite files, gzip and UTF-16."


class StatementOrDotCommand(NamedTuple):
    """One SQL statement or dot command of the shell's input.

    Attributes:
        text: The text, from its first token on.
        line: The line of the first token, from 1.
        is_dot_command: Whether the entry is a command of the shell, such as `.tables`.
        is_complete: False for the text after the input's last semicolon.
    """

    text: str
    line: int
    is_dot_command: bool = False
    is_complete: bool = True


def split_script(lines: Iterable[str]) -> Iterator[StatementOrDotCommand]:
    """Yield the SQL statements and dot commands in `lines`, which must include their line endings.

    A dot command is recognized only on a line between statements. A backslash command, as in psql, counts as one, so
    that it gets an error at once.

    Raises:
        LimitExceeded: A statement is too long.
        ParameterError: A `--` comment ends in a bare carriage return, so SQLite would ignore what follows.
    """
    pending = ""
    first = 1
    for number, line in enumerate(lines, 1):
        if not pending:
            first = number
            if line.lstrip().startswith((".", "\\")):
                yield StatementOrDotCommand(line.strip(), number, is_dot_command=True)
                continue
        pending += line
        if _TEXT_AFTER_CARRIAGE_RETURN_REGEX.search(line):
            _reject_comments_ending_in_cr(pending, number)
        if _POSSIBLE_STATEMENT_END_PATTERN.search(line) or len(pending) > limits.SQL_BYTES:
            pending, first = yield from _split_off_complete_statements(pending, first)
        if len(pending) > limits.SQL_BYTES:
            raise LimitExceeded(
                f"the statement at line {first}",
                len(pending),
                limits.SQL_BYTES,
                "characters",
                "Split the statement, or check it for an unclosed quote or comment.",
            )
        if is_empty_sql(pending) and find_statement_end_offset(f"{pending}\n;") is not None:
            # No comment is open.
            pending = ""
    pending, first = yield from _split_off_complete_statements(pending, first)
    if pending:
        yield _statement_with_line_number(pending, first)._replace(is_complete=False)


def read_lines(file: IO[bytes]) -> Iterator[str]:
    """Yield each line of a UTF-8 stream as soon as it has arrived.

    Raises:
        ParameterError: A line is not UTF-8 text, or is longer than a script may be.
    """
    for number, data in enumerate(iter(lambda: file.readline(limits.SCRIPT_BYTES + 1), b""), 1):
        if len(data) > limits.SCRIPT_BYTES:
            raise ParameterError(
                f"line {number} is longer than {limits.SCRIPT_BYTES:,} bytes", _IMPORT_COMMAND_SUGGESTION
            )
        try:
            line = data.decode("utf-8-sig" if number == 1 else "utf-8")
        except UnicodeDecodeError:
            raise ParameterError(f"line {number} is not UTF-8 text", _IMPORT_COMMAND_SUGGESTION) from None
        yield line


def is_input_ready_to_run(text: str) -> bool:
    """Return whether the text ends outside any statement or comment, so that the shell can run it."""
    try:
        return all(entry.is_complete for entry in split_script(split_at_line_feeds(text)))
    except Invalid:  # running the text reports the error
        return True


def split_at_line_feeds(text: str) -> list[str]:
    """Split a text after each line feed. `str.splitlines` would also split at other characters."""
    return re.findall(r"[^\n]*\n|[^\n]+", text)


def _split_off_complete_statements(
    sql: str, line: int
) -> Generator[StatementOrDotCommand, None, tuple[str, int]]:
    """Yield the complete statements of `sql`, which starts at `line`. Return the remaining text and its line number."""
    start = 0
    while (end := find_statement_end_offset(sql, start)) is not None:
        if not is_empty_sql(statement := sql[start:end]):
            yield _statement_with_line_number(statement, line)
        line += statement.count("\n")
        start = end
    return sql[start:], line


def _reject_comments_ending_in_cr(sql: str, line: int) -> None:
    """Raise `ParameterError` if a `--` comment ends in a bare carriage return that more text follows.

    SQLite ends such a comment only at a line feed, so it would silently ignore that text.
    """
    comments = (comment.text for comment in tokens_of_kinds(sql, TokenKind.COMMENT))
    if any(text.startswith("--") and _TEXT_AFTER_CARRIAGE_RETURN_REGEX.search(text) for text in comments):
        raise ParameterError(
            f"line {line} has a comment that ends in a bare carriage return",
            "Convert the line ends to LF or CRLF.",
        )


def _statement_with_line_number(sql: str, line: int) -> StatementOrDotCommand:
    start = next((token.start for token in tokens(sql)), 0)
    return StatementOrDotCommand(sql[start:], line + sql.count("\n", 0, start))
