"""A cursor over the tokens of one statement, for the few statements that raylite parses itself."""

from __future__ import annotations

from typing import Final

from raylite.protocol.sql.tokens import Token, TokenKind, skip_empty_statements, tokens

_NAME_KINDS: Final = (TokenKind.WORD, TokenKind.QUOTED_NAME, TokenKind.STRING)


class UnexpectedToken(ValueError):
    """The statement does not have the expected form."""


class TokenReader:
    """Reads the first statement of a text. The end of the text reads as a semicolon.

    Attributes:
        current: The next token to read.
    """

    def __init__(self, sql: str) -> None:
        self._sql = sql
        self._tokens = tokens(sql, skip_empty_statements(sql, 0, len(sql)))
        self._end = Token(TokenKind.SYMBOL, ";", len(sql))
        self.current = next(self._tokens, self._end)

    def accept(self, word: str) -> bool:
        """Skip the next token if it is this upper-case keyword or symbol, and return whether it was."""
        if found := self.current.text.upper() == word:
            self._advance()
        return found

    def expect(self, *words: str) -> None:
        """Skip these keywords or symbols, or raise `UnexpectedToken`."""
        if not all(map(self.accept, words)):
            raise UnexpectedToken(self.current.text)

    def read_name(self) -> Token:
        """Read an identifier or a string, or raise `UnexpectedToken`."""
        if self.current.kind not in _NAME_KINDS:
            raise UnexpectedToken(self.current.text)
        return self._advance()

    def read_object_name(self) -> Token:
        """Read the name of a table or an index, and skip the schema before it."""
        name = self.read_name()
        return self.read_name() if self.accept(".") else name

    def read_list_item(self) -> str:
        """Read balanced text up to a comma, a closing parenthesis or the end. Omit the comments around it."""
        start = end = self.current.start
        depth = 0
        while depth or self.current.text not in (",", ")", ";"):
            if self.current.text == ";":
                raise UnexpectedToken(";")
            depth += (self.current.text == "(") - (self.current.text == ")")
            end = self._advance().end
        return self._sql[start:end]

    def read_end(self) -> str:
        """Return the text from the statement's semicolon on, or raise `UnexpectedToken` if the statement continues."""
        rest = self._sql[self.current.start :]
        self.expect(";")
        return rest

    def _advance(self) -> Token:
        token, self.current = self.current, next(self._tokens, self._end)
        return token
