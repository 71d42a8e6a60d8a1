"""Runs a transaction that has a longer time limit, and whose program may compute or pause between statements."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from raylite.client.execution.session_order import SessionExecutor
from raylite.client.execution.transactions import TransactionExecutor
from raylite.protocol.config import RANGES_BY_SETTING
from raylite.protocol.errors import Error
from raylite.protocol.query import Mode, Query, Statement
from raylite.router.query import calling_thread

_CHECKS_PER_IDLE_LIMIT: Final = 4
_ABOVE_EVERY_MAXIMUM_SECONDS: Final = RANGES_BY_SETTING["max_transaction_seconds"].maximum + 1.0
"""JSON has no infinity."""


class LongTransactionExecutor(TransactionExecutor):
    """Sends a statement of its own whenever the program has sent none for a while.

    The idle limit stays short. A gateway cannot tell that its client was killed, so a longer one would block the
    database's other writes, and the migration's next run, for that long.
    """

    _keepalive: asyncio.Task[None] | None = None

    def __init__(self, session: SessionExecutor, seconds: float) -> None:
        super().__init__(session)
        self._limit_seconds = min(float(seconds), _ABOVE_EVERY_MAXIMUM_SECONDS)

    def _build_next_query(self, mode: Mode, statements: tuple[Statement, ...], seconds: float) -> Query:
        query = super()._build_next_query(mode, statements, seconds)
        if query.step:
            return query
        calling_thread.call_on_event_loop(self._start_keepalive)
        return replace(query, transaction_seconds=self._limit_seconds)

    def _start_keepalive(self) -> None:
        self._keepalive = self._keepalive or asyncio.create_task(self._keep_open())

    def _release_connection(self) -> None:
        super()._release_connection()
        if self._keepalive is not None:
            calling_thread.call_soon_unless_closed(self._keepalive.get_loop(), self._keepalive.cancel)

    async def _keep_open(self) -> None:
        while not self.has_ended:
            count = self._sent_query_count
            await asyncio.sleep(self.config.transaction_idle_seconds / _CHECKS_PER_IDLE_LIMIT)
            if count == self._sent_query_count and self._query_order_lock.try_acquire():
                try:
                    if self.has_begun and not self._is_commit_sent:
                        with suppress(Error):  # the program's next statement reports a lost transaction
                            await self._send_query(Mode.RUN, (Statement("SELECT 1"),), self._timeout_seconds)
                finally:
                    self._query_order_lock.release()
