"""The default `Authorizer`, which checks raylite's API tokens."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence

from raylite.gateway.http.ports import Leave
from raylite.protocol import limits
from raylite.protocol.errors import DatabaseNotFound, Error, InvalidName, Overloaded, Unreachable
from raylite.protocol.tokens import Scope, Token, parse_token

_MIN_TOKEN_FETCH_INTERVAL_SECONDS = 0.2


class TokenAuthorizer:
    """Checks tokens against a cached list, which it refreshes periodically and when it sees an unknown token.

    If a refresh fails, the cached tokens stay valid. Until the first refresh has succeeded, `check` raises
    the error of the refresh.

    Args:
        fetch: Returns all tokens.
        database_id: Returns the id of the database with a given name or id.
    """

    def __init__(
        self, fetch: Callable[[], Awaitable[Sequence[Token]]], database_id: Callable[[str], Awaitable[str]]
    ) -> None:
        self._fetch_tokens = fetch
        self._look_up_database_id = database_id
        self._tokens: dict[str, Token] = {}
        self._has_fetched = False
        self._fetch_started_at = float("-inf")
        self._fetch_lock = asyncio.Lock()
        self._refresh_waiters: Counter[str] = Counter()

    async def refresh_tokens_periodically(self) -> None:
        """Refresh the cached tokens periodically until cancelled."""
        while True:
            with contextlib.suppress(Error):
                await self._refresh_token_cache()
            await asyncio.sleep(limits.TOKENS_SECONDS)

    async def check(self, token: str, scope: Scope, database: str) -> Leave | None:
        """Grant access if the token is valid and has the scope for the database. Return None to deny access."""
        valid = await self._find_or_fetch_token(token)
        if valid is None or not valid.scope.includes(scope):
            return None
        if valid.database_id in ("", database) or await self._resolves_to_database_id(
            database, valid.database_id
        ):
            return Leave(valid.database_id or database)
        return None

    async def who(self, token: str) -> str:
        """Return the token's name, or "" if the token is not valid."""
        valid = await self._find_or_fetch_token(token)
        return valid.name if valid else ""

    async def _find_or_fetch_token(self, text: str) -> Token | None:
        parts = parse_token(text)
        if parts is not None and parts[0] not in self._tokens:
            await self._refresh_token_cache(parts[0])
        return self.find_valid_token(text)

    def find_valid_token(self, text: str) -> Token | None:
        """Return the cached token that matches the bearer token `text`, or None if it is unknown, wrong or expired."""
        parts = parse_token(text)
        token = self._tokens.get(parts[0]) if parts else None
        return token if parts and token and token.accepts_secret(parts[1], time.time_ns() // 1000) else None

    async def _resolves_to_database_id(self, database: str, database_id: str) -> bool:
        """Return whether a name or id refers to the database with `database_id`.

        Both are looked up, because an undeleted database has a new id, and its former id also still works.
        """
        try:
            return bool(database) and await self._look_up_database_id(
                database
            ) == await self._look_up_database_id(database_id)
        except (DatabaseNotFound, InvalidName):
            return False

    async def _refresh_token_cache(self, token_id: str = "") -> None:
        """Reload the cached API tokens, unless another fetch has started since this call was made.

        Fetches are rate-limited. Raises `Overloaded` if too many distinct tokens wait for a fetch, or if
        waiting requests fill half of the gateway's request slots. Unknown clients therefore cannot take the
        slots of known ones.
        """
        others = self._refresh_waiters.keys() - {token_id}
        if self._refresh_waiters.total() >= limits.HTTP_REQUESTS // 2 or len(others) >= limits.HTTP_STRANGERS:
            waiting = self._refresh_waiters.total()
            raise Overloaded(
                f"too many requests ({waiting}) are waiting for the gateway to validate their tokens", waiting
            )
        called_at = time.monotonic()
        self._refresh_waiters[token_id] += 1
        try:
            async with self._fetch_lock:
                if self._fetch_started_at > called_at:
                    if not self._has_fetched:
                        raise Unreachable("the registry", "the gateway could not load the list of API tokens")
                    return
                await asyncio.sleep(self._fetch_started_at + _MIN_TOKEN_FETCH_INTERVAL_SECONDS - called_at)
                self._fetch_started_at = time.monotonic()
                try:
                    self._tokens = {one.token_id: one for one in await self._fetch_tokens()}
                    self._has_fetched = True
                except Error:
                    if not self._has_fetched:  # report the outage instead of calling the token invalid
                        raise
        finally:
            self._refresh_waiters -= Counter((token_id,))
