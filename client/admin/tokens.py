"""The client's part in the operations on API tokens."""

from __future__ import annotations

from msgspec.structs import asdict

from raylite.client.admin.registry_calls import ask_registry, change_catalogue, look_up
from raylite.client.moments import format_time_us
from raylite.client.runtime import Runtime
from raylite.protocol import operations as ops
from raylite.protocol import tokens
from raylite.protocol.patterns import checked_token_pattern, name_matches_glob
from raylite.runtime.platform.machine import token_hex, wall_us
from raylite.runtime.ports.registry import ListStoredTokens, StoreToken


async def token_target(runtime: Runtime, operation: ops.TokenOperation) -> tuple[str, str]:
    """Return the name and the id of the tokens' database. A pattern, or "" for all, takes the place of both."""
    if operation.pattern:
        return operation.pattern, checked_token_pattern(operation.pattern)
    entry = await look_up(runtime, operation) if operation.database else None
    return (entry.name, entry.database_id) if entry else ("", "")


async def create_token(runtime: Runtime, operation: ops.CreateToken) -> tokens.NewToken:
    """The secret is made here, so that only its digest crosses the cluster's network."""
    database, database_id = await token_target(runtime, operation)
    secret = token_hex(tokens.TOKEN_SECRET_LENGTH_BYTES)
    now_us = wall_us()
    token = tokens.Token(
        token_hex(tokens.TOKEN_ID_BYTES),
        operation.name,
        tokens.secret_digest(secret),
        tokens.parse_scope(operation.scope),
        database_id,
        now_us,
        now_us + round(operation.days * tokens.MICROSECONDS_PER_DAY) if operation.days else 0,
    )
    storing = StoreToken(token, operation.creator_id, operation.replace)
    token = await change_catalogue(runtime, storing, operation.subject)
    details = asdict(_describe_token(token, database))
    return tokens.NewToken(**details, token=tokens.format_token(token.token_id, secret))


async def list_tokens(runtime: Runtime, operation: ops.ListTokens) -> list[tokens.TokenInfo]:
    """Describe a page of tokens."""
    _, database_id = await token_target(runtime, operation)
    page = await ask_registry(runtime, ListStoredTokens(database_id, operation.after, operation.limit))
    # The caller may have access to the pattern alone, and a database may have left it.
    return [
        _describe_token(token, name if name_matches_glob(name, operation.pattern) else "")
        for token, name in page
    ]


def _describe_token(token: tokens.Token, database: str) -> tokens.TokenInfo:
    expires = format_time_us(token.expires_us) if token.expires_us else None
    return tokens.TokenInfo(
        token.name, token.scope, database or token.database_id, format_time_us(token.created_us), expires
    )
