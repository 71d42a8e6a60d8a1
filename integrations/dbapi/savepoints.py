"""Follows the savepoints of a transaction that SAVEPOINT began, because releasing that savepoint commits."""

from __future__ import annotations

import hashlib
import re
from itertools import islice
from typing import Final

from raylite.protocol.sql.tokens import TokenKind, first_word, tokens, unquote_token

SAVEPOINT_KEYWORDS: Final = ("SAVEPOINT", "RELEASE", "ROLLBACK")
_BEFORE_NAME: Final = re.compile(r"SAVEPOINT|(RELEASE|ROLLBACK( TRANSACTION)? TO)( SAVEPOINT)?")
_NAME_KINDS: Final = (TokenKind.WORD, TokenKind.QUOTED_NAME, TokenKind.STRING)
_MAX_TOKENS: Final = 64


class Savepoints:
    """The open savepoints of one connection. It is empty if something else began the transaction."""

    def __init__(self) -> None:
        self._names: list[bytes] = []

    def commits(self, sql: str) -> bool:
        """Return whether the statement releases the savepoint that began the transaction."""
        return bool(self._names) and first_word(sql) == "RELEASE" and self._find(sql) == 0

    def record(self, sql: str, *, began_transaction: bool) -> None:
        """Record a statement that has succeeded."""
        if not (self._names or began_transaction):
            return
        word = first_word(sql)
        if word == "SAVEPOINT":
            self._names.append(_parse_name(sql))
        elif word in SAVEPOINT_KEYWORDS and (index := self._find(sql)) is not None:
            del self._names[index if word == "RELEASE" else index + 1 :]

    def clear(self) -> None:
        """Record the end of the transaction."""
        self._names.clear()

    def _find(self, sql: str) -> int | None:
        name = _parse_name(sql)
        return next((at for at in reversed(range(len(self._names))) if self._names[at] == name), None)


def _parse_name(sql: str) -> bytes:
    """Return a digest of the savepoint's name, which can be long, or b"" if the statement is malformed."""
    found = [one for one in islice(tokens(sql), _MAX_TOKENS) if one.text != ";"]
    if not _BEFORE_NAME.fullmatch(" ".join(one.text.upper() for one in found[:-1])):
        return b""
    name = unquote_token(found[-1]).encode().upper()  # like SQLite, this folds only ASCII letters
    return hashlib.sha256(name).digest() if found[-1].kind in _NAME_KINDS else b""
