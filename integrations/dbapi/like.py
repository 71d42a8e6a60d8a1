"""Emulates `PRAGMA case_sensitive_like` by rewriting LIKE to GLOB, because server connections are shared."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from raylite.integrations.dbapi import errors
from raylite.protocol.query import Statement
from raylite.protocol.sql.tokens import Token, TokenKind, tokens

_LIKE_TO_GLOB_WILDCARDS: Final = {"%": "*", "_": "?"}
_MAX_TOKENS_READ_AFTER_LIKE: Final = 8
"""The number of tokens to examine after LIKE.

The longest supported operand is `lower ( ? ) ESCAPE 'x'`. Two more tokens show whether `||` follows it.
"""


def rewrite_like_to_glob(statement: Statement) -> Statement:
    """Return the statement with GLOB in place of each LIKE.

    Raises:
        NotSupportedError: A pattern is not a string literal or a `?`, alone or inside `lower()` or `upper()`.
    """
    sql = statement.sql
    if "LIKE" not in sql.upper():
        return statement
    found = list(tokens(sql))
    numbers: dict[str | int, int] = {}  # The index of each parameter, by name or by the offset of its `?`.
    for token in found:
        if token.kind is TokenKind.PARAMETER:
            numbers.setdefault(token.start if token.text == "?" else token.text, len(numbers))
    has_numbered = any(isinstance(key, str) and key.startswith("?") for key in numbers)
    params = [*statement.params]
    parts = list[str]()
    copied = 0
    for index, token in enumerate(found, 1):
        if token.text.upper() != "LIKE":
            continue
        pattern, escape, operand_end, end = _parse_like_operand(
            found[index : index + _MAX_TOKENS_READ_AFTER_LIKE]
        )
        number = numbers.get(pattern.start, len(params))
        if has_numbered or (pattern.kind is not TokenKind.STRING and number >= len(params)):
            raise _unsupported_pattern_error()
        text = pattern.text
        if pattern.kind is TokenKind.STRING:
            text = "'" + _like_pattern_to_glob(_unquote_literal(pattern), escape).replace("'", "''") + "'"
        elif params[number] is not None:
            params[number] = _like_pattern_to_glob(str(params[number]), escape)
        parts += sql[copied : token.start], "GLOB", sql[token.end : pattern.start], text
        parts.append(sql[pattern.end : operand_end])
        copied = end
    return msgspec.structs.replace(statement, sql="".join(parts) + sql[copied:], params=tuple(params))


def _parse_like_operand(following: Sequence[Token]) -> tuple[Token, str | None, int, int]:
    """Parse the tokens after LIKE.

    Return the pattern, the escape character, and two end offsets: that of the pattern, and that of any ESCAPE clause.
    """
    words = [token.text.upper() for token in following]
    is_call = words[:2] in (["LOWER", "("], ["UPPER", "("]) and words[3:4] == [")"]
    length = 4 if is_call else 1
    if not following:
        raise _unsupported_pattern_error()
    pattern = following[2 if is_call else 0]
    operand_end = following[length - 1].end
    escape = None
    if words[length : length + 1] == ["ESCAPE"]:
        length += 2
        if len(following) < length or following[length - 1].kind is not TokenKind.STRING:
            raise _unsupported_pattern_error()
        escape = _unquote_literal(following[length - 1])
    if words[length : length + 2] == ["|", "|"] or (escape is not None and len(escape) != 1):
        raise _unsupported_pattern_error()
    return pattern, escape, operand_end, following[length - 1].end


def _unquote_literal(literal: Token) -> str:
    if literal.text.count("'") % 2:
        raise _unsupported_pattern_error()  # The literal is not closed.
    return literal.text[1:-1].replace("''", "'")


def _like_pattern_to_glob(pattern: str, escape: str | None) -> str:
    """Translate a LIKE pattern to a GLOB pattern."""
    parts = list[str]()
    characters = iter(pattern)
    for character in characters:
        if character != escape and character in _LIKE_TO_GLOB_WILDCARDS:
            parts.append(_LIKE_TO_GLOB_WILDCARDS[character])
        else:
            literal = next(characters, "") if character == escape else character
            parts.append(f"[{literal}]" if literal in ("*", "?", "[") else literal)
    return "".join(parts)


def _unsupported_pattern_error() -> errors.NotSupportedError:
    return errors.NotSupportedError(
        "with PRAGMA case_sensitive_like, a LIKE pattern must be a string literal or a single ? parameter, "
        "and the statement cannot use numbered parameters. Nothing was run"
    )
