"""Runs the queries of an interactive transaction.

A transaction runs on the primary, where other writes wait until it ends. COMMIT is an ordinary write: if its response
is lost, it is sent again with the same idempotency key and applied at most once.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final, NoReturn

from raylite.client.execution.parameters import resolve_timeout_seconds
from raylite.client.execution.results import TimedQueryResponse, response_or_raise
from raylite.client.execution.session_lock import SessionLock
from raylite.client.execution.session_order import SessionExecutor, last_rowid_and_changes_after_query
from raylite.protocol import limits
from raylite.protocol.errors import (
    ConstraintError,
    Error,
    Invalid,
    NotAllowed,
    OutcomeUnknown,
    ParameterError,
    PartlyApplied,
    TransactionLost,
)
from raylite.protocol.query import Answer, Failure, Mode, Query, SpeculativeQuery, Statement
from raylite.router.query import calling_thread
from raylite.router.query.request import QueryRequest
from raylite.router.query.write import RevocableWritePermit
from raylite.runtime.platform import machine

_TRANSACTION_ID_BYTES: Final = 16
_SQLITE_CONSTRAINT_FOREIGNKEY: Final = 787


class TransactionExecutor:
    """Runs the queries of one interactive transaction on the primary, one at a time and in order.

    The first query begins the transaction. Each response advances the bookmark of `session`, so that
    the session's later reads are never older than the transaction's.

    Attributes:
        was_rolled_back_on_conflict: Whether a statement has ended the transaction, as with `OR ROLLBACK`.
        _abort_error: The error for later queries, once the transaction can no longer commit.
        _has_applied_writes: Whether COMMIT has applied any write, or None while that is unknown.
        _has_unconfirmed_results: Whether the caller has speculative results, and does not yet know if they were lost.
    """

    _has_applied_writes: bool | None = False
    _has_unconfirmed_results = _has_deferred_violation = False
    was_rolled_back_on_conflict = False
    _first_request: QueryRequest | None = None

    def __init__(self, session: SessionExecutor, *, speculative: bool = False) -> None:
        self._is_speculative = speculative
        self.router = session.router
        self._timeout_seconds = session.seconds
        self._session = session
        self.database_id = session.database_id
        self.config = session.config
        self.database_name = session.router.name
        self._id = machine.current_machine.secure_random_bytes(_TRANSACTION_ID_BYTES)
        self._sent_query_count = 0
        self._query_order_lock = SessionLock(self.database_name, "transaction")
        self._abort_error: Error | None = None
        self._interruption = TransactionLost(self.router.name, "the client interrupted a running statement")
        self.has_ended = self._is_commit_sent = False

    @property
    def has_begun(self) -> bool:
        """Whether the primary may have the transaction's first query."""
        return self._sent_query_count > 0

    @property
    def rollback_seconds(self) -> float:
        """How long `roll_back_and_confirm` may wait for the primary."""
        return self._timeout_seconds if self._has_unconfirmed_results else 0.0

    def __reduce__(self) -> NoReturn:
        raise NotAllowed(
            "pickling a transaction or one of its statements",
            "A transaction cannot leave its process. Commit it, and pass the database or session instead.",
        )

    def try_read_on_calling_thread(
        self, mode: Mode, statements: tuple[Statement, ...], seconds: float
    ) -> TimedQueryResponse | None:
        """Return None, which tells the caller to send the read through `run_query`.

        A transaction's reads must run on its connection at the primary.
        """
        return None

    async def run_query(
        self,
        mode: Mode,
        statements: tuple[Statement, ...],
        seconds: float | None,
        permit: RevocableWritePermit | None = None,
    ) -> TimedQueryResponse:
        """Run a query in the transaction. See `QueryExecutor.run_query`.

        After an SQL error, only the statement is rolled back. Any other error, or a cancellation, rolls back the whole
        transaction. If the first statement could not run, its own error is raised and the transaction has not begun.
        Only COMMIT can raise `OutcomeUnknown`, so `permit` is not used.
        """
        left = resolve_timeout_seconds(seconds, self._timeout_seconds, self.config)
        if not self._query_order_lock.try_acquire():
            left = max(0.001, await self._query_order_lock.acquire(left))
        try:
            if self._session.doubts and not (self._sent_query_count or self.has_ended or self._abort_error):
                left = await self._session.resolve_in_doubt_writes(left)
            return await self._send_query(mode, statements, left)
        finally:
            self._query_order_lock.release()

    def abort(self, reason: str) -> None:
        """Roll back, so that later queries and the commit raise `TransactionLost`."""
        if not self.has_ended and not self._is_commit_sent:
            self._send_rollback()
            self._abort_error = TransactionLost(self.router.name, reason)

    def check_deferred_constraints(self) -> None:
        """Raise the `ConstraintError` with which `commit` would fail, but keep the transaction open as SQLite does.

        This sends nothing, because the response to each statement says whether a violation remains.
        """
        if self._has_deferred_violation and self._abort_error is None:
            raise ConstraintError("FOREIGN KEY constraint failed", _SQLITE_CONSTRAINT_FOREIGNKEY)

    async def commit(self, seconds: float | None) -> None:
        """Commit the transaction, which is then over even if the commit fails. An empty transaction sends nothing."""
        if self.has_ended and self._has_applied_writes is None:
            raise OutcomeUnknown(self.database_name, "an earlier commit of this transaction got no response")
        try:
            if self._sent_query_count or self.has_ended or self._abort_error:
                await self.run_query(Mode.COMMIT, (Statement("COMMIT"),), seconds)
        finally:
            if not self._is_commit_sent:
                # The transaction was already lost, or the commit timed out before it was sent.
                self._send_rollback()
            self.has_ended = True
            self._release_connection()

    def raise_if_failed_after_commit(self, raised: BaseException | None) -> None:
        """Keep an error that was raised after the commit from suggesting that nothing was written.

        `raised` is the exception that ends the transaction's `with` block. If its `may_have_applied` is false,
        raise `PartlyApplied` if the transaction has committed writes, and `OutcomeUnknown` if it may have.
        """
        if (
            self._has_applied_writes is False
            or (not_applied := find_error_claiming_no_writes(raised)) is None
        ):
            return
        if self._has_applied_writes is None:
            reason = (
                f"the transaction's commit got no response, and a later call failed: {not_applied.summary}"
            )
            raise OutcomeUnknown(self.database_name, reason) from raised
        kept = "The transaction was committed before this error."
        raise PartlyApplied(type(not_applied).__name__, not_applied.summary, kept) from raised

    async def roll_back_and_confirm(self) -> None:
        """Roll back. Raise `TransactionLost` unless a quorum confirms the speculative results, if there are any."""
        try:
            if self._has_unconfirmed_results and not self.has_ended:
                await self.run_query(Mode.ROLLBACK, (Statement("ROLLBACK"),), None)
                self.has_ended = True
        finally:
            self.roll_back()

    def roll_back(self) -> None:
        """Roll back without waiting. If the request is lost, the primary rolls back after its idle timeout."""
        if not self.has_ended:
            self._send_rollback()
        self.has_ended = True
        self._release_connection()

    def _release_connection(self) -> None:
        # While a query runs, its thread may still be about to send on the connection.
        if self._first_request is not None and self._query_order_lock.try_acquire():
            request = self._first_request
            self._first_request = None
            self._query_order_lock.release()
            request.release_connection()

    def _send_rollback(self) -> None:
        """Send ROLLBACK if the transaction has begun."""
        if self._sent_query_count:
            query = self._build_next_query(
                Mode.ROLLBACK, (Statement("ROLLBACK"),), limits.CONNECTION_CLOSE_TIMEOUT_SECONDS
            )
            calling_thread.call_on_event_loop(partial(self._send_without_waiting, query))

    def _send_without_waiting(self, query: Query) -> None:
        reply = self.router.start_query(query).reply
        reply.add_done_callback(lambda reply: reply.cancelled() or reply.exception())

    def _build_next_query(self, mode: Mode, statements: tuple[Statement, ...], seconds: float) -> Query:
        seen = self._session.state.text
        step = self._sent_query_count
        self._sent_query_count += 1
        return (SpeculativeQuery if self._is_speculative else Query)(
            self.database_id, mode, statements, seen, seconds, primary=True,
            transaction=self._id, step=step,
            recalls=self._session.recalls,
        )  # fmt: skip

    def _record_response(self, response: Answer | Failure) -> None:
        self._session.advance_bookmark(response.bookmark)
        if isinstance(response, Answer):  # a failed statement is undone, with its violations
            self._has_deferred_violation = response.has_deferred_violation
        elif response.rolled_back_on_conflict:
            self.was_rolled_back_on_conflict = True
            self._has_deferred_violation = False
        if response.bookmark:  # an error has one only if it has waited for the quorum
            self._has_unconfirmed_results = self._is_speculative and isinstance(response, Answer)

    def _start_over(self) -> None:
        self._id = machine.current_machine.secure_random_bytes(_TRANSACTION_ID_BYTES)
        self._sent_query_count = 0

    def _raise_unless_open(self) -> None:
        if self.has_ended:
            raise ParameterError(
                "a transaction cannot be used after its commit or rollback", "Start a new transaction."
            )
        if self._abort_error is not None:
            raise self._abort_error.with_traceback(None)

    async def _send_query(
        self, mode: Mode, statements: tuple[Statement, ...], seconds: float
    ) -> TimedQueryResponse:
        self._raise_unless_open()
        self._abort_error = self._interruption  # the transaction counts as lost unless a response arrives
        self._is_commit_sent = mode is Mode.COMMIT
        self._has_applied_writes = None if self._is_commit_sent else False
        reply = None
        request = None
        is_on_event_loop = False
        try:
            request = self.router.create_request(self._build_next_query(mode, statements, seconds))
            self._first_request = self._first_request if request.query.step else request
            reply = await request.begin()
            is_on_event_loop = reply is None
            reply = reply or await request.reply
            self._record_response(reply.answer)
            asked = response_or_raise(reply, mode, statements)
            self._has_applied_writes = self._is_commit_sent and asked.answer.wrote
            if asked.answer.wrote and self._session.recalls:
                self._session.recalls = last_rowid_and_changes_after_query(
                    request.query, asked.answer, self._session.recalls
                )
        except Invalid:
            self._abort_error = None
            self._has_applied_writes = False
            if reply is None and self._sent_query_count == 1:
                # Nothing was sent, so the next query begins the transaction.
                self._sent_query_count = 0
            raise
        except Error as error:
            if request is not None and error.may_have_applied and mode is Mode.COMMIT:
                self._session.record_in_doubt_write(request.query)
                self._send_rollback()  # COMMIT may never arrive, and other writes wait while the transaction is open
                raise
            is_first = self._sent_query_count == 1
            self._has_applied_writes = False
            # The primary refuses a repeated statement with `TransactionLost`, but keeps the transaction open.
            if not (isinstance(error, TransactionLost) and self._is_commit_sent):
                self._send_rollback()
            if is_first and not error.may_have_applied:  # a retry begins a new transaction
                self._start_over()
                self._abort_error = None
                raise
            reason = error.reason if isinstance(error, TransactionLost | OutcomeUnknown) else error.summary
            self._abort_error = TransactionLost(self.router.name, reason)
            self._has_unconfirmed_results = False
            # Without COMMIT nothing can have been applied, so the traceback must not suggest otherwise.
            raise self._abort_error from (None if isinstance(error, OutcomeUnknown) else error)
        except BaseException as interrupt:  # a cancellation or an interrupt
            if request is not None and self._is_commit_sent:
                self._session.record_in_doubt_write(request.query)
            self._send_rollback()
            if request is not None and is_on_event_loop and isinstance(interrupt, asyncio.CancelledError):
                await request.cancel_and_stop_retries()
            raise
        self._abort_error = None
        return TimedQueryResponse(
            asked.answer, asked.attempts, asked.round_trip_ms, is_uncommitted=mode is not Mode.COMMIT
        )


def find_error_claiming_no_writes(raised: BaseException | None) -> Error | None:
    """Search an exception or exception group for a raylite error that says that no write took effect.

    Return the first error whose `may_have_applied` is false, or None. Such an error describes only one
    statement, so it would mislead the user if the enclosing transaction has committed.
    """
    if isinstance(raised, BaseExceptionGroup):
        return next(
            (found for one in raised.exceptions if (found := find_error_claiming_no_writes(one)) is not None),
            None,
        )
    return raised if isinstance(raised, Error) and not raised.may_have_applied else None
