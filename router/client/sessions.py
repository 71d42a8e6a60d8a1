"""Sessions, and the transactions that callers hold open, awaited.

A session asks one query after the other (docs/internals/architecture.md). A transaction reads, decides and writes at
the primary, whose other writes wait for its end; or nothing of it was. Its COMMIT is a write like any other: sent again
under its key if the answer is lost, and applied once at most.
"""

# ruff: noqa: ASYNC109 - the name that users know; `asyncio.timeout` outside would cancel, and so lose the outcome

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from types import TracebackType
from typing import Final, Self, TypeVar

from raylite.actors import machine
from raylite.actors.machine import boottime
from raylite.policies import limits
from raylite.policies.errors import (
    Error,
    Invalid,
    OutcomeUnknown,
    ParameterError,
    TransactionLost,
    Unreachable,
)
from raylite.policies.query import Answer, Mode, Query, Statement
from raylite.router.client.deprecated import answer_mode
from raylite.router.client.statements import (
    Asked,
    AsyncStatement,
    Result,
    SessionAsker,
    asked_of,
    batch_of,
    checked,
    counted,
    recalled,
    seconds_of,
)

T = TypeVar("T")
_NAME_BYTES: Final = 16


class AsyncSession:
    """The asyncio version of `Session`: a sequence of queries with sequential consistency.

    Tasks on the same event loop may share a session. The session runs one query at a time, in the order of the calls.
    """

    def __init__(self, asker: SessionAsker) -> None:
        self._asker = asker

    @property
    def bookmark(self) -> str:
        """The bookmark of the newest state that the session has seen, or `""` if the session has seen no state yet."""
        seen = self._asker.state.bookmark
        return str(seen) if seen else ""

    def get_bookmark(self) -> str | None:
        """Return the session's bookmark, or None if the session has no bookmark yet, as D1's `getBookmark` does."""
        return self.bookmark or None

    def prepare(self, sql: str) -> AsyncStatement:
        """Create a statement that runs in this session. See `Database.prepare`."""
        return AsyncStatement(self._asker, checked(Mode.RUN, sql))

    async def batch(
        self, statements: Iterable[AsyncStatement], *, timeout: float | None = None
    ) -> list[Result]:
        """Run several statements atomically in this session. See `Database.batch`."""
        return await batch_of(self._asker, statements, timeout)

    def see(self, bookmark: str) -> None:
        """Make the session's later queries see a state that is at least as new as a bookmark. See `Session.see`.

        Any thread may call this method.
        """
        self._asker.see(bookmark)

    def read(self, texts: Sequence[Statement], seconds: float, *, mode: Mode) -> Answer | None:
        """Internal: try to run a read within `seconds` on the calling thread. Return None if `answer` is needed."""
        if len(texts) > limits.BATCH_STATEMENTS:
            return None
        asked = self._asker.read(mode, tuple(texts), seconds)
        return asked.answer if asked else None

    async def answer(
        self,
        texts: Sequence[Statement],
        *,
        mode: Mode | None = None,
        timeout: float | None = None,
        together: bool | None = None,
        after: str = "",
    ) -> Answer:
        """Internal: run statements in this session and return the raw response.

        `together` and `after` are deprecated. Use `mode` and `see` instead.
        """
        mode = answer_mode(mode, together, after, self.see)
        return (await self._asker.ask(mode, counted(texts), timeout)).answer

    def transaction(self) -> AsyncTransaction:
        """Create a transaction in this session, for use with `async with`. See `Session.transaction`."""
        return AsyncTransaction(TransactionAsker(self._asker))


class TransactionAsker:
    """Asks the primary within one transaction, a query at a time, in order. session: which sees all that this one sees.

    `_steps`: queries that were sent, the first of which began it; `_lost`: why nothing of it will ever take effect;
    `_commits`: its COMMIT was sent.
    """

    def __init__(self, session: SessionAsker) -> None:
        self._router, self._seconds, self._session = session.router, session.seconds, session
        self.database_id = session.database_id
        self._name, self._steps = machine.here.token(_NAME_BYTES), 0
        self._turn = asyncio.Lock()
        self._lost: Error | None = None
        self.is_over = self._commits = False

    def read(self, mode: Mode, statements: tuple[Statement, ...], seconds: float) -> Asked | None:
        """None: see `Asker.read`."""
        return None

    async def ask(self, mode: Mode, statements: tuple[Statement, ...], seconds: float | None) -> Asked:
        """The answer. After an error of the statement itself the transaction goes on without what that did.

        After any other it is lost: nothing of it took effect. That also holds if the caller is cancelled. An error that
        keeps the first statement from running is its own: the transaction has not begun.
        """
        left = seconds_of(seconds, self._seconds)
        began = boottime()
        try:
            async with asyncio.timeout(left):
                await self._turn.acquire()
        except TimeoutError:
            raise Unreachable(
                f"database {self._router.name!r}",
                "the query timed out waiting for an earlier query in the same transaction",
                "Wait for the earlier query to finish, then try again.",
            ) from None
        try:
            left = max(0.001, left - (boottime() - began))
            if not (self._steps or self.is_over or self._lost):
                left = await self._session.settle(left)
            return await self._ask(mode, statements, left)
        finally:
            self._turn.release()

    async def commit(self, seconds: float | None) -> None:
        """Makes it take effect; nothing is sent for a transaction that has not begun. It is over, whatever comes."""
        try:
            if self._steps or self.is_over:
                await self.ask(Mode.COMMIT, (Statement("COMMIT"),), seconds)
        finally:
            if not self._commits:  # it was lost before, or had no time
                self._leave()
            self.is_over = True

    def roll_back(self) -> None:
        """Ends it, and waits for nothing: whoever does not hear of it takes it back as well."""
        if not self.is_over:
            self._leave()
        self.is_over = True

    def _leave(self) -> None:
        """Tells the primary, if it has begun."""
        if self._steps:
            query = self._query(Mode.ROLLBACK, (Statement("ROLLBACK"),), limits.CLOSE_SECONDS)
            reply = self._router.begin(query).reply
            reply.add_done_callback(lambda reply: reply.cancelled() or reply.exception())

    def _query(self, mode: Mode, statements: tuple[Statement, ...], seconds: float) -> Query:
        """Its next one."""
        seen, step = self._session.state.text, self._steps
        self._steps += 1
        return Query(
            self.database_id, mode, statements, seen, seconds, primary=True, transaction=self._name, step=step,
            recalls=self._session.recalls,
        )  # fmt: skip

    async def _ask(self, mode: Mode, statements: tuple[Statement, ...], seconds: float) -> Asked:
        if self.is_over:
            raise ParameterError(
                "a transaction cannot be used after its commit or rollback", "Start a new transaction."
            )
        if self._lost is not None:
            raise self._lost.with_traceback(None)
        # This error stands unless a response arrives.
        self._lost = TransactionLost(self._router.name, "the client interrupted a running statement")
        self._commits = mode is Mode.COMMIT
        reply, errand = None, None
        try:
            errand = self._router.begin(self._query(mode, statements, seconds))
            reply = await errand.reply
            self._session.saw(reply.answer.bookmark)
            asked = asked_of(reply)
            if asked.answer.wrote and self._session.recalls:
                self._session.recalls = recalled(errand.query, asked.answer, self._session.recalls)
        except Invalid:
            self._lost = None
            if reply is None and self._steps == 1:  # it was not even sent: the next one begins
                self._steps = 0
            raise
        except asyncio.CancelledError:
            if errand is not None and self._commits:
                self._session.lose(errand.query)
            self._leave()
            if errand is not None:
                await errand.abandon()
            raise
        except Error as error:
            if errand is not None and error.may_have_applied and mode is Mode.COMMIT:
                self._session.lose(errand.query)
                self._leave()  # it may never come, and others wait for the end of what is open
                raise
            is_first = self._steps == 1
            if not isinstance(error, TransactionLost):  # then the primary has ended it
                self._leave()
            if is_first and not error.may_have_applied:  # it may be tried again, as another one
                self._name, self._steps, self._lost = machine.here.token(_NAME_BYTES), 0, None
                raise
            reason = error.reason if isinstance(error, TransactionLost | OutcomeUnknown) else error.summary
            self._lost = TransactionLost(self._router.name, reason)
            raise self._lost from error
        self._lost = None
        return asked


class AsyncTransaction:
    """The asyncio version of `Transaction`, with the same rules and limits.

    With `async with`, the transaction commits at the end of the block, or rolls back if the block raises an
    exception. Cancelling a running statement rolls back the whole transaction.
    """

    def __init__(self, asker: TransactionAsker) -> None:
        self._asker = asker

    @property
    def is_over(self) -> bool:
        """Whether the transaction has been finished by `commit`, by `rollback` or by the end of its block."""
        return self._asker.is_over

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self.is_over:
            return
        if kind is None:
            await self.commit()
        else:
            self.leave()

    def prepare(self, sql: str) -> AsyncStatement:
        """Create a statement that runs in this transaction. See `Transaction.prepare`."""
        return AsyncStatement(self._asker, checked(Mode.RUN, sql))

    async def batch(
        self, statements: Iterable[AsyncStatement], *, timeout: float | None = None
    ) -> list[Result]:
        """Run several statements atomically in this transaction. See `Transaction.batch`."""
        return await batch_of(self._asker, statements, timeout)

    async def answer(self, texts: Sequence[Statement], *, mode: Mode, timeout: float | None = None) -> Answer:
        """Internal: run statements in this transaction and return the raw response."""
        return (await self._asker.ask(mode, counted(texts), timeout)).answer

    async def commit(self, *, timeout: float | None = None) -> None:
        """Commit the transaction. See `Transaction.commit`."""
        await self._asker.commit(timeout)

    async def rollback(self) -> None:
        """Roll back the transaction. Do nothing if `commit` or `rollback` was already called."""
        self.leave()

    def leave(self) -> None:
        """Internal: roll back from a callback on the event loop, where `rollback` cannot be awaited."""
        self._asker.roll_back()


async def run_transaction(
    begin: Callable[[], AsyncTransaction], work: Callable[[AsyncTransaction], Awaitable[T]], seconds: float
) -> T:
    """What the work returns, in a transaction of its own; again in a new one if that was lost, for so long."""
    until = boottime() + seconds
    while True:
        try:
            async with begin() as transaction:
                return await work(transaction)
        except TransactionLost:
            if boottime() + limits.RETRY_SECONDS > until:
                raise
        await asyncio.sleep(limits.RETRY_SECONDS * machine.here.random())
