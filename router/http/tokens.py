"""Who may do what: an `Authorizer` that knows the system's tokens."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence

from raylite.policies import limits
from raylite.policies.errors import DatabaseNotFound, Error, InvalidName, Overloaded, Unreachable
from raylite.policies.tokens import Scope, Token, parts_of
from raylite.router.http.ports import Leave

_SOONEST_SECONDS = 0.2


class TokenAuthorizer:
    """Learns again and again which tokens there are, and at once if it does not know one.

    fetch: all tokens; database_id: of the database of this name or id. While they cannot be fetched, those that were
    known stay valid; before any were, `check` raises why.
    """

    def __init__(
        self,
        fetch: Callable[[], Awaitable[Sequence[Token]]],
        database_id: Callable[[str], Awaitable[str]],
    ) -> None:
        self._fetch, self._database_id = fetch, database_id
        self._known: dict[str, Token] = {}
        self._has_fetched = False
        self._began_at = float("-inf")
        self._fetching = asyncio.Lock()
        self._waiting: Counter[str] = Counter()

    async def follow(self) -> None:
        """Goes on learning until it is cancelled."""
        while True:
            with contextlib.suppress(Error):
                await self._learn()
            await asyncio.sleep(limits.TOKENS_SECONDS)

    async def check(self, token: str, scope: Scope, database: str) -> Leave | None:
        """See `Authorizer`."""
        parts = parts_of(token)
        if parts is not None and parts[0] not in self._known:
            await self._learn(parts[0])
        held = self.holder(token)
        if held is None or not held.scope.includes(scope):
            return None
        if held.database_id in ("", database) or await self._is(database, held.database_id):
            return Leave(held.database_id or database)
        return None

    async def who(self, token: str) -> str:
        """See `Authorizer`."""
        held = self.holder(token)
        return held.name if held else ""

    def holder(self, text: str) -> Token | None:
        """The valid token of this text, if it is known by now."""
        parts = parts_of(text)
        token = self._known.get(parts[0]) if parts else None
        return token if parts and token and token.proves(parts[1], time.time_ns() // 1000) else None

    async def _is(self, database: str, database_id: str) -> bool:
        """Whether these are one; who was deleted and is back has another id, and is found by the former one, too."""
        try:
            return bool(database) and await self._database_id(database) == await self._database_id(
                database_id
            )
        except (DatabaseNotFound, InvalidName):
            return False

    async def _learn(self, token_id: str = "") -> None:
        """Fetches, unless somebody else has begun to since this was called; not too often.

        Raises `Overloaded` if many wait for that: strangers must not take the places of those who are known. Requests
        with one token count as one, as long as they leave half of the places to others.
        """
        others = self._waiting.keys() - {token_id}
        if self._waiting.total() >= limits.HTTP_REQUESTS // 2 or len(others) >= limits.HTTP_STRANGERS:
            waiting = self._waiting.total()
            raise Overloaded(
                f"too many requests ({waiting}) are waiting for the gateway to validate their tokens",
                waiting,
            )
        called_at = time.monotonic()
        self._waiting[token_id] += 1
        try:
            async with self._fetching:
                if self._began_at > called_at:
                    if not self._has_fetched:
                        raise Unreachable("the registry", "the gateway could not load the list of API tokens")
                    return
                await asyncio.sleep(self._began_at + _SOONEST_SECONDS - called_at)
                self._began_at = time.monotonic()
                try:
                    self._known = {one.token_id: one for one in await self._fetch()}
                    self._has_fetched = True
                except Error:
                    if not self._has_fetched:  # nobody's token is wrong for that
                        raise
        finally:
            self._waiting -= Counter((token_id,))
