"""The blocking API for an interactive transaction."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from types import TracebackType
from typing import Self

from raylite.client.execution.results import Result
from raylite.client.sessions import AsyncTransaction
from raylite.client.sync.base import call_soon_in_background
from raylite.client.sync.queries import BlockingQueryMethods
from raylite.client.sync.statement import Statement
from raylite.protocol import limits
from raylite.protocol.errors import OutcomeUnknown, TransactionLost
from raylite.protocol.query import Answer, Mode
from raylite.protocol.query import Statement as SqlStatement
from raylite.router.background import background
from raylite.runtime.platform.signals import reraise_if_from_signal_handler


class Transaction(BlockingQueryMethods):
    """An interactive, serializable transaction, created by `Database.transaction` or `Session.transaction`.

    As a context manager, the transaction commits at the end of the block, or rolls back if the block raises an
    exception. The transaction starts on the primary with its first statement, even if that statement is a read. Other
    writes to the database wait until the transaction finishes, unless it is read-only.

    After an SQL error, such as a constraint violation, only the failed statement is rolled back, unless the statement
    uses `OR ROLLBACK`. raylite rolls back the whole transaction after a failover, after 60 seconds in total, or after
    10 idle seconds. The next statement or the commit then raises `TransactionLost`. Use `Database.run_transaction` to
    retry such a transaction automatically. Only the commit can raise `OutcomeUnknown`.

    If the block calls `commit` and then fails with an `Error` that reports that nothing was applied, the block raises
    `PartlyApplied` instead, or `OutcomeUnknown` if the commit's outcome is unknown.
    """

    def __init__(self, inner: AsyncTransaction, seconds: float) -> None:
        super().__init__(inner._executor, seconds)
        self._inner = inner

    def __repr__(self) -> str:
        return repr(self._inner)

    def __del__(self) -> None:
        """Roll back an abandoned transaction at once, because other writes wait for it."""
        # An interrupt can leave the object half constructed.
        if hasattr(self, "_inner") and not self._inner.is_over:
            call_soon_in_background(self._inner._leave)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._inner.is_over:
            self._inner._executor.raise_if_failed_after_commit(error)
        elif kind is None:
            self.commit()
        elif issubclass(kind, Exception) or not self._inner._executor.rollback_seconds:
            self.rollback()
        else:  # Ctrl-C must neither wait for the quorum nor become a retryable error
            call_soon_in_background(self._inner._leave)

    def prepare(self, sql: str) -> Statement:
        """Create a statement that runs in this transaction. `SAVEPOINT`, `RELEASE` and `ROLLBACK TO` are allowed.

        See `Database.prepare` for the arguments and errors.
        """
        return Statement(self._inner.prepare(sql), self._seconds)

    def batch(self, statements: Iterable[Statement | str], *, timeout: float | None = None) -> list[Result]:
        """Run several statements atomically in this transaction, and return one result for each statement.

        After an SQL error, the batch is rolled back and the transaction stays open. See `Database.batch` for the
        arguments and errors.
        """
        return self._run_statement_batch(statements, timeout)

    def _answer(self, texts: Sequence[SqlStatement], *, mode: Mode, timeout: float | None = None) -> Answer:
        """Run statements in this transaction and return the raw response."""
        return self._run_blocking(partial(self._run_query_async, mode, texts), timeout).answer

    def commit(self, *, timeout: float | None = None) -> None:
        """Commit the transaction. The transaction cannot be used afterwards, even if the commit fails.

        Args:
            timeout: The time limit for the commit, in seconds. The default is 30.

        Raises:
            TransactionLost: The transaction was rolled back, and none of its writes were applied.
            ConstraintError: The transaction violated a deferred foreign key and was rolled back.
            OutcomeUnknown: The transaction may or may not have been committed.
            ParameterError: `commit` or `rollback` was already called.
        """
        seconds = self._resolve_timeout(timeout)
        background.run(
            self._inner.commit(timeout=seconds),
            seconds + limits.SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS,
            eager=True,
        )

    def rollback(self) -> None:
        """Roll back the transaction. Do nothing if `commit` or `rollback` was already called.

        Raises:
            TransactionLost: The transaction is speculative, and what it read may have been lost.
        """
        if background.is_caller_on_loop_thread:
            # Called by a finalizer, which can interrupt any code on the loop.
            background.loop.call_soon(self._inner._leave)
            return
        executor = self._inner._executor
        seconds = executor.rollback_seconds
        try:
            background.run(self._inner.rollback(), seconds + limits.SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS)
        except OutcomeUnknown as error:
            # The loop is blocked or has ended; without COMMIT, nothing is applied.
            call_soon_in_background(self._inner._leave)
            reraise_if_from_signal_handler(error)
            if seconds:
                raise TransactionLost(executor.database_name, error.reason) from None
