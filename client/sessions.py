"""The asyncio API for sessions and interactive transactions."""

# ruff: noqa: ASYNC109 - the name that users know; `asyncio.timeout` outside would cancel, and so lose the outcome

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from types import TracebackType
from typing import Any, Self, TypeVar, overload

from raylite.client.execution.parameters import build_validated_statement
from raylite.client.execution.read_transactions import ReadTransactionExecutor
from raylite.client.execution.results import Result
from raylite.client.execution.session_order import SessionExecutor
from raylite.client.execution.transactions import TransactionExecutor
from raylite.client.features.calls.request import RemoteFunctionCall
from raylite.client.features.feed.settings import FeedInfo, read_feed_info, validate_table_names
from raylite.client.features.feed.snapshot import AsyncSnapshot, take_snapshot
from raylite.client.features.feed.streams import AsyncChanges
from raylite.client.statements import AsyncQueryMethods, AsyncStatement, run_batch
from raylite.protocol import limits
from raylite.protocol.errors import ParameterError, TransactionLost
from raylite.protocol.query import Answer, Mode, Statement
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import boottime

ResultT = TypeVar("ResultT")


class AsyncDatabaseOrSession(AsyncQueryMethods):
    """The methods that `AsyncDatabase` and `AsyncSession` share: they read the change feed and call functions."""

    def changes(
        self,
        after: str | None = None,
        *,
        follow: bool = True,
        idle_timeout: float | None = None,
        timeout: float | None = None,
    ) -> AsyncChanges:
        """Return an iterator over the committed changes, for use with `async for`. See `Database.changes`."""
        return AsyncChanges(self._executor, after, follow=follow, idle_timeout=idle_timeout, timeout=timeout)

    async def snapshot(self, *tables: str, timeout: float | None = None) -> AsyncSnapshot:
        """Read a snapshot of the change feed's tables. See `Database.snapshot`.

        The snapshot's `cursor` is the position in the feed at which later changes start.
        """
        return await take_snapshot(self._executor, validate_table_names(tables), timeout)

    async def change_feed(self, *, timeout: float | None = None) -> FeedInfo:
        """Return the change feed's tables, limits, size and current end. See `Database.change_feed`."""
        return await read_feed_info(self._executor, timeout)

    @overload
    async def call(
        self,
        function: Callable[..., Coroutine[Any, Any, ResultT]],
        /,
        *args: object,
        timeout: float | None = None,
    ) -> ResultT: ...
    @overload
    async def call(
        self, function: Callable[..., ResultT], /, *args: object, timeout: float | None = None
    ) -> ResultT: ...
    async def call(self, function: Callable[..., Any], /, *args: object, timeout: float | None = None) -> Any:
        """Run a function in one transaction on the primary's node, and return its result. See `Database.call`.

        The function itself may be blocking or `async def`.
        """
        call = RemoteFunctionCall(function, args)
        return call.unpack_result(await call.send(self._executor, timeout))


class AsyncSession(AsyncDatabaseOrSession):
    """The asyncio version of `Session`: a sequence of queries with sequential consistency.

    Tasks on the same event loop may share a session. The session runs one query at a time, in the order of the calls.
    """

    _executor: SessionExecutor

    def __init__(self, executor: SessionExecutor) -> None:
        self._executor = executor

    def __repr__(self) -> str:
        router = self._executor.router
        seen = self.bookmark
        return f"<session on {router.name} from {router.region}{f' at {seen}' if seen else ''}>"

    @property
    def bookmark(self) -> str:
        """The bookmark of the newest state that the session has seen, or `""` if the session has seen no state yet."""
        return self._executor.bookmark

    def get_bookmark(self) -> str | None:
        """Return the session's bookmark, or None if the session has no bookmark yet, as D1's `getBookmark` does."""
        return self.bookmark or None

    def prepare(self, sql: str) -> AsyncStatement:
        """Create a statement that runs in this session. See `Database.prepare`."""
        return AsyncStatement(self._executor, build_validated_statement(Mode.RUN, sql))

    async def batch(
        self, statements: Iterable[AsyncStatement | str], *, timeout: float | None = None
    ) -> list[Result]:
        """Run several statements atomically in this session. See `Database.batch`."""
        return await run_batch(self._executor, statements, timeout)

    def see(self, bookmark: str) -> None:
        """Make the session's later queries see a state that is at least as new as a bookmark. See `Session.see`.

        Any thread may call this method.
        """
        self._executor.require_bookmark(bookmark)

    def _read(self, texts: Sequence[Statement], seconds: float, *, mode: Mode) -> Answer | None:
        """Try to run a read on the calling thread within `seconds`. Return None if it needs an event loop."""
        if len(texts) > limits.BATCH_STATEMENTS:
            return None
        asked = self._executor.try_read_on_calling_thread(mode, tuple(texts), seconds)
        return asked.answer if asked else None

    def transaction(
        self, *, speculative: bool = False, read_only: bool = False, anywhere: bool = False
    ) -> AsyncTransaction:
        """Create a transaction in this session, for use with `async with`. See `Session.transaction`."""
        if read_only:
            return AsyncTransaction(ReadTransactionExecutor(self._executor, anywhere=anywhere))
        if anywhere:
            raise ParameterError("only a read-only transaction can run at a replica", "Add `read_only=True`.")
        return AsyncTransaction(TransactionExecutor(self._executor, speculative=speculative))


class AsyncTransaction(AsyncQueryMethods):
    """The asyncio version of `Transaction`, with the same rules and limits.

    With `async with`, the transaction commits at the end of the block, or rolls back if the block raises an
    exception. Cancelling a running statement rolls back the whole transaction, unless it is read-only.
    """

    _executor: TransactionExecutor

    def __init__(self, executor: TransactionExecutor) -> None:
        self._executor = executor

    def __repr__(self) -> str:
        return f"<{'finished ' if self.is_over else ''}transaction on {self._executor.database_name}>"

    @property
    def is_over(self) -> bool:
        """Whether the transaction has been finished by `commit`, by `rollback` or by the end of its block."""
        return self._executor.has_ended

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self.is_over:
            self._executor.raise_if_failed_after_commit(error)
        elif kind is None:
            await self.commit()
        elif issubclass(kind, Exception):
            await self.rollback()
        else:
            self._leave()

    def prepare(self, sql: str) -> AsyncStatement:
        """Create a statement that runs in this transaction. See `Transaction.prepare`."""
        return AsyncStatement(self._executor, build_validated_statement(Mode.RUN, sql))

    async def batch(
        self, statements: Iterable[AsyncStatement | str], *, timeout: float | None = None
    ) -> list[Result]:
        """Run several statements atomically in this transaction. See `Transaction.batch`."""
        return await run_batch(self._executor, statements, timeout)

    async def commit(self, *, timeout: float | None = None) -> None:
        """Commit the transaction. See `Transaction.commit`."""
        await self._executor.commit(timeout)

    async def rollback(self) -> None:
        """Roll back the transaction. See `Transaction.rollback`."""
        await self._executor.roll_back_and_confirm()

    def _leave(self) -> None:
        """Roll back from a callback on the event loop, where `rollback` cannot be awaited."""
        self._executor.roll_back()


async def run_transaction(
    begin: Callable[[], AsyncTransaction],
    work: Callable[[AsyncTransaction], Awaitable[ResultT]],
    seconds: float,
) -> ResultT:
    """Run `work` in a transaction and commit. After `TransactionLost`, retry for at most `seconds`."""
    until = boottime() + seconds
    while True:
        try:
            async with begin() as transaction:
                return await work(transaction)
        except TransactionLost:
            if boottime() + limits.RETRY_DELAY_SECONDS > until:
                raise
        await asyncio.sleep(limits.RETRY_DELAY_SECONDS * machine.current_machine.random())
