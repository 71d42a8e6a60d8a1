"""The blocking API for a session."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, TypeVar, overload

from raylite.client.execution.results import Result
from raylite.client.features.calls.request import RemoteFunctionCall
from raylite.client.features.feed.settings import FeedInfo, read_feed_info, validate_table_names
from raylite.client.features.feed.snapshot import Snapshot, take_snapshot
from raylite.client.features.feed.streams import Changes
from raylite.client.sessions import AsyncSession
from raylite.client.sync.base import MIN_TIMEOUT_SECONDS
from raylite.client.sync.queries import BlockingQueryMethods
from raylite.client.sync.statement import Statement
from raylite.client.sync.transaction import Transaction
from raylite.protocol import limits
from raylite.protocol.query import Answer, Mode
from raylite.protocol.query import Statement as SqlStatement
from raylite.router.background import run_read_only_coroutine
from raylite.runtime.platform.machine import boottime

ResultT = TypeVar("ResultT")


class DatabaseOrSession(BlockingQueryMethods):
    """The methods that `Database` and `Session` share: they read the change feed and call functions."""

    def changes(
        self,
        after: str | None = None,
        *,
        follow: bool = True,
        idle_timeout: float | None = None,
        timeout: float | None = None,
    ) -> Changes:
        """Return an iterator over the committed changes of the tables that `enable_changes` has named.

        Changes arrive in commit order, without a gap or a duplicate, also over a failover. A database reads them from
        the primary, and a session from the nearest replica.

        Args:
            after: The `cursor` of a change or a snapshot. The default is to start with the oldest change that is kept.
            follow: Whether to wait for new changes. If False, the iteration ends at the feed's current end.
            idle_timeout: End the iteration after waiting this many seconds for a change. None waits forever.
            timeout: The time limit for each read, including its retries, in seconds. The default is 30.

        Returns:
            An iterator over `Change` objects. Its first step reads the feed, and can raise the errors below.

        Raises:
            ChangeCursorError: The cursor is malformed, belongs to another database, is older than the changes that are
                kept, or was removed from the history by a restore.
            ParameterError: The feed was never enabled.
            Unavailable: The database did not respond within `timeout`. The iterator can continue afterwards.

        Example:
            ```python
            db.enable_changes("orders")
            db.execute("INSERT INTO orders (customer, qty) VALUES ('linus', 2)")
            for change in db.changes(follow=False):
                print(change.table, change.op, change.old, change.new)
            ```
        """
        seconds = self._resolve_timeout(timeout)
        return Changes(self._executor, after, follow=follow, idle_timeout=idle_timeout, timeout=seconds)

    def snapshot(self, *tables: str, timeout: float | None = None) -> Snapshot:
        """Read the tables of the change feed in one state, together with the cursor of that state.

        Args:
            *tables: The tables to read. The default is all tables of the feed.
            timeout: The time limit for each batch of rows, in seconds. The default is 30.

        Returns:
            An iterator over pairs of a table's name and a row. It has the attributes `cursor` and `tables`.

        Raises:
            ParameterError: A table is not in the feed.
            CursorLost: The primary or replica that served the snapshot stopped. Take a new snapshot.

        Example:
            ```python
            db.enable_changes("orders")
            with db.snapshot("orders") as snapshot:
                orders = {row["id"]: row for table, row in snapshot}
            later = db.changes(after=snapshot.cursor)
            ```
        """
        seconds = self._resolve_timeout(timeout)
        work = take_snapshot(self._executor, validate_table_names(tables), seconds)
        return Snapshot(
            run_read_only_coroutine(work, 2 * seconds + limits.SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS), seconds
        )

    def change_feed(self, *, timeout: float | None = None) -> FeedInfo:
        """Return the change feed's tables, limits, size and current end.

        Args:
            timeout: The time limit for the call, in seconds. The default is 30.

        Returns:
            The settings and state. Pass its `cursor` to `changes` to get only the changes from now on.
        """
        seconds = self._resolve_timeout(timeout)
        return run_read_only_coroutine(
            read_feed_info(self._executor, seconds), seconds + limits.SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS
        )

    @overload
    def call(
        self,
        function: Callable[..., Coroutine[Any, Any, ResultT]],
        /,
        *args: object,
        timeout: float | None = None,
    ) -> ResultT: ...
    @overload
    def call(
        self, function: Callable[..., ResultT], /, *args: object, timeout: float | None = None
    ) -> ResultT: ...
    def call(self, function: Callable[..., Any], /, *args: object, timeout: float | None = None) -> Any:
        """Run `function(tx, *args)` in one transaction on the primary's node, and return its result.

        The whole transaction takes one round trip, and concurrent calls share a commit. The function and its arguments
        are pickled, and the function runs in a separate process. The transaction commits when the function returns.
        If the function raises an exception, the transaction is rolled back and `call` raises that exception.

        The transaction commits at most once, but the function can run several times, for example after a failover. It
        should therefore have no side effects outside the database.

        Args:
            function: A function that takes a `Transaction`, or an `async def` function that takes an
                `AsyncTransaction`. It must not use any other raylite connection.
            *args: The function's further arguments. For keyword arguments, use `functools.partial`.
            timeout: The time limit for the call, in seconds, including waits and retries. The default is 30. The
                function itself can run for at most the `transaction_seconds` setting.

        Returns:
            A copy of the function's return value.

        Raises:
            FunctionError: The function could not be loaded, ended its process, or returned an unpicklable value.
            LimitExceeded: The function ran for too long or used too much memory, or its data is too large.
            ParameterError: The function or an argument cannot be pickled, or the function is a generator.
            NotAllowed: The operator has switched functions off, or the function refers to a database handle.
            UnsupportedVersion: The primary's node has another minor version of Python.
            Unavailable: The call could not run. Nothing was applied, so a retry is safe.
            OutcomeUnknown: The transaction may or may not have been committed.
            PartlyApplied: The function called `commit`, and then failed with one of raylite's errors.
            OutcomeNotKept: The transaction was committed, but its result was lost and was too large to send again.

        Example:
            ```python
            def take(tx, order, wanted):
                qty = tx.prepare("SELECT qty FROM orders WHERE id = ?").bind(order).first("qty")
                if qty < wanted:
                    raise ValueError(f"only {qty} left")
                tx.execute("UPDATE orders SET qty = ? WHERE id = ?", (qty - wanted, order))
                return qty - wanted


            assert db.call(take, 1, 2) == 1
            ```
        """
        call = RemoteFunctionCall(function, args)
        return call.unpack_result(self._run_blocking(partial(call.send, self._executor), timeout))


class Session(DatabaseOrSession):
    """A sequence of queries with sequential consistency, created by `Database.with_session`.

    Reads run on the nearest replica, and writes run on the primary. Each query sees everything that the session has
    read or written before, but a read can miss recent writes of other clients.

    Threads may share a session. The session runs one query at a time, in the order of the calls.

    A session can be pickled, and so passed to a Ray task or actor. The copy reads in the receiver's region, and sees
    everything that the session had seen when it was pickled. From then on, the two sessions are independent.
    """

    def __init__(self, inner: AsyncSession, seconds: float) -> None:
        super().__init__(inner._executor, seconds)
        self._inner = inner

    def __repr__(self) -> str:
        return repr(self._inner)

    @property
    def bookmark(self) -> str:
        """The bookmark of the newest state that the session has seen, or `""` if the session has seen no state yet.

        Pass the bookmark to `Database.with_session` to continue the session in another process or region.
        """
        return self._inner.bookmark

    def get_bookmark(self) -> str | None:
        """Return the session's bookmark, or None if the session has no bookmark yet, as D1's `getBookmark` does."""
        return self._inner.get_bookmark()

    def prepare(self, sql: str) -> Statement:
        """Create a statement that runs in this session.

        See `Database.prepare` for the arguments and errors.
        """
        return Statement(self._inner.prepare(sql), self._seconds)

    def batch(self, statements: Iterable[Statement | str], *, timeout: float | None = None) -> list[Result]:
        """Run several statements atomically in this session, and return one result for each statement.

        See `Database.batch` for the arguments and errors.
        """
        return self._run_statement_batch(statements, timeout)

    def transaction(
        self, *, speculative: bool = False, read_only: bool = False, anywhere: bool = False
    ) -> Transaction:
        """Create a transaction. After the commit, the session's queries see the transaction's writes.

        See `Transaction` for the rules and limits.

        Args:
            speculative: See `Database.transaction`.
            read_only: See `Database.transaction`.
            anywhere: Take a read-only transaction's snapshot where the session's next read would run, which is usually
                the nearest replica. It is at or after the session's bookmark, but can lack other sessions' latest
                writes. By default, a transaction runs on the primary.

        Example:
            ```python
            with db.with_session().transaction(read_only=True, anywhere=True) as tx:
                tables = tx.execute("SELECT name FROM sqlite_schema").rows
            ```
        """
        return Transaction(
            self._inner.transaction(speculative=speculative, read_only=read_only, anywhere=anywhere),
            self._seconds,
        )

    def see(self, bookmark: str) -> None:
        """Make the session's later queries see a state that is at least as new as a bookmark.

        Args:
            bookmark: A bookmark of this database. If you pass `"first-primary"` instead of a bookmark, the session
                sends its next query to the primary and sees every acknowledged write.

        Raises:
            BookmarkError: The bookmark is malformed, or belongs to a different database from the session's bookmark.

        Example:
            ```python
            writer, reader = db.with_session(), db.with_session()
            writer.prepare("DELETE FROM orders").run()
            reader.see(writer.bookmark)
            assert reader.prepare("SELECT * FROM orders").first() is None
            ```
        """
        self._inner.see(bookmark)

    def _answer(self, texts: Sequence[SqlStatement], *, mode: Mode, timeout: float | None = None) -> Answer:
        """Run statements in this session and return the raw response."""
        seconds = self._resolve_timeout(timeout)
        began = boottime()
        return (
            self._inner._read(texts, seconds, mode=mode)
            or self._run_blocking(
                partial(self._run_query_async, mode, texts),
                max(MIN_TIMEOUT_SECONDS, seconds - (boottime() - began)),
            ).answer
        )
