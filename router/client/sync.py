"""The client API for callers without an event loop: everything runs on one background loop of this process.

Safe from any thread. Ctrl-C ends the wait; a write that was sent by then may have taken effect.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from types import TracebackType
from typing import Self, TypeVar, overload

from raylite.actors import machine
from raylite.actors.machine import boottime
from raylite.policies import limits
from raylite.policies.config import DEFAULT_CONFIG
from raylite.policies.errors import OutcomeUnknown, TransactionLost, Unreachable
from raylite.policies.query import Answer, Mode, Value
from raylite.policies.query import Statement as Text
from raylite.policies.session import FIRST_UNCONSTRAINED
from raylite.policies.status import Restored, TimeSpan, Verified
from raylite.router.client.askers import Asker
from raylite.router.client.background import background
from raylite.router.client.database import AsyncDatabase, DatabaseInfo
from raylite.router.client.deprecated import answer_mode
from raylite.router.client.moments import Moment
from raylite.router.client.parameters import Bindable, checked, counted, seconds_of, with_rows
from raylite.router.client.results import (
    Asked,
    Result,
    Row,
    as_lists,
    first_of,
    results_of,
)
from raylite.router.client.sessions import AsyncSession, AsyncTransaction, TransactionAsker
from raylite.router.client.statements import AsyncPast, AsyncStatement, batch_of
from raylite.router.query.write import WritePermit
from raylite.router.transfer.moving import Exported, ImportedFile, Watch

__all__ = ["Database", "Past", "Session", "Statement", "Transaction", "background"]

T = TypeVar("T")
_LEAST_SECONDS = 0.001
"""The timeout that the background loop gets if a blocking read has used up the whole timeout."""


class _Waiting:
    """Runs the queries of a blocking object on the background loop. `seconds` is the default timeout."""

    def __init__(self, asker: Asker, seconds: float) -> None:
        self._asker, self._seconds = asker, seconds

    def _timeout(self, timeout: float | None) -> float:
        return seconds_of(timeout, self._seconds, self._asker.config)

    def _wait(
        self, ask: Callable[[float, WritePermit], Coroutine[object, object, T]], timeout: float | None
    ) -> T:
        """Run a query other than COMMIT, and raise `OutcomeUnknown` only if it was sent as a write.

        `Background.run` raises that error for any work that is cut off by a shutdown or by a blocked event loop.
        """
        seconds, permit = self._timeout(timeout), WritePermit()
        try:
            return background.run(ask(seconds, permit), seconds + limits.THREAD_GRACE_SECONDS)
        except OutcomeUnknown as error:
            if isinstance(self._asker, TransactionAsker):
                _call_soon(partial(self._asker.abort, error.reason))
                raise TransactionLost(self._asker.database_name, error.reason) from None
            if permit.revoke():
                raise Unreachable(error.database, error.reason) from None
            raise

    def _batch(self, statements: Iterable[Statement], timeout: float | None) -> list[Result]:
        return self._wait(partial(batch_of, self._asker, [one.inner for one in statements]), timeout)

    async def _run(self, mode: Mode, texts: Sequence[Text], seconds: float, permit: WritePermit) -> Asked:
        return await self._asker.ask(mode, counted(texts), seconds, permit)


def _run_read_only(work: Coroutine[object, object, T], seconds: float) -> T:
    """Run an operation that changes no data on the background loop. Its outcome is never unknown."""
    try:
        return background.run(work, seconds)
    except OutcomeUnknown as error:
        raise Unreachable(error.database, error.reason) from None


def _call_soon(callback: Callable[[], None]) -> None:
    """Schedule a rollback on the background loop. If the loop has ended, so have its connections and transactions."""
    if (loop := background.running) is not None:
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(callback)


class Statement(_Waiting):
    """An immutable SQL statement with its bound values, created by `prepare`. A statement can run any number of times.

    A statement runs on the `Database`, `Session`, `Transaction` or `Past` object whose `prepare` method created it.
    A statement can run until its timeout expires. The default timeout is the `query_seconds` setting, and the largest
    permitted timeout is the `max_query_seconds` setting.
    """

    def __init__(self, inner: AsyncStatement, seconds: float) -> None:
        super().__init__(inner.asker, seconds)
        self._inner = inner

    def __repr__(self) -> str:
        return repr(self._inner)

    @property
    def inner(self) -> AsyncStatement:
        """Internal: the `AsyncStatement` that this statement wraps."""
        return self._inner

    @property
    def sql(self) -> str:
        """The SQL of the statement."""
        return self._inner.sql

    @property
    def params(self) -> tuple[Value, ...]:
        """The values that are bound to the statement's parameters."""
        return self._inner.params

    def bind(self, *values: Bindable) -> Statement:
        """Return a copy of the statement with values bound to its parameters.

        The number of values is checked when the statement runs.

        Args:
            *values: One value for each parameter, in order. Each value is None, a bool, int, float or str, or a
                bytes-like object. A bool is stored as 0 or 1, and NaN is stored as NULL.

        Raises:
            ParameterError: A value has an unsupported type, an integer does not fit in 64 bits, or a string contains
                a NUL character or a lone surrogate.
            LimitExceeded: A value is larger than 64 MiB, or there are more than 32,766 values.

        Example:
            ```python
            insert = db.prepare("INSERT INTO orders (customer, qty) VALUES (?, ?)")
            insert.bind("linus", 2).run()
            insert.bind("margaret", 7).run()
            ```
        """
        return Statement(self._inner.bind(*values), self._seconds)

    def all(self, *, timeout: float | None = None) -> Result:
        """Run the statement and return all of its rows, with metadata.

        Outside a transaction, a write is committed before the call returns.

        Args:
            timeout: The time limit for the call, in seconds, including waits and retries. The default is 30.

        Raises:
            StatementError: SQLite rejected the statement. A constraint violation raises the subclass
                `ConstraintError`.
            ParameterError: The number of bound values does not match the number of parameters.
            NotAllowed: raylite does not permit the statement, or the SQL contains several statements.
            LimitExceeded: The statement ran for too long, or its result is too large.
            Unavailable: The statement could not run. Nothing was applied, so a retry is safe.
            OutcomeUnknown: A write may or may not have been committed.
            PartlyApplied: An `OR FAIL` statement failed after it had written some rows, which were committed.
            OutcomeNotKept: A write was committed, but the rows that it returned were lost.

        Example:
            ```python
            result = db.prepare("SELECT customer, qty FROM orders WHERE qty > ?").bind(4).all()
            assert result.results == [{"customer": "grace", "qty": 5}]
            print(result.meta.served_by_region)
            ```
        """
        asked = self._ask(timeout)
        return results_of(asked.answer, asked.round_trip_ms, asked.attempts)[0]

    def run(self, *, timeout: float | None = None) -> Result:
        """Run the statement and return its result. `run` is identical to `all`, and is conventionally used for writes.

        See `Statement.all` for the arguments and errors.

        Example:
            ```python
            result = db.prepare("UPDATE orders SET qty = qty + 1").run()
            assert result.meta.changes == 2
            ```
        """
        return self.all(timeout=timeout)

    def run_many(self, rows: Iterable[Sequence[Bindable]], *, timeout: float | None = None) -> Result:
        """Run the statement once for each row of values, atomically. If any row fails, no row is applied.

        For bulk writes, this method is much faster than a batch with one statement for each row.

        Args:
            rows: The rows. Each row is a sequence of the values that `bind` accepts.
            timeout: The time limit for the call, in seconds. The default is 30.

        Returns:
            A single result whose `meta.changes` is the total for all rows. The output of `RETURNING` is discarded.

        Raises:
            ParameterError: `rows` is empty, or contains an invalid row or value.
            LimitExceeded: There are more than 100,000 rows.
            Error: The statement failed. See `Statement.all`.

        Example:
            ```python
            insert = db.prepare("INSERT INTO orders (customer, qty) VALUES (?, ?)")
            result = insert.run_many([("linus", 2), ("margaret", 7)])
            assert result.meta.changes == 2
            ```
        """
        text = with_rows(self.sql, rows)  # on this thread, because a generator may itself run queries
        asked = self._wait(partial(self._run, Mode.MANY, (text,)), timeout)
        return results_of(asked.answer, asked.round_trip_ms, asked.attempts)[0]

    @overload
    def first(self, column: None = None, *, timeout: float | None = None) -> Row | None: ...
    @overload
    def first(self, column: str, *, timeout: float | None = None) -> Value: ...
    def first(self, column: str | None = None, *, timeout: float | None = None) -> Row | Value:
        """Run the statement and return its first row, or one value from that row.

        raylite does not add a `LIMIT` clause, so SQLite still computes the whole result.

        Args:
            column: The name of the column to return. By default, the whole row is returned.
            timeout: The time limit for the call, in seconds. The default is 30.

        Returns:
            The row as a dict, or the value of `column`. None if the result has no rows.

        Raises:
            StatementError: The result has no column named `column`, and the statement changed nothing.
            PartlyApplied: The result has no column named `column`, but the statement's writes remain in effect.
            Error: The statement failed. See `Statement.all`.

        Example:
            ```python
            find = db.prepare("SELECT customer, qty FROM orders WHERE id = ?")
            assert find.bind(1).first() == {"customer": "ada", "qty": 3}
            assert find.bind(1).first("qty") == 3
            assert find.bind(99).first() is None
            ```
        """
        return first_of(self._ask(timeout).answer.results[0], column)

    def raw(self, *, column_names: bool = False, timeout: float | None = None) -> list[list[Value]]:
        """Run the statement and return each row as a list. Unlike `all`, `raw` keeps columns that share a name.

        Args:
            column_names: Whether to put a list of the column names before the first row.
            timeout: The time limit for the call, in seconds. The default is 30.

        Raises:
            Error: The statement failed. See `Statement.all`.

        Example:
            ```python
            rows = db.prepare("SELECT customer, qty FROM orders ORDER BY id").raw(column_names=True)
            assert rows == [["customer", "qty"], ["ada", 3], ["grace", 5]]
            ```
        """
        return as_lists(self._ask(timeout).answer.results[0], column_names=column_names)

    def _ask(self, timeout: float | None) -> Asked:
        """Run the statement on this thread if it is a fast read, and on the background loop otherwise."""
        seconds = self._seconds if timeout is None else self._timeout(timeout)  # saves two calls per read
        until = boottime() + seconds
        return self._inner.read(seconds) or self._wait(
            self._inner.ask, max(_LEAST_SECONDS, until - boottime())
        )


class Session(_Waiting):
    """A sequence of queries with sequential consistency, created by `Database.with_session`.

    Reads run on the nearest replica, and writes run on the primary. Each query sees everything that the session has
    read or written before, but a read can miss recent writes of other clients.

    Threads may share a session. The session runs one query at a time, in the order of the calls.
    """

    def __init__(self, inner: AsyncSession, seconds: float) -> None:
        super().__init__(inner.asker, seconds)
        self._inner = inner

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

    def batch(self, statements: Iterable[Statement], *, timeout: float | None = None) -> list[Result]:
        """Run several statements atomically in this session, and return one result for each statement.

        See `Database.batch` for the arguments and errors.
        """
        return self._batch(statements, timeout)

    def transaction(self) -> Transaction:
        """Create a transaction on the primary. After the commit, the session's queries see the transaction's writes.

        See `Transaction` for the rules and limits.
        """
        return Transaction(self._inner.transaction(), self._seconds)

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

    def answer(
        self,
        texts: Sequence[Text],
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
        seconds = self._timeout(timeout)
        until = boottime() + seconds
        return (
            self._inner.read(texts, seconds, mode=mode)
            or self._wait(partial(self._run, mode, texts), max(_LEAST_SECONDS, until - boottime())).answer
        )


class Transaction(_Waiting):
    """An interactive, serializable transaction, created by `Database.transaction` or `Session.transaction`.

    As a context manager, the transaction commits at the end of the block, or rolls back if the block raises an
    exception. The transaction starts on the primary with its first statement, even if that statement is a read. Other
    writes to the database wait until the transaction finishes.

    After an SQL error, such as a constraint violation, only the failed statement is rolled back, unless the statement
    uses `OR ROLLBACK`. raylite rolls back the whole transaction after a failover, after 60 seconds in total, or after
    10 idle seconds. The next statement or the commit then raises `TransactionLost`. Use `Database.run_transaction` to
    retry such a transaction automatically. Only the commit can raise `OutcomeUnknown`.
    """

    def __init__(self, inner: AsyncTransaction, seconds: float) -> None:
        super().__init__(inner.asker, seconds)
        self._inner = inner

    def __del__(self) -> None:
        """Roll back an abandoned transaction at once, because other writes wait for it."""
        if not self._inner.is_over:
            _call_soon(self._inner.leave)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._inner.is_over:
            return
        if kind is None:
            self.commit()
        else:
            self.rollback()

    def prepare(self, sql: str) -> Statement:
        """Create a statement that runs in this transaction. `SAVEPOINT`, `RELEASE` and `ROLLBACK TO` are allowed.

        See `Database.prepare` for the arguments and errors.
        """
        return Statement(self._inner.prepare(sql), self._seconds)

    def batch(self, statements: Iterable[Statement], *, timeout: float | None = None) -> list[Result]:
        """Run several statements atomically in this transaction, and return one result for each statement.

        After an SQL error, the batch is rolled back and the transaction stays open. See `Database.batch` for the
        arguments and errors.
        """
        return self._batch(statements, timeout)

    def answer(self, texts: Sequence[Text], *, mode: Mode, timeout: float | None = None) -> Answer:
        """Internal: run statements in this transaction and return the raw response."""
        return self._wait(partial(self._run, mode, texts), timeout).answer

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
        seconds = self._timeout(timeout)
        background.run(self._inner.commit(timeout=seconds), seconds + limits.THREAD_GRACE_SECONDS)

    def rollback(self) -> None:
        """Roll back the transaction. Do nothing if `commit` or `rollback` was already called."""
        if background.is_here:  # called by a finalizer, which can interrupt any code on the loop
            background.loop.call_soon(self._inner.leave)
            return
        try:
            background.run(self._inner.rollback(), limits.THREAD_GRACE_SECONDS)
        except OutcomeUnknown:  # the loop is blocked or has ended; without COMMIT, nothing is applied
            _call_soon(self._inner.leave)


class Past(_Waiting):
    """A read-only view of a database at an earlier point in its history, created by `Database.at`.

    Attributes:
        bookmark: The bookmark of the state that the view shows.
    """

    def __init__(self, inner: AsyncPast, seconds: float) -> None:
        super().__init__(inner.asker, seconds)
        self._inner = inner
        self.bookmark = inner.bookmark

    def prepare(self, sql: str) -> Statement:
        """Create a statement that reads the past state. A statement that writes raises `NotAllowed` when it runs.

        See `Database.prepare` for the arguments and errors.
        """
        return Statement(self._inner.prepare(sql), self._seconds)

    def batch(self, statements: Iterable[Statement], *, timeout: float | None = None) -> list[Result]:
        """Run several read-only statements on the past state, and return one result for each statement.

        See `Database.batch` for the arguments and errors.
        """
        return self._batch(statements, timeout)


class Database(_Waiting):
    """A handle for one database, created by `raylite.connect`. Threads may share a handle.

    Queries that are sent through the handle run on the primary, so they see every acknowledged write. Use
    `with_session` to read from replicas. The methods block, so use `AsyncDatabase` on an event loop.

    A failed call raises a subclass of `Error`. After `OutcomeUnknown`, `PartlyApplied` or `OutcomeNotKept`, a write
    may have taken effect, and the error's `may_have_applied` attribute is true. After any other `Error`, nothing was
    applied. A write that is interrupted by Ctrl-C may also have taken effect.

    Attributes:
        name: The database's name.
        region: The client's region, which determines the nearest replica.
    """

    def __init__(self, inner: AsyncDatabase) -> None:
        super().__init__(inner.asker, inner.seconds)
        self._inner = inner
        self.name, self.region = inner.name, inner.region

    def __repr__(self) -> str:
        return repr(self._inner)

    @property
    def _maintenance_seconds(self) -> float:
        """How long a thread waits for a restore or verification. A low limit for queries does not shorten the wait."""
        longest = max(self._asker.config.max_query_seconds, DEFAULT_CONFIG.max_query_seconds)
        return longest + limits.START_SECONDS

    def prepare(self, sql: str) -> Statement:
        """Create a statement that runs on the primary.

        This call sends no request, so a syntax error is reported only when the statement runs.

        Args:
            sql: A single SQL statement, with `?` for each parameter.

        Raises:
            ParameterError: `sql` is not a string.
            StatementError: The SQL contains a NUL character or a lone surrogate.
            LimitExceeded: The SQL is longer than 1,000,000 bytes.

        Example:
            ```python
            find = db.prepare("SELECT qty FROM orders WHERE customer = ?")
            assert find.bind("ada").first("qty") == 3
            ```
        """
        return Statement(self._inner.prepare(sql), self._seconds)

    def batch(self, statements: Iterable[Statement], *, timeout: float | None = None) -> list[Result]:
        """Run several statements on the primary in one transaction. If any statement fails, no statement is applied.

        Args:
            statements: The statements to run, in order.
            timeout: The time limit for the whole batch, in seconds. The default is 30.

        Returns:
            One result for each statement.

        Raises:
            ParameterError: The batch is empty, or a statement was prepared for a different database.
            LimitExceeded: The batch has more than 10,000 statements.
            OutcomeUnknown: The batch may or may not have been committed.
            Error: A statement failed. See `Statement.all`.

        Example:
            ```python
            change = db.prepare("UPDATE orders SET qty = qty + ? WHERE customer = ?")
            db.batch([change.bind(-1, "ada"), change.bind(1, "grace")])
            ```
        """
        return self._batch(statements, timeout)

    def exec(self, sql: str, *, timeout: float | None = None) -> list[Result]:
        """Run an SQL script on the primary, committing each statement separately. Stop at the first error.

        Args:
            sql: Statements separated by semicolons. A script cannot have parameters, `BEGIN` or `COMMIT`.
            timeout: The time limit for the whole script, in seconds. The default is 30.

        Returns:
            One result for each statement.

        Raises:
            PartlyApplied: A statement failed after earlier statements had committed writes.
            OutcomeUnknown: Any number of the statements may have been committed.
            Error: A statement failed. See `Statement.all`.

        Example:
            ```python
            db.exec("CREATE TABLE items (name TEXT); CREATE INDEX items_name ON items (name)")
            ```
        """
        asked = self._wait(partial(self._run, Mode.SCRIPT, (checked(Mode.SCRIPT, sql),)), timeout)
        return results_of(asked.answer, asked.round_trip_ms, asked.attempts)

    def with_session(self, constraint: str = FIRST_UNCONSTRAINED) -> Session:
        """Create a session, which reads from the nearest replica and always sees its own writes.

        Args:
            constraint: How fresh the session's reads must be. With `"first-unconstrained"` or `""`, the first query
                can see a slightly stale state. With `"first-primary"`, the first query runs on the primary and sees
                every acknowledged write. With `"always-primary"`, every query runs on the primary. With a bookmark,
                the session sees a state that is at least as new as the bookmark.

        Raises:
            BookmarkError: `constraint` is neither one of these names nor a well-formed bookmark.

        Example:
            ```python
            session = db.with_session()
            session.prepare("INSERT INTO orders (customer, qty) VALUES ('linus', 2)").run()

            # Any process can continue from the bookmark and see the write.
            other = raylite.connect("shop").with_session(session.bookmark)
            assert other.prepare("SELECT count(*) AS n FROM orders").first("n") == 3
            ```
        """
        return Session(self._inner.with_session(constraint), self._seconds)

    def transaction(self) -> Transaction:
        """Create an interactive transaction, in which a program can read, decide and write atomically.

        See `Transaction` for the rules and limits.

        Example:
            ```python
            with db.transaction() as tx:
                qty = tx.prepare("SELECT qty FROM orders WHERE id = 1").first("qty")
                if qty > 0:
                    tx.prepare("UPDATE orders SET qty = ? WHERE id = 1").bind(qty - 1).run()
            ```
        """
        return Transaction(self._inner.transaction(), self._seconds)

    def run_transaction(self, work: Callable[[Transaction], T], *, timeout: float | None = None) -> T:
        """Call a function in a transaction and commit. After `TransactionLost`, retry in a new transaction.

        Any other exception from the function rolls back the transaction and propagates to the caller.

        Args:
            work: A function that takes the `Transaction`. The function can be called several times, so it should
                have no side effects outside the database.
            timeout: The number of seconds after which no further attempt starts. The default is 30.

        Returns:
            The function's return value.

        Raises:
            TransactionLost: Every attempt within `timeout` was rolled back.
            OutcomeUnknown: The last attempt may or may not have been committed.

        Example:
            ```python
            def take_all(tx):
                qty = tx.prepare("SELECT qty FROM orders WHERE id = 1").first("qty")
                tx.prepare("UPDATE orders SET qty = 0 WHERE id = 1").run()
                return qty


            assert db.run_transaction(take_all) == 3
            ```
        """
        until = boottime() + self._timeout(timeout)
        while True:
            try:
                with self.transaction() as transaction:
                    return work(transaction)
            except TransactionLost:
                if boottime() + limits.RETRY_SECONDS > until:
                    raise
            machine.here.sleep(limits.RETRY_SECONDS * machine.here.random())

    def at(self, moment: Moment, *, anywhere: bool = False) -> Past:
        """Return a read-only view of the database at an earlier bookmark or time. Time travel needs cold storage.

        A bookmark is not checked until the first query on the view. That query raises `BookmarkError` if the bookmark
        is not in the retained history.

        Args:
            moment: A bookmark or a time. A time is a `datetime`, an ISO 8601 string or a Unix timestamp in seconds,
                and selects the last write at or before that time. A time without a time zone is read as UTC.
            anywhere: Whether to run the view's queries on the nearest replica instead of the primary. The replica's
                node builds the past state from cold storage and caches it.

        Raises:
            ParameterError: The time is invalid, over 5 seconds in the future, or before the earliest restore point.
            NotAllowed: Cold storage is disabled.
            Unreachable: The primary or cold storage did not respond.

        Example:
            ```python
            before = db.span().newest
            db.exec("DELETE FROM orders")
            assert db.at(before).prepare("SELECT count(*) AS n FROM orders").first("n") == 2
            ```
        """
        work = self._inner.at(moment, anywhere=anywhere)
        inner = _run_read_only(work, limits.COLD_FLUSH_SECONDS + limits.START_SECONDS)
        return Past(inner, self._seconds)

    def restore(self, moment: Moment) -> Restored:
        """Restore the database to its state at an earlier bookmark or time.

        The restore is committed as one new write. Existing sessions and bookmarks therefore stay valid, and the
        restore can be undone.

        Args:
            moment: A bookmark or a time, as for `Database.at`.

        Returns:
            The bookmark of the restored database, and the bookmark that undoes the restore.

        Raises:
            BookmarkError: The bookmark is not in the retained history.
            OutcomeUnknown: The restore may or may not have been committed.
            Error: The past state could not be read. See `Database.at`.

        Example:
            ```python
            before = db.span().newest
            db.exec("DROP TABLE orders")
            restored = db.restore(before)
            print("To undo the restore, restore to", restored.undo)
            ```
        """
        return background.run(self._inner.restore(moment), self._maintenance_seconds)

    def fork(self, name: str, moment: Moment | None = None, *, placement: str = "auto") -> Database:
        """Create an independent copy of the database, from its current state or from an earlier state.

        Forking needs cold storage. The fork reuses this database's snapshots and logs in cold storage instead of
        copying them. The fork's first query may have to wait while its primary builds the database file.

        Args:
            name: The name of the new database.
            moment: A bookmark or a time, as for `Database.at`. The default is the current state.
            placement: Where the new database runs. See `Database.set_placement`.

        Returns:
            A handle for the new database. The handle's region is the region of this database's primary.

        Raises:
            DatabaseExists: A database named `name` already exists.
            InvalidName: `name` is not a valid database name.
            ParameterError: `placement` is invalid.
            BookmarkError: The bookmark is not in the retained history.
            OutcomeUnknown: The fork may or may not have been created.
            Error: The past state could not be read. See `Database.at`.

        Example:
            ```python
            staging = db.fork("shop-staging")
            staging.exec("DELETE FROM orders")
            assert db.prepare("SELECT count(*) AS n FROM orders").first("n") == 2
            ```
        """
        seconds = limits.COLD_FLUSH_SECONDS + 2 * limits.START_SECONDS
        return Database(background.run(self._inner.fork(name, moment, placement=placement), seconds))

    def verify(self) -> Verified:
        """Rebuild the database from cold storage in a temporary file, and compare that file with the live database.

        Returns:
            A report whose `problems` field is empty if the live database and the rebuilt copy are intact and identical.

        Raises:
            NotAllowed: Cold storage is disabled.
            Unreachable: The primary or cold storage did not respond.
            Corrupt: The primary's own database file is corrupt.

        Example:
            ```python
            assert not db.verify().problems
            ```
        """
        return _run_read_only(self._inner.verify(), self._maintenance_seconds)

    def span(self) -> TimeSpan:
        """Return the earliest and latest points in the database's history that `at`, `restore` and `fork` can use.

        The primary first uploads all committed writes to cold storage, so the latest point is the current state.

        Raises:
            NotAllowed: Cold storage is disabled.
            Unreachable: The primary or cold storage did not respond.
        """
        return _run_read_only(self._inner.span(), limits.COLD_FLUSH_SECONDS + limits.START_SECONDS)

    def export(
        self,
        path: str | os.PathLike[str],
        *,
        kind: str | None = None,
        tables: Sequence[str] = (),
        schema: bool = True,
        data: bool = True,
        progress: Watch | None = None,
        timeout: float | None = None,
    ) -> Exported:
        """Export the database as an SQL dump or a SQLite file.

        The export is a consistent snapshot that includes every write acknowledged before the call.

        Args:
            path: The output file. An existing file is replaced only when the export is complete. If the path is a
                pipe or a symbolic link, the export is written to the pipe or to the link's target.
            kind: `"sql"` or `"sqlite"`. The default is `"sqlite"` if the file name ends in `.db`, `.db3`, `.s3db`,
                `.sl3`, `.sqlite` or `.sqlite3`, and `"sql"` otherwise.
            tables: The tables to include in an SQL dump. The default is all tables.
            schema: Whether an SQL dump includes the `CREATE` statements.
            data: Whether an SQL dump includes the rows.
            progress: A function that is called periodically with a `Step`, from any thread. It must not block.
            timeout: The time limit for the export, in seconds. The default is 3,600.

        Returns:
            The path, size and bookmark of the exported file.

        Raises:
            ParameterError: The file name implies an unsupported format, such as `.csv` or `.gz`; a table does not
                exist; or `tables`, `schema` or `data` was set for a SQLite file.
            NotAllowed: An SQL dump would include a virtual table.
            StorageFull: This machine, or the node that supplies the data, has no space for a copy of the database.

        Example:
            ```python
            db.export("shop.db")
            db.export("orders.sql", tables=["orders"], schema=False)
            ```
        """
        seconds = seconds_of(timeout, self._asker.config.max_query_seconds, self._asker.config)
        work = self._inner.export(
            path, kind=kind, tables=tables, schema=schema, data=data, progress=progress, timeout=seconds
        )
        return _run_read_only(work, seconds + limits.THREAD_GRACE_SECONDS)

    def import_file(
        self, path: str | os.PathLike[str], *, progress: Watch | None = None, timeout: float | None = None
    ) -> ImportedFile:
        """Import an SQL dump or a SQLite file in one transaction. If any part fails, nothing is applied.

        Other writes wait while the primary applies the file. For an SQL dump, foreign keys are checked at the end of
        the import. `BEGIN` and `COMMIT` in the dump do not start separate transactions. `ROLLBACK` and savepoints are
        not allowed. A SQLite file must be encoded in UTF-8, and can be imported only into a database that has no
        tables.

        Args:
            path: The input file, whose format is detected from its first bytes. Input from a pipe is first saved to a
                temporary file.
            progress: A function that is called periodically with a `Step`, from any thread. It must not block.
            timeout: The time limit for the import, in seconds. The default is 3,600.

        Returns:
            The bookmark after the import, and the numbers of statements and changed rows.

        Raises:
            StatementError: A statement failed. The message gives the line number.
            ParameterError: The file cannot be read, or is a corrupt SQLite file.
            NotAllowed: A statement is not allowed, or a SQLite file was given for a database that has tables.
            OutcomeUnknown: The import may or may not have been committed.

        Example:
            ```python
            db.export("shop.sql")
            copy = raylite.connect("shop-copy", create=True)
            copy.import_file("shop.sql")
            ```
        """
        seconds = seconds_of(timeout, self._asker.config.max_query_seconds, self._asker.config)
        work = self._inner.import_file(path, progress=progress, timeout=seconds)
        return background.run(work, seconds + limits.THREAD_GRACE_SECONDS)

    def info(self) -> DatabaseInfo:
        """Return the database's id, its regions and the status of its actors, without waking a hibernating database.

        Raises:
            DatabaseNotFound: The database was deleted.
            Unreachable: raylite's registry of databases did not respond.
        """
        return _run_read_only(self._inner.info(), limits.START_SECONDS)

    def set_placement(self, placement: str) -> None:
        """Choose where the database runs. An awake database moves in the background.

        Args:
            placement: `"dedicated"` for actors of its own, `"shared"` for hosts that it shares with other databases, or
                `"auto"` to follow the system's `placement` setting.

        Raises:
            ParameterError: `placement` is none of these values.
            DatabaseNotFound: The database was deleted.
            Unreachable: raylite's registry of databases did not respond.
            OutcomeUnknown: The registry did not confirm the change. It is safe to repeat the call.
        """
        background.run(self._inner.set_placement(placement), 2 * limits.START_SECONDS)
