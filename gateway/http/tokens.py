"""The default `Authorizer`, which checks raylite's API tokens."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import time
from collections import Counter
from typing import Final, Protocol

from starlette.requests import Request

from raylite.gateway.http.ports import Authorizer, DatabaseFinder, Leave, PatternLeave
from raylite.gateway.http.reading import bearer_token
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import DatabaseNotFound, Error, InvalidName, Overloaded, Unreachable
from raylite.protocol.errors.name_rules import is_database_id
from raylite.protocol.patterns import is_glob_pattern, is_token_pattern, name_matches_glob, pattern_contains
from raylite.protocol.tokens import Scope, Token, TokenCursor, parse_token
from raylite.runtime.platform.work_queue import WorkQueue
from raylite.runtime.ports.registry import GetTokenChanges, ListStoredTokens, RegistryPort

_MIN_TOKEN_FETCH_INTERVAL_SECONDS: Final = 0.02
_POLL_FRACTION: Final = 0.75
"""The part of `TOKENS_SECONDS` between two fetches. The rest is for the fetch."""
_ROOT_TOKEN: Final = Token("", "local", b"", Scope.ADMIN, "", 0)


class DatabaseLookup(DatabaseFinder, Protocol):
    """Finds a database by its name, its id or a former id. Each method raises `DatabaseNotFound` if there is none."""

    async def look_up_database_id(self, name: str) -> str:
        """Return the database's id, from a cache if possible."""

    async def lookup(self, name: str) -> DatabaseEntry:
        """Return the database's current entry, from the registry."""


class TokenAuthorizer:
    """Checks tokens against its copy of all tokens. It fetches their changes periodically, and for an unknown token.

    If a refresh fails, the cached tokens stay valid. Until the first refresh has succeeded, `check` raises
    the error of the refresh.

    Args:
        registry: Has the tokens.
        databases: Finds the databases that requests and tokens name.
        root_token: Any text that has all rights without being stored, or "".
    """

    def __init__(
        self,
        registry: RegistryPort,
        databases: DatabaseLookup,
        root_token: str = "",
    ) -> None:
        self._registry = registry
        self._databases = databases
        self._root_token = root_token.encode()
        self._tokens: dict[str, Token] = {}
        self._verified: dict[str, Token] = {}  # by their text, since the last fetch
        self._cursor: TokenCursor | None = None
        self._fetch_started_at = float("-inf")
        self._fetch_lock = asyncio.Lock()
        self._refresh_waiters: Counter[str] = Counter()

    def refresh_periodically(self, jobs: WorkQueue) -> None:
        """Start the job that refreshes the cached tokens."""
        failure = "could not refresh the API tokens, so revoked ones may still work"
        jobs.every(limits.TOKENS_SECONDS * _POLL_FRACTION, self._refresh_token_cache, failure)

    async def refresh(self) -> None:
        """Apply the changes up to now, if the registry responds."""
        with contextlib.suppress(Error):
            await self._refresh_token_cache()

    async def check(self, token: str, scope: Scope, database: str, *, is_cached: bool = True) -> Leave | None:
        """Grant access if the token is valid and has the scope for the database. Return None to deny access.

        Args:
            token: The bearer token.
            scope: The access that the request needs.
            database: A name, an id, a pattern of names, or "" for all databases.
            is_cached: Whether a cached route may tell the name that must match the token's pattern.
        """
        valid = self.find_valid_token(token) or await self._fetch_token(token)
        if valid is None or not valid.scope.includes(scope):
            return None
        if valid.pattern:
            return await self._check_pattern(valid, database, is_cached)
        if valid.database_id in ("", database) or await self._resolves_to_database_id(
            database, valid.database_id
        ):
            return Leave(valid.database_id or database)
        return None

    async def who(self, token: str) -> str:
        """Return the name of the token's owner, or "" if the token is not valid."""
        valid = self.find_valid_token(token) or await self._fetch_token(token)
        return valid.owner if valid else ""

    async def _fetch_token(self, text: str) -> Token | None:
        if (parts := parse_token(text)) and parts[0] not in self._tokens:
            await self._refresh_token_cache(parts[0])
            return self.find_valid_token(text)
        return None

    def find_valid_token(self, text: str) -> Token | None:
        """Return the cached token that matches the bearer token `text`, or None if it is unknown, wrong or expired."""
        if (token := self._verified.get(text)) and not 0 < token.expires_us <= time.time_ns() // 1000:
            return token
        if self._root_token and hmac.compare_digest(text.encode(), self._root_token):
            return _ROOT_TOKEN
        parts = parse_token(text)
        token = self._tokens.get(parts[0]) if parts else None
        if parts and token and token.accepts_secret(parts[1], time.time_ns() // 1000):
            return self._verified.setdefault(text, token)
        return None

    async def _check_pattern(self, token: Token, database: str, is_cached: bool) -> PatternLeave | None:
        """Grant access if the database's name matches the token's pattern. The `Leave` has the database's id."""
        pattern = token.pattern
        if is_glob_pattern(database):
            is_covered = (
                token.is_for_pattern and is_token_pattern(database) and pattern_contains(pattern, database)
            )
            return PatternLeave(database, pattern) if is_covered else None
        is_id = is_database_id(database)
        if not database or not (is_id or name_matches_glob(database, pattern)):
            return None
        try:
            name, database_id = await self._name_and_id(database, is_cached)
        except (DatabaseNotFound, InvalidName):
            return PatternLeave(database, pattern, True) if token.is_for_pattern and not is_id else None
        is_covered = name_matches_glob(name, pattern) and (
            token.is_for_pattern
            or token.database_id == database_id
            or await self._resolves_to_database_id(database_id, token.database_id)
        )
        return PatternLeave(database_id, pattern) if is_covered else None

    async def _name_and_id(self, database: str, is_cached: bool) -> tuple[str, str]:
        if is_cached:
            target = await self._databases.find_query_target(database)
            return target.router.name, target.database_id
        entry = await self._databases.lookup(database)
        return entry.name, entry.database_id

    async def _resolves_to_database_id(self, database: str, database_id: str) -> bool:
        """Return whether a name or id refers to the database with `database_id`.

        An undeleted database has a new id, and its former id also still works.
        """
        try:
            found = database and await self._databases.look_up_database_id(database)
            return bool(found) and (
                found == database_id or found == await self._databases.look_up_database_id(database_id)
            )
        except (DatabaseNotFound, InvalidName):
            return False

    async def _refresh_token_cache(self, token_id: str = "") -> None:
        """Update the cached API tokens, unless another fetch has started since this call was made.

        Fetches are rate-limited. Raises `Overloaded` if too many distinct tokens wait for a fetch, or if
        waiting requests fill half of the gateway's request slots. Unknown clients therefore cannot take the
        slots of known ones. The gateway's own refresh has no `token_id`, and is never refused.
        """
        # Before the first fetch, every tenant is unknown.
        others = self._refresh_waiters.keys() - {token_id} if self._cursor else ()
        waiting = self._refresh_waiters.total()
        if token_id and (waiting >= limits.HTTP_REQUESTS // 2 or len(others) >= limits.HTTP_STRANGERS):
            raise Overloaded(
                f"too many requests ({waiting}) are waiting for the gateway to validate their tokens", waiting
            )
        called_at = time.monotonic()
        self._refresh_waiters[token_id] += 1
        try:
            async with self._fetch_lock:
                if self._fetch_started_at > called_at:
                    if self._cursor is None:
                        raise Unreachable("the registry", "the gateway could not load the list of API tokens")
                    return
                await asyncio.sleep(self._fetch_started_at + _MIN_TOKEN_FETCH_INTERVAL_SECONDS - called_at)
                self._fetch_started_at = time.monotonic()
                try:
                    await self._fetch_changes()
                except Error:
                    # A request gets the error only before the first fetch, when a valid token is unknown too.
                    if self._cursor is None or not token_id:
                        raise
        finally:
            if left := self._refresh_waiters.pop(token_id) - 1:
                self._refresh_waiters[token_id] = left

    async def _fetch_changes(self) -> None:
        changes = await self._registry.perform(GetTokenChanges(self._cursor))
        if changes.changed is None:
            # A change between two pages comes after the cursor, so the next fetch applies it.
            found: dict[str, Token] = {}
            after = ""
            while page := await self._registry.perform(ListStoredTokens("", after, limits.TOKENS_PER_PAGE)):
                found |= {token.token_id: token for token, _ in page}
                after = page[-1][0].name
            self._tokens = found
        for token_id, token in (changes.changed or {}).items():
            if token is None:
                self._tokens.pop(token_id, None)
            else:
                self._tokens[token_id] = token
        self._verified.clear()
        self._cursor = changes.cursor


def token_of(request: Request, authorizer: Authorizer) -> Token | None:
    """Return a request's valid API token. Return None if it has none, or if the gateway has another authorizer."""
    return (
        authorizer.find_valid_token(bearer_token(request))
        if isinstance(authorizer, TokenAuthorizer)
        else None
    )
