"""The catalogue's table of API tokens."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from raylite.protocol import limits
from raylite.protocol.errors import ConstraintError, NotAllowed
from raylite.protocol.query import Value
from raylite.protocol.tokens import Scope, Token
from raylite.runtime.platform import log

SqlStatementRunner = Callable[..., Awaitable[Sequence[tuple[Value, ...]]]]
"""Runs one statement with its parameters in the catalogue, and returns its rows. A write is durable on return."""


class TokenStore:
    """Reads and writes API tokens. A write is durable when its method returns."""

    def __init__(self, run: SqlStatementRunner) -> None:
        self._run_statement = run

    async def add(self, token: Token) -> None:
        """Store a new token. Raises `NotAllowed` if its name is taken, or if there are too many tokens."""
        values = (
            token.token_id, token.name, token.digest, token.scope.value, token.database_id, token.created_us,
            token.expires_us,
        )  # fmt: skip
        insert = (
            "INSERT INTO tokens SELECT ?1, ?2, ?3, ?4, ?5, ?6, ?7"
            f" WHERE (SELECT count(*) FROM tokens) < {limits.TOKENS} RETURNING id"
        )
        try:
            inserted = await self._run_statement(insert, *values)
        except ConstraintError:
            raise NotAllowed(
                f"creating a second token named {token.name!r}",
                "Choose another name, or revoke the existing token.",
            ) from None
        if not inserted:
            raise NotAllowed(f"creating more than {limits.TOKENS:,} tokens", "Revoke unused tokens first.")
        log.write_audit_record(log.AuditRecord("", "create token", token.name, log.AUDIT_OUTCOME_SUCCEEDED))

    async def list_tokens(self) -> list[Token]:
        """Return all tokens, sorted by name."""
        columns = "id, name, digest, scope, database_id, created_us, expires_us"
        return [
            _decode_token(row)
            for row in await self._run_statement(f"SELECT {columns} FROM tokens ORDER BY name")
        ]

    async def revoke(self, name: str) -> None:
        """Delete the token with this name. Raises `NotAllowed` if there is none."""
        if not await self._run_statement("DELETE FROM tokens WHERE name = ? RETURNING id", name):
            raise NotAllowed(
                f"revoking the unknown token {name!r}", "`raylite token list` shows the existing tokens."
            )
        log.write_audit_record(log.AuditRecord("", "revoke token", name, log.AUDIT_OUTCOME_SUCCEEDED))


def _decode_token(row: tuple[Value, ...]) -> Token:
    token_id, name, digest, scope, database_id, created_us, expires_us = row
    assert isinstance(digest, bytes), "the table is STRICT"
    assert isinstance(created_us, int), "the table is STRICT"
    assert isinstance(expires_us, int), "the table is STRICT"
    return Token(
        str(token_id), str(name), digest, Scope(str(scope)), str(database_id), created_us, expires_us
    )
