"""Creates, lists and revokes the tokens of the HTTP API."""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterable
from contextlib import suppress

from raylite.client.process import process
from raylite.protocol.errors import DatabaseNotFound, ParameterError
from raylite.protocol.tokens import (
    TOKEN_ID_BYTES,
    TOKEN_SECRET_LENGTH_BYTES,
    Scope,
    Token,
    checked_token_name,  # fmt: skip
    format_token,
    secret_digest,
)
from raylite.runtime.ports.listing import list_databases
from raylite.runtime.ports.rpc import outcome_unknown_if_unreachable

_MAX_DATABASES_TO_LOOK_UP_BY_ID = 100
"""The most databases to look up one by one. For more, reading the catalogue in pages takes fewer calls."""

_MICROSECONDS_PER_DAY = 86_400 * 1_000_000


async def create(name: str, scope: Scope, database: str = "", days: float = 0.0) -> tuple[Token, str]:
    """Create a token. Return it with its secret text, which is not stored anywhere.

    Args:
        name: The token's name.
        scope: The access that the token grants.
        database: The only database for which the token is valid, or "" for all.
        days: The time until the token expires, or 0.0 for never.

    Raises:
        ParameterError: The name or the lifetime is invalid.
        NotAllowed: Another token has the name.
        DatabaseNotFound: The database does not exist.
    """
    if not 0 <= days < float("inf"):
        raise ParameterError(
            f"{days:g} days is not a valid token lifetime",
            "Use a positive number of days, or 0 for a token that never expires.",
        )
    database_id = ""
    if database:
        entry = await process.peers.registry_proxy().lookup(database)
        database_id = entry.database_id
    secret = secrets.token_hex(TOKEN_SECRET_LENGTH_BYTES)
    now_us = time.time_ns() // 1000
    expires_us = now_us + round(days * _MICROSECONDS_PER_DAY) if days else 0
    token = Token(
        secrets.token_hex(TOKEN_ID_BYTES),
        checked_token_name(name),
        secret_digest(secret),
        scope,
        database_id,
        now_us,
        expires_us,
    )
    with outcome_unknown_if_unreachable(f"token {name!r}"):
        await process.peers.registry_proxy().add_api_token(token)
    return token, format_token(token.token_id, secret)


async def list_api_tokens() -> list[Token]:
    """Return all tokens, sorted by name."""
    return await process.peers.registry_proxy().tokens()


async def revoke(name: str) -> None:
    """Revoke the API token with this name. Raises `NotAllowed` if there is none.

    Each gateway rejects the token once it has refreshed its cached list of tokens.
    """
    with outcome_unknown_if_unreachable(f"token {name!r}"):
        await process.peers.registry_proxy().revoke_api_token(name)


async def token_database_names_by_id(tokens: Iterable[Token]) -> dict[str, str]:
    """Return the names, by database id, of the databases to which these API tokens are restricted.

    Deleted databases are left out. The result may also include other databases.
    """
    ids = sorted({one.database_id for one in tokens if one.database_id})
    if len(ids) > _MAX_DATABASES_TO_LOOK_UP_BY_ID:
        return {one.database_id: one.name for one in await list_databases(process.peers.call)}
    names: dict[str, str] = {}
    for database_id in ids:
        with suppress(DatabaseNotFound):
            entry = await process.peers.registry_proxy().lookup(database_id)
            names[entry.database_id] = entry.name
    return names
