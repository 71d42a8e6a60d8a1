"""The catalogue's table of API tokens, and the log of its changes, which triggers keep."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.actors.registry.dispatch import Needs, handles
from raylite.protocol import limits
from raylite.protocol.errors import NotAllowed, Unauthorized
from raylite.protocol.errors.name_rules import is_database_id
from raylite.protocol.operations import RevokeToken
from raylite.protocol.patterns import is_glob_pattern
from raylite.protocol.query import Statement, Value
from raylite.protocol.tokens import Scope, Token, TokenChanges
from raylite.runtime.platform import log
from raylite.runtime.ports.registry import GetTokenChanges, ListStoredTokens, StoreToken

_COLUMNS: Final = (
    "tokens.id, tokens.name, digest, scope, database_id, tokens.created_us, expires_us, creator_pattern"
)
_CURRENT_ID: Final = (
    "coalesce((SELECT nullif(became, '') FROM former WHERE former.id = database_id), database_id)"
)
"""A token keeps the id that its database had at the time. An undeleted database has a new one."""
_DATABASE_NAME: Final = f"(SELECT name FROM databases WHERE databases.id = {_CURRENT_ID})"
_HAS_DATABASE_ID: Final = "database_id GLOB '?*' AND database_id NOT GLOB '*[*?[]*'"
"""The token is for one database, and not for a pattern or for all."""


def _selected_by(database_id: str) -> str:
    """Return the condition for the tokens of `?1`. Those of a pattern include the tokens that they have created."""
    if is_glob_pattern(database_id):
        return "?1 IN (database_id, creator_pattern)"
    if database_id:
        return "database_id IN (SELECT ?1 UNION ALL SELECT id FROM former WHERE became = ?1)"
    return "?1 = ''"


def _created_by(name: str) -> str:
    """Return the condition for the names that begin with an SQL expression and "/", which sorts just before "0"."""
    return f"(name > {name} || '/' AND name < {name} || '0')"


_OBSTACLE: Final = f"""CASE
    WHEN EXISTS (SELECT 1 FROM tokens WHERE id = ?1) THEN 'stored'
    WHEN ?8 != '' AND NOT EXISTS (SELECT 1 FROM tokens WHERE id = ?8) THEN 'revoked'
    WHEN EXISTS (SELECT 1 FROM tokens WHERE name = ?2) THEN (
        SELECT CASE
            WHEN {_HAS_DATABASE_ID} AND {_DATABASE_NAME} IS NULL THEN NULL
            WHEN {_CURRENT_ID} != ?5 THEN 'taken elsewhere'
            WHEN NOT ?9 THEN 'taken'
        END FROM tokens WHERE name = ?2)
    WHEN (SELECT count(*) FROM tokens WHERE {_created_by("?10")}) >= ?11 THEN 'too many derived'
    WHEN (SELECT count(*) FROM tokens) >= ?12 THEN 'too many'
END"""
"""Why a token is not inserted, or NULL. The insert checks this itself, so that it cannot race with a revocation."""


class TokenStore:
    """Reads and writes API tokens. A write is durable when its method returns."""

    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue = catalogue

    @handles(StoreToken, Needs.CURRENT_SYSTEM)
    async def add(self, operation: StoreToken) -> Token:
        token, creator_id, replaces = operation.token, operation.creator_id, operation.replaces
        if creator_id:
            token = (await self._get_creator(creator_id)).derive(token)
        values = (
            token.token_id, token.name, token.digest, token.scope.value, token.database_id, token.created_us,
            token.expires_us, creator_id, int(replaces), token.owner, limits.DERIVED_TOKENS, limits.TOKENS,
            token.creator_pattern,
        )  # fmt: skip
        ((outcome,),) = await self._catalogue.run_statements(
            # Expired tokens make room. If they only stopped counting, one tenant could fill the table with them.
            Statement(
                f"DELETE FROM tokens WHERE {_created_by('?1')} AND expires_us BETWEEN 1 AND ?2"
                f" AND (SELECT count(*) FROM tokens WHERE {_created_by('?1')}) >= ?3",
                (token.owner, token.created_us, limits.DERIVED_TOKENS),
            ),
            Statement(
                "INSERT INTO tokens (id, name, digest, scope, database_id, created_us, expires_us, creator_pattern)"
                f" SELECT ?1, ?2, ?3, ?4, ?5, ?6, ?7, ?13 WHERE {_OBSTACLE} IS NULL"
                " ON CONFLICT (name) DO UPDATE"
                " SET id = ?1, digest = ?3, scope = ?4, database_id = ?5, created_us = ?6, expires_us = ?7,"
                " creator_pattern = ?13",
                values,
            ),
            Statement(
                f"DELETE FROM tokens WHERE {_created_by('?2')} AND EXISTS (SELECT 1 FROM tokens WHERE id = ?1)",
                values[:2],
            ),
            Statement(f"SELECT {_OBSTACLE}", values[:-1]),
        )
        second = f"creating a second token named {token.name!r}"
        match outcome:
            case "revoked":
                raise _creator_revoked()
            case "taken":
                raise NotAllowed(second, "Choose another name, or replace or revoke the existing token.")
            case "taken elsewhere":
                raise NotAllowed(
                    second, "Choose another name. The existing token is not for the same database."
                )
            case "too many derived":
                what = f"creating more than {limits.DERIVED_TOKENS:,} tokens from {token.owner!r}"
                raise NotAllowed(what, "Revoke unused tokens first.")
            case "too many":
                raise NotAllowed(
                    f"creating more than {limits.TOKENS:,} tokens", "Revoke unused tokens first."
                )
        log.write_audit_record(log.AuditRecord("", "create token", token.name, log.AUDIT_OUTCOME_SUCCEEDED))
        return token

    async def _get_creator(self, token_id: str) -> Token:
        select = f"SELECT {_COLUMNS}, {_CURRENT_ID} FROM tokens WHERE id = ?"
        for row in await self._catalogue.run_statement(select, token_id):
            return replace(_decode_token(row), database_id=str(row[-1]))
        raise _creator_revoked()

    @handles(ListStoredTokens, Needs.QUORUM)
    async def list_page(self, operation: ListStoredTokens) -> list[tuple[Token, str]]:
        database_id = operation.database_id
        name = "+name" if is_database_id(database_id) else "name"  # the index of the ids finds fewer rows
        rows = await self._catalogue.run_statement(
            f"SELECT {_COLUMNS}, {_DATABASE_NAME} FROM tokens"
            f" WHERE {_selected_by(database_id)} AND {name} > ?2 ORDER BY name LIMIT ?3",
            database_id,
            operation.after,
            operation.limit,
        )
        return [(_decode_token(row), str(row[-1] or "")) for row in rows]

    @handles(GetTokenChanges, Needs.QUORUM)
    async def changes(self, operation: GetTokenChanges) -> TokenChanges:
        cursor = operation.cursor
        rows = await self._catalogue.run_statement(
            f"SELECT number, stamp, token_changes.id, {_COLUMNS} FROM token_changes LEFT JOIN tokens USING (id)"
            " WHERE number >= coalesce((SELECT number FROM token_changes WHERE number = ? AND stamp = ?),"
            " (SELECT max(number) FROM token_changes)) ORDER BY number",
            *(cursor or (None, None)),
        )
        number, stamp, *_ = rows[-1]
        assert isinstance(number, int), "the table is STRICT"
        assert isinstance(stamp, int), "the table is STRICT"
        if cursor is None or tuple(rows[0][:2]) != tuple(cursor):
            return TokenChanges((number, stamp), None)
        changed = {str(row[2]): _decode_token(row[3:]) if row[3] else None for row in rows[1:]}
        return TokenChanges((number, stamp), changed)

    @handles(RevokeToken, Needs.QUORUM)  # a replaced system still serves reads to its tokens
    async def revoke(self, operation: RevokeToken) -> None:
        """Delete a token and those derived from it. `database_id` can also be a pattern.

        Raises `NotAllowed` if there is none, none for `database_id`, or none from the time `created_ms`.
        """
        name, database_id, created_ms = operation.name, operation.database_id, operation.created_ms
        deleted = await self._catalogue.run_statement(
            f"DELETE FROM tokens WHERE (name = ?2 OR {_created_by('?2')})"
            f" AND EXISTS (SELECT 1 FROM tokens WHERE name = ?2 AND {_selected_by(database_id)}"
            " AND ?3 IN (0, created_us / 1000)) RETURNING name",
            database_id,
            name,
            created_ms,
        )
        if not deleted and created_ms:
            raise NotAllowed(
                f"revoking the token {name!r}, which has been revoked or replaced", "List the tokens again."
            )
        if not deleted:
            raise NotAllowed(
                f"revoking the unknown token {name!r}", "List the tokens to see their full names."
            )
        for (one,) in deleted:
            log.write_audit_record(log.AuditRecord("", "revoke token", str(one), log.AUDIT_OUTCOME_SUCCEEDED))


def _creator_revoked() -> Unauthorized:
    return Unauthorized("the gateway", "the token was revoked", "Use another token.")


def _decode_token(row: Sequence[Value]) -> Token:
    token_id, name, digest, scope, database_id, created_us, expires_us, creator_pattern = row[:8]
    assert isinstance(digest, bytes), "the table is STRICT"
    assert isinstance(created_us, int), "the table is STRICT"
    assert isinstance(expires_us, int), "the table is STRICT"
    return Token(
        str(token_id),
        str(name),
        digest,
        Scope(str(scope)),
        str(database_id),
        created_us,
        expires_us,
        str(creator_pattern),
    )
