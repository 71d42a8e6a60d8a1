"""Rolls back the transactions of a client that has died. Their primaries see only the gateway's connection."""

from __future__ import annotations

import asyncio
from time import monotonic
from typing import NamedTuple

from raylite.protocol import limits
from raylite.protocol.query import Mode, Query
from raylite.router.query.rollback import rollback_after
from raylite.router.query.router import Router


class _Transaction(NamedTuple):
    router: Router
    rollback: Query
    expires_at: float

    async def roll_back(self) -> None:
        await self.router.forward_query(self.rollback)


class CarriedTransactions:
    """The transactions that may be open, and of which one connection has recently carried a step.

    A transaction's steps can take any connection, so some of these have ended. The primary ignores their rollback.
    """

    def __init__(self) -> None:
        self._by_id: dict[bytes, _Transaction] = {}

    def record(self, router: Router, query: Query, *, is_running: bool) -> None:
        """Note the start or the end of a step that has passed all checks."""
        known = self._by_id.pop(query.transaction, None)
        if query.mode in (Mode.COMMIT, Mode.ROLLBACK) or not (known or is_running):
            return
        seconds = router.config.transaction_idle_seconds + (query.seconds if is_running else 0.0)
        rollback = known.rollback if known else rollback_after(query)
        self._by_id[query.transaction] = _Transaction(router, rollback, monotonic() + seconds)
        if len(self._by_id) > limits.HTTP_REQUESTS // 2:
            del self._by_id[next(iter(self._by_id))]

    async def roll_back(self) -> None:
        """Roll them all back. If that fails, the primary's idle timeout does it."""
        now = monotonic()
        recent = [one for one in self._by_id.values() if one.expires_at > now]
        self._by_id.clear()
        await asyncio.gather(*(one.roll_back() for one in recent), return_exceptions=True)
