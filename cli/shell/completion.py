"""Completion of keywords, tables, columns and dot commands."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final

import apsw
from prompt_toolkit.completion import CompleteEvent, Completer, Completion, PathCompleter
from prompt_toolkit.document import Document

from raylite.cli.printing.escaping import escape_control_characters
from raylite.cli.shell.dot_commands import DOT_COMMANDS_BY_NAME, ArgumentCompletionKind, find_command
from raylite.client.sync import Database
from raylite.protocol.errors import Error
from raylite.protocol.features.vectors import EXCLUDE_VECTOR_OBJECTS_SQL
from raylite.protocol.query import RayliteGeneratedSql
from raylite.protocol.sql.tokens import Token, TokenKind, quote_identifier, tokens

COMPLETION_QUERY_TIMEOUT_SECONDS: Final = 5.0
MAX_COMPLETION_NAMES: Final = 10_000
MAX_TABLES_FOR_COLUMN_COMPLETION: Final = 16
"""The maximum number of a statement's tables whose columns are offered as completions."""

_KEYWORDS_BEFORE_TABLE: Final = frozenset({"FROM", "JOIN", "INTO", "UPDATE", "TABLE", "VIEW", "REFERENCES"})
_STATEMENT_KEYWORDS: Final = (
    "ALTER", "ANALYZE", "BEGIN", "COMMIT", "CREATE", "DELETE", "DROP", "END", "EXPLAIN", "INSERT", "PRAGMA", "REINDEX",
    "RELEASE", "REPLACE", "ROLLBACK", "SAVEPOINT", "SELECT", "UPDATE", "VACUUM", "VALUES", "WITH",
)  # fmt: skip
_IDENTIFIER_TOKEN_KINDS: Final = (TokenKind.WORD, TokenKind.QUOTED_NAME)
_TABLE_AND_VIEW_NAMES_SQL: Final = (
    "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') "
    f"AND {EXCLUDE_VECTOR_OBJECTS_SQL} ORDER BY name"
)
_COLUMN_NAMES_OF_TABLE_SQL: Final = "SELECT name FROM pragma_table_xinfo(?) WHERE hidden != 1"
_COLUMN_NAMES_OF_ALL_TABLES_SQL: Final = f"""
    SELECT DISTINCT c.name FROM sqlite_schema AS t, pragma_table_xinfo(t.name) AS c
    WHERE t.type = 'table' AND t.name NOT LIKE 'sqlite~_%' ESCAPE '~'
    AND t.{EXCLUDE_VECTOR_OBJECTS_SQL} AND c.hidden != 1
    ORDER BY 1
"""


class ShellCompleter(Completer):
    """Tab completion for the shell. Each Tab queries the table and column names, so they are never stale.

    These queries run outside the shell's open transaction. Inside it, they would reset its idle timeout
    and so keep other writers waiting longer.
    """

    def __init__(self, database: Callable[[], Database]) -> None:
        self._get_database = database

    def get_completions(self, document: Document, complete_event: CompleteEvent) -> Iterator[Completion]:
        """Yield the completions of the word before the cursor."""
        line = document.current_line_before_cursor.lstrip()
        if document.text.lstrip().startswith(".") and line.startswith("."):
            return self._complete_dot_command(line, complete_event)
        return self._complete_sql(document.text, document.cursor_position)

    def _complete_dot_command(self, line: str, event: CompleteEvent) -> Iterator[Completion]:
        name, *arguments = re.split(r"\s+", line)
        if not arguments:
            for command in DOT_COMMANDS_BY_NAME.values():
                if command.name.startswith(name):
                    yield Completion(command.name, -len(name), display_meta=command.summary)
            return
        try:
            operands = find_command(name).argument_completions
        except Error:
            return
        word = arguments[-1]
        position = sum(not one.startswith("--") for one in arguments[:-1])
        operand = operands[position] if position < len(operands) else ()
        if operand is ArgumentCompletionKind.FILE:
            yield from PathCompleter(expanduser=True).get_completions(Document(word), event)
        elif operand is ArgumentCompletionKind.TABLE:
            yield from _complete_identifiers(
                self._fetch_completion_names(_TABLE_AND_VIEW_NAMES_SQL), word, "table"
            )
        else:
            yield from (Completion(one, -len(word)) for one in operand if one.startswith(word))

    def _complete_sql(self, sql: str, cursor: int) -> Iterator[Completion]:
        last = next((one for one in tokens(sql, comments=True) if one.start < cursor <= one.end), None)
        if last is not None and last.kind not in (*_IDENTIFIER_TOKEN_KINDS, TokenKind.SYMBOL):
            return
        start = last.start if last is not None and last.kind in _IDENTIFIER_TOKEN_KINDS else cursor
        word = sql[start:cursor]
        statement = _tokens_of_statement_at_offset(sql, start)
        before = [one.text for one in statement if one.start < start]
        if not before:
            yield from _complete_keywords(_STATEMENT_KEYWORDS, word)
            return
        tables = self._fetch_completion_names(_TABLE_AND_VIEW_NAMES_SQL)
        used = _tables_named_in_statement([one for one in statement if one.start != start], tables)
        if before[-1].upper() in _KEYWORDS_BEFORE_TABLE or "".join(before[-2:]).lower() == "main.":
            yield from _complete_identifiers(tables, word, "table")
        elif before[-1] == ".":
            if table := used.get(_unquote_name("".join(before[-2:-1])).lower()):
                yield from _complete_identifiers(
                    self._fetch_completion_names(_COLUMN_NAMES_OF_TABLE_SQL, table), word, "column"
                )
        else:
            named = list(dict.fromkeys(used.values()))[:MAX_TABLES_FOR_COLUMN_COMPLETION]
            columns = [
                name
                for table in named
                for name in self._fetch_completion_names(_COLUMN_NAMES_OF_TABLE_SQL, table)
            ]
            yield from _complete_identifiers(
                dict.fromkeys(columns)
                if named
                else self._fetch_completion_names(_COLUMN_NAMES_OF_ALL_TABLES_SQL),
                word,
                "column",
            )
            if word:
                yield from _complete_identifiers(tables, word, "table")
                yield from _complete_keywords(sorted(apsw.keywords), word)

    def _fetch_completion_names(self, sql: str, *parameters: str) -> list[str]:
        """Run a query for table or column names and return them.

        An error gives no names, so typing is not disturbed.
        """
        try:
            statement = (
                self._get_database()
                .prepare(RayliteGeneratedSql(f"{sql} LIMIT {MAX_COMPLETION_NAMES}"))
                .bind(*parameters)
            )
            return [str(name) for (name,) in statement.raw(timeout=COMPLETION_QUERY_TIMEOUT_SECONDS)]
        except Error:
            return []


def _tokens_of_statement_at_offset(sql: str, offset: int) -> list[Token]:
    """Return the tokens of the SQL statement that contains the character at `offset`."""
    found: list[Token] = []
    for token in tokens(sql):
        if token.text != ";":
            found.append(token)
        elif token.start < offset:
            found.clear()
        else:
            break
    return found


def _tables_named_in_statement(statement: Sequence[Token], tables: Iterable[str]) -> dict[str, str]:
    """Map each table name and alias in a statement, in lower case, to the table's name in `tables`."""
    known = {table.lower(): table for table in tables}
    words = [
        _unquote_name(one.text).lower() if one.kind in _IDENTIFIER_TOKEN_KINDS else "" for one in statement
    ]
    used: dict[str, str] = {}
    for word, following in pairwise([*(word for word in words if word != "as"), ""]):
        if word and word in known:
            used.setdefault(word, known[word])
            if following and following.upper() not in apsw.keywords:
                used[following] = known[word]
    return used


def _complete_identifiers(names: Iterable[str], word: str, kind: str) -> Iterator[Completion]:
    prefix = _unquote_name(word).lower()
    for name in names:
        if name.lower().startswith(prefix):
            yield Completion(
                _quoted_if_needed(name),
                -len(word),
                display=escape_control_characters(name),
                display_meta=kind,
            )


def _complete_keywords(keywords: Iterable[str], word: str) -> Iterator[Completion]:
    for keyword in keywords:
        if keyword.startswith(word.upper()):
            yield Completion(
                keyword.lower() if word.islower() else keyword, -len(word), display_meta="keyword"
            )


def _unquote_name(name: str) -> str:
    """Return a name without its quotes. The closing quote may be missing."""
    closing = {'"': '"', "`": "`", "[": "]"}.get(name[:1])
    return name if closing is None else name[1:].removesuffix(closing).replace(closing * 2, closing)


def _quoted_if_needed(name: str) -> str:
    is_bare = name.isidentifier() and name.upper() not in apsw.keywords
    return name if is_bare else quote_identifier(name)
