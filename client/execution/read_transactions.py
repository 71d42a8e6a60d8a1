"""Runs the queries of a read-only transaction, which reads one snapshot and blocks no write."""

from __future__ import annotations

from raylite.client.execution.results import TimedQueryResponse, response_or_raise
from raylite.client.execution.session_order import SessionExecutor
from raylite.client.execution.transactions import TransactionExecutor
from raylite.protocol.errors import TransactionLost
from raylite.protocol.query import ANY_REPLICA, Mode, Query, Statement


class ReadTransactionExecutor(TransactionExecutor):
    """A transaction whose queries take the read path, so they are retried and never have an unknown outcome.

    The first query that succeeds takes the snapshot. The later ones name it by the bookmark of that response.
    With `anywhere`, that query goes where the session's next read would, and otherwise to the primary.
    """

    _snapshot_bookmark = _replica = ""

    def __init__(self, session: SessionExecutor, *, anywhere: bool = False) -> None:
        super().__init__(session)
        self._may_use_replica = anywhere

    async def commit(self, seconds: float | None) -> None:
        """End the transaction after its earlier queries. A quorum has already confirmed what they read."""
        try:
            if not self._query_order_lock.try_acquire():
                await self._query_order_lock.acquire(seconds or self._timeout_seconds)
            self._query_order_lock.release()
            self._raise_unless_open()
        finally:
            self.roll_back()

    def _build_next_query(self, mode: Mode, statements: tuple[Statement, ...], seconds: float) -> Query:
        session = self._session
        if not self._sent_query_count:
            self._replica = ANY_REPLICA if self._may_use_replica and not session.state.needs_primary else ""
        self._sent_query_count += 1
        return Query(
            self.database_id, mode, statements, self._snapshot_bookmark or session.state.text, seconds, primary=True,
            transaction=self._id, step=self._sent_query_count - 1, only_reads=session.only_reads,
            recalls=session.recalls, expect_read=True, replica=self._replica,
        )  # fmt: skip

    async def _send_query(
        self, mode: Mode, statements: tuple[Statement, ...], seconds: float
    ) -> TimedQueryResponse:
        self._raise_unless_open()
        try:
            reply = await self.router.run_query(self._build_next_query(mode, statements, seconds))
            if not self._snapshot_bookmark:  # later, it could cancel the session's need to ask the primary
                self._session.advance_bookmark(reply.answer.bookmark)
            response = response_or_raise(reply, mode, statements)
        except BaseException as error:
            if isinstance(error, TransactionLost):
                self.abort(error.reason)
                raise TransactionLost(self.database_name, error.reason) from None
            if not self._snapshot_bookmark:
                self._send_rollback()
                self._start_over()
            raise
        self._snapshot_bookmark = response.answer.bookmark
        self._replica = "" if response.answer.primary else response.answer.served_by
        return response
