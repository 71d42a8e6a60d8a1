"""The SQL tokenizer. It follows SQLite's lexical rules and takes linear time.

`tokens` yields every token. The other functions are built from the same patterns, and skip the tokens that a
caller does not need without a Python step for each. An unclosed quote or comment extends to the end of the text.
"""

from __future__ import annotations

import enum
import re
import sys
from collections.abc import Iterator
from functools import cache
from typing import Final, NamedTuple


class TokenKind(enum.StrEnum):
    """The class of a token. `WORD` is a keyword or a bare identifier. `SYMBOL` is any other single character."""

    COMMENT = "comment"
    STRING = "string"
    BLOB = "blob"
    QUOTED_NAME = "quoted_name"
    NUMBER = "number"
    PARAMETER = "parameter"
    WORD = "word"
    SYMBOL = "symbol"


class Token(NamedTuple):
    """A token and its offset in the SQL text."""

    kind: TokenKind
    text: str
    start: int

    @property
    def end(self) -> int:
        """The offset after the token's last character."""
        return self.start + len(self.text)


def any_number_of(pattern: str) -> str:
    """Return a regular expression that repeats a group without backtracking, in little memory.

    Python keeps about 100 bytes for each repetition until an atomic group ends, hence the inner one. A possessive
    repeat of a group is broken before Python 3.11.5.
    """
    return f"(?>(?>(?:{pattern}){{1,1000}})*)"


# Every character outside ASCII can be part of a name. The classes are negated because that compiles much faster.
_IDENTIFIER_FIRST_CHAR_PATTERN: Final = r"[^\x00-\x40\x5b-\x5e\x60\x7b-\x7f]"
_NAME_CHAR_PATTERN: Final = r"[^\x00-\x23\x25-\x2f\x3a-\x40\x5b-\x5e\x60\x7b-\x7f]"
_WHITESPACE_PATTERN: Final = r"[ \t\n\f\r\ufeff][ \t\n\v\f\r]*+"
_COMMENT_PATTERN: Final = r"--[^\n]*+|/\*(?s:.*?)(?:\*/|\Z)"
_STRING_PATTERN, _DOUBLE_QUOTED_PATTERN, _BACKQUOTED_PATTERN = (
    f"{quote}[^{quote}]*+{any_number_of(f'{quote}{quote}[^{quote}]*+')}{quote}?" for quote in "'\"`"
)
_QUOTED_NAME_PATTERN: Final = rf"{_DOUBLE_QUOTED_PATTERN}|{_BACKQUOTED_PATTERN}|\[[^\]]*+\]?"
_PARAMETER_NAME_PATTERN: Final = _NAME_CHAR_PATTERN + any_number_of(f"{_NAME_CHAR_PATTERN}++|::")
_WORD_PATTERN: Final = rf"{_IDENTIFIER_FIRST_CHAR_PATTERN}{_NAME_CHAR_PATTERN}*+"
_TOKEN_PATTERNS: Final = {
    TokenKind.COMMENT: _COMMENT_PATTERN,
    TokenKind.STRING: _STRING_PATTERN,
    TokenKind.BLOB: r"[xX]'[^']*+'?",
    TokenKind.QUOTED_NAME: _QUOTED_NAME_PATTERN,
    TokenKind.NUMBER: rf"(?:[0-9][0-9_]*+(?:\.[0-9_]*+)?|\.[0-9][0-9_]*+)(?:[eE][+-][0-9])?{_NAME_CHAR_PATTERN}*+",
    # SQLite accepts Tcl's variable syntax, as in $a::b(c).
    TokenKind.PARAMETER: rf"\?[0-9]*+|[:@$#]{_PARAMETER_NAME_PATTERN}(?:\([^ \t-\r)]*+\)?)?",
    TokenKind.WORD: _WORD_PATTERN,
    TokenKind.SYMBOL: r"(?s:.)",
}
_TOKEN_KINDS_BY_REGEX_GROUP: Final = dict(enumerate(_TOKEN_PATTERNS, 1))
_ANY_TOKEN_PATTERN: Final = re.compile(
    "|".join([_WHITESPACE_PATTERN, *(f"({pattern})" for pattern in _TOKEN_PATTERNS.values())])
)
_WHITESPACE_OR_COMMENTS_PATTERN: Final = any_number_of(f"{_WHITESPACE_PATTERN}|{_COMMENT_PATTERN}")
BLANK_OR_SEMICOLONS_PATTERN: Final = any_number_of(f"{_WHITESPACE_PATTERN}|;++|{_COMMENT_PATTERN}")
"""A regular expression for any sequence of white space, comments and semicolons."""
_BLANK_OR_SEMICOLONS_REGEX: Final = re.compile(BLANK_OR_SEMICOLONS_PATTERN)
_EMPTY_STATEMENTS_REGEX: Final = re.compile(any_number_of(f"{_WHITESPACE_OR_COMMENTS_PATTERN};++"))
_FIRST_WORD_REGEX: Final = re.compile(rf"{BLANK_OR_SEMICOLONS_PATTERN}({_WORD_PATTERN})?")
_CREATE_OR_EXPLAIN_REGEX: Final = re.compile(rf"{_WHITESPACE_OR_COMMENTS_PATTERN}(?ai:CREATE|EXPLAIN)")
_TRIGGER_END_REGEX: Final = re.compile(
    rf"{_WHITESPACE_OR_COMMENTS_PATTERN}(?ai:END){_WHITESPACE_OR_COMMENTS_PATTERN};"
)
_TEMP_KEYWORDS: Final = frozenset({"TEMP", "TEMPORARY"})
_CREATE_TRIGGER_DETECTION_TOKENS: Final = _TEMP_KEYWORDS | {";", "EXPLAIN", "CREATE", "TRIGGER", "END"}
# To skip quoted text, it is enough to read a doubled quote as the end of one token and the start of the next.
_QUOTED_TEXT_PATTERN: Final = r"""'[^']*+'?|"[^"]*+"?|`[^`]*+`?|\[[^\]]*+\]?"""
QUOTED_TEXT_OR_COMMENT_PATTERN: Final = f"{_QUOTED_TEXT_PATTERN}|{_COMMENT_PATTERN}"
_SQL_BEFORE_TRAILING_COMMENTS_REGEX: Final = re.compile(
    any_number_of(rf"""{_WHITESPACE_OR_COMMENTS_PATTERN}(?:[^'"`\[/-]++|{_QUOTED_TEXT_PATTERN}|[/-])""")
)


def tokens(sql: str, start: int = 0, *, comments: bool = False) -> Iterator[Token]:
    """Yield the tokens from offset `start` on. White space is left out, and so are comments unless requested."""
    for match in _ANY_TOKEN_PATTERN.finditer(sql, start):
        if match.lastindex is not None:
            kind = _TOKEN_KINDS_BY_REGEX_GROUP[match.lastindex]
            if comments or kind is not TokenKind.COMMENT:
                yield Token(kind, match[0], match.start())


def tokens_of_kinds(sql: str, *kinds: TokenKind) -> Iterator[Token]:
    """Yield only the tokens of the given kinds. This is faster than filtering `tokens`."""
    for match in _compile_regex_for_token_kinds(kinds).finditer(sql):
        if (group := match.lastindex) is not None:
            yield Token(kinds[group - 1], match[group], match.start(group))


@cache
def _compile_regex_for_token_kinds(kinds: tuple[TokenKind, ...]) -> re.Pattern[str]:
    """Compile a regex that finds the next SQL token of one of these kinds, with one group for each kind."""
    unwanted = (
        f"(?!{'|'.join(_TOKEN_PATTERNS[kind] for kind in kinds)})(?:{'|'.join(_TOKEN_PATTERNS.values())})"
    )
    wanted = "|".join(f"({_TOKEN_PATTERNS[kind]})" for kind in kinds)
    return re.compile(any_number_of(f"{_WHITESPACE_PATTERN}|{unwanted}") + rf"(?:{wanted}|\Z)")


def quote_identifier(name: str) -> str:
    """Return the name as a quoted SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def unquote_token(token: Token) -> str:
    """Return the value of a string or quoted name, or the text of any other token."""
    if token.kind not in (TokenKind.STRING, TokenKind.QUOTED_NAME):
        return token.text
    quote = token.text[0]
    inner = token.text[1:-1]
    return inner if quote == "[" else inner.replace(quote * 2, quote)


def is_empty_sql(sql: str) -> bool:
    """Return whether the text has only white space, comments and semicolons."""
    return _BLANK_OR_SEMICOLONS_REGEX.fullmatch(sql) is not None


def strip_trailing_comments(sql: str) -> str:
    """Return the text without its trailing comments and white space."""
    match = _SQL_BEFORE_TRAILING_COMMENTS_REGEX.match(sql)
    return match[0].rstrip() if match else ""


def first_word(sql: str) -> str:
    """Return the statement's first word in upper case, or "". Comments and empty statements are skipped."""
    match = _FIRST_WORD_REGEX.match(sql)
    return (match[1] or "").upper() if match else ""


def _compile_unquoted_symbol_regex(symbols: str) -> re.Pattern[str]:
    """Compile a regex that finds the next character from `symbols` outside SQL quotes and comments, as group 1."""
    plain = rf"""[^{symbols}'"`\[/-]++"""
    return re.compile(
        any_number_of(f"{plain}|{_QUOTED_TEXT_PATTERN}|{_COMMENT_PATTERN}|[/-]") + f"([{symbols}])"
    )


_NEXT_PARENTHESIS_REGEX: Final = _compile_unquoted_symbol_regex("()")
_NEXT_SEMICOLON_REGEX: Final = _compile_unquoted_symbol_regex(";")


def statement_type_keyword(sql: str) -> str:
    """Return the keyword that gives a statement's kind, such as SELECT, or "". A leading WITH clause is skipped."""
    word = first_word(sql)
    if word != "WITH":
        return word
    depth = offset = 0
    while (match := _NEXT_PARENTHESIS_REGEX.match(sql, offset)) is not None:
        offset = match.end()
        depth += 1 if match[1] == "(" else -1
        if depth == 0:
            # AS follows a list of column names, and a comma precedes the next table expression.
            following = next(tokens(sql, offset), None)
            if following and following.kind is TokenKind.WORD and following.text.upper() != "AS":
                return following.text.upper()
    return ""


def skip_empty_statements(sql: str, start: int, stop: int) -> int:
    """Return the offset after the empty statements at `start`, but at most `stop`."""
    match = _EMPTY_STATEMENTS_REGEX.match(sql, start, stop)
    return match.end() if match else start


def find_statement_end_offset(sql: str, start: int = 0, stop: int = sys.maxsize) -> int | None:
    """Return the offset after the semicolon that ends the statement at `start`, or None if it is incomplete.

    The rule is that of `sqlite3_complete` (https://sqlite.org/c3ref/complete.html). A statement ends at a semicolon
    outside quotes and comments, but CREATE TRIGGER ends only at `; END ;`. The text from `stop` on is not read.
    """
    match = _NEXT_SEMICOLON_REGEX.match(sql, start, stop)
    if match and _CREATE_OR_EXPLAIN_REGEX.match(sql, start) and _creates_trigger(sql, start):
        while match:
            if end := _TRIGGER_END_REGEX.match(sql, match.end(), stop):
                return end.end()
            match = _NEXT_SEMICOLON_REGEX.match(sql, match.end(), stop)
    return match.end() if match else None


def _creates_trigger(sql: str, start: int) -> bool:
    words = (token.text.upper() for token in tokens(sql, start))
    word = next(words, "")
    if word == "EXPLAIN":
        word = next((word for word in words if word in _CREATE_TRIGGER_DETECTION_TOKENS), "")
    return word == "CREATE" and next((word for word in words if word not in _TEMP_KEYWORDS), "") == "TRIGGER"
