"""Sessions, and the transactions that callers hold open, awaited.

A session asks one query after the other (docs/architecture.md, Sessions). A transaction reads, decides and writes at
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
    """Queries in order, on the nearest copy: each sees all that the ones before it saw and wrote.

    One is under way at a time; others wait for it, in the order in which they were called. That is sequential
    consistency: the session reads its own writes and never goes back in time, whichever copy answers. Use it on one
    event loop.
    """

    def __init__(self, asker: SessionAsker) -> None:
        self._asker = asker

    @property
    def bookmark(self) -> str:
        """The newest entry that this session has seen, to carry on elsewhere with `with_session`; "" before any."""
        seen = self._asker.state.bookmark
        return str(seen) if seen else ""

    def get_bookmark(self) -> str | None:
        """`bookmark`, but None before any."""
        return self.bookmark or None

    def prepare(self, sql: str) -> AsyncStatement:
        """A statement of this session; the nearest copy compiles and runs it, and writes reach the primary."""
        return AsyncStatement(self._asker, checked(Mode.RUN, sql))

    async def batch(
        self, statements: Iterable[AsyncStatement], *, timeout: float | None = None
    ) -> list[Result]:
        """Runs the statements in one transaction, in order: all of them or, on any error, none. One result each."""
        return await batch_of(self._asker, statements, timeout)

    def see(self, bookmark: str) -> None:
        """What follows sees this entry as well or, for "first-primary", all that was acknowledged before.

        Any thread may call it. Raises `BookmarkError` for one of another database.
        """
        self._asker.see(bookmark)

    def read(self, texts: Sequence[Statement], seconds: float, *, mode: Mode) -> Answer | None:
        """As `answer`, if this thread, which has no event loop, gets it by itself within `seconds`; else None."""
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
        """Runs one text, or several in a batch: columns and rows as they came.

        `together` and `after` are deprecated. Use `mode` and `see` instead.
        """
        mode = answer_mode(mode, together, after, self.see)
        return (await self._asker.ask(mode, counted(texts), timeout)).answer

    def transaction(self) -> AsyncTransaction:
        """A transaction that sees all that the session has seen, as the session then does: `async with` it."""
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
                self._router.name, "an earlier query of this transaction is under way"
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
            raise ParameterError("the transaction has ended")
        if self._lost is not None:
            raise self._lost.with_traceback(None)
        self._lost = TransactionLost(self._router.name, "its caller has left it")  # unless an answer comes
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
            reason = error.reason if isinstance(error, TransactionLost | OutcomeUnknown) else str(error)
            self._lost = TransactionLost(self._router.name, reason)
            raise self._lost from error
        self._lost = None
        return asked


class AsyncTransaction:
    """Statements that see one another's changes, and take effect together at the end of the `async with`, or never.

    An exception inside takes all back. So does `TransactionLost`, which any statement may raise: the primary has
    changed, or this one was open for more than a minute, or idle for ten seconds. Then run it again, or have
    `run_transaction` do so. Only the end may raise `OutcomeUnknown`.
    """

    def __init__(self, asker: TransactionAsker) -> None:
        self._asker = asker

    @property
    def is_over(self) -> bool:
        """Whether it was committed or rolled back."""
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
        """A statement of this transaction. SAVEPOINT, RELEASE and ROLLBACK TO are statements here, too."""
        return AsyncStatement(self._asker, checked(Mode.RUN, sql))

    async def batch(
        self, statements: Iterable[AsyncStatement], *, timeout: float | None = None
    ) -> list[Result]:
        """Runs the statements in order: all of them or, on any error, none, and the transaction goes on."""
        return await batch_of(self._asker, statements, timeout)

    async def answer(self, texts: Sequence[Statement], *, mode: Mode, timeout: float | None = None) -> Answer:
        """Runs one text, or several in a batch: columns and rows as they came."""
        return (await self._asker.ask(mode, counted(texts), timeout)).answer

    async def commit(self, *, timeout: float | None = None) -> None:
        """Makes it take effect: it is durable, and others see it. Nothing can follow in it."""
        await self._asker.commit(timeout)

    async def rollback(self) -> None:
        """Ends it: nothing of it took effect."""
        self.leave()

    def leave(self) -> None:
        """As `rollback`, on the event loop, for whoever cannot await."""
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
