"""The blocking API for a statement."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import overload

from raylite.client.execution.conversion import Bindable
from raylite.client.execution.cursors import RowStream
from raylite.client.execution.parameters import Parameters, build_executemany_statement
from raylite.client.execution.results import (
    Result,
    Row,
    TimedQueryResponse,
    empty_result,
    first_row_or_value,
    rows_as_lists,
)
from raylite.client.features.live.queries import LiveQuery
from raylite.client.statements import AsyncStatement
from raylite.client.sync.base import MIN_TIMEOUT_SECONDS, BlockingHandle
from raylite.protocol.query import Mode, Value
from raylite.router.background import background
from raylite.runtime.platform.machine import boottime


class Statement(BlockingHandle):
    """An immutable SQL statement with its bound values, created by `prepare`. A statement can run any number of times.

    A statement runs on the `Database`, `Session`, `Transaction` or `Past` object whose `prepare` method created it.
    A statement can run until its timeout expires. The default timeout is the `query_seconds` setting, and the largest
    permitted timeout is the `max_query_seconds` setting.
    """

    def __init__(self, inner: AsyncStatement, seconds: float) -> None:
        super().__init__(inner._executor, seconds)
        self._inner = inner

    def __repr__(self) -> str:
        return repr(self._inner)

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
            *values: One value for each parameter, in order. Each value is None, a bool, int, float or str, a date or
                time, or a bytes-like object. A bool is stored as 0 or 1, NaN as NULL, and a date or time as ISO 8601
                text such as `2026-01-31 12:00:00`. A NumPy or Arrow scalar is stored like the equal Python value, and
                a NumPy array of numbers as a blob of its elements in C order.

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
        asked = self._execute(timeout)
        return asked.results()[0]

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

    def run_many(self, rows: Iterable[Parameters], *, timeout: float | None = None) -> Result:
        """Run the statement once for each row of values, atomically. If any row fails, no row is applied.

        For bulk writes, this method is much faster than a batch with one statement for each row.

        Args:
            rows: The rows. Each row is a sequence of the values that `bind` accepts, a row of a NumPy array, or a
                mapping for named parameters. If there are no rows, no request is sent.
            timeout: The time limit for the call, in seconds. The default is 30.

        Returns:
            A single result whose `meta.changes` is the total for all rows. The output of `RETURNING` is discarded.

        Raises:
            ParameterError: `rows` contains an invalid row or value.
            LimitExceeded: There are more than 100,000 rows.
            Error: The statement failed. See `Statement.all`.

        Example:
            ```python
            insert = db.prepare("INSERT INTO orders (customer, qty) VALUES (?, ?)")
            result = insert.run_many([("linus", 2), ("margaret", 7)])
            assert result.meta.changes == 2
            ```
        """
        # On this thread, because a generator may itself run queries.
        text = build_executemany_statement(self.sql, rows)
        if not text.rows:
            return empty_result()
        asked = self._run_blocking(partial(self._run_query_async, Mode.MANY, (text,)), timeout)
        return asked.results()[0]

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
        return first_row_or_value(self._execute(timeout).answer.results[0], column)

    def raw(self, *, column_names: bool = False, timeout: float | None = None) -> list[list[Value]]:
        """Run the statement and return each row as a list. Columns that share a name are all kept.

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
        return rows_as_lists(self._execute(timeout).answer.results[0], column_names=column_names)

    def stream(self, *, timeout: float | None = None) -> RowStream:
        """Run the statement and return its rows in batches, so that a result of any size needs little memory.

        All rows come from one snapshot. Other queries, including writes in the same session or transaction, can run
        while the stream is open. A small result takes a single request, and a write runs as it does with `run`.

        Args:
            timeout: The time limit for each batch, in seconds. The default is 30. In a transaction or on a past state,
                SQLite must also compute the whole result within this time.

        Returns:
            An iterator over lists of rows. Close it if you stop reading early.

        Raises:
            CursorLost: Raised during iteration if the remaining rows were lost, for example in a failover.
            Error: The statement failed, possibly during iteration. See `Statement.all`.

        Example:
            ```python
            with db.prepare("SELECT customer, qty FROM orders").stream() as stream:
                assert stream.columns == ("customer", "qty")
                for batch in stream:
                    print(len(batch), "rows")
            ```
        """
        seconds = self._resolve_timeout(timeout)
        asked = Statement(self._inner._batched(), seconds)._execute(None)
        return RowStream(self._executor.router, asked, seconds, background.loop)

    def watch(self, *, timeout: float | None = None, idle_timeout: float | None = None) -> LiveQuery:
        """Return an iterator that yields the statement's current result, and then each changed result.

        The statement runs again after commits: on the nearest replica in a session, and otherwise on the primary. A
        result is never older than the previous one, even across a failover. A slow loop skips intermediate results and
        gets the latest one. The database and the session can be used inside the loop.

        Args:
            timeout: The time limit for each run of the statement, and for retries while the database is unavailable,
                in seconds. The default is 30. It does not limit the wait for a change.
            idle_timeout: The number of seconds to wait for a change. The iteration ends if none arrives. By default, it
                waits without a limit.

        Returns:
            An iterator over `LiveResult` objects. The statement first runs when the iteration begins.

        Raises:
            NotAllowed: The statement belongs to a transaction or a past state. During iteration: the statement writes,
                or `raylite.shutdown` was called.
            DatabaseNotFound: Raised during iteration if the database was deleted.
            Error: Raised during iteration if the statement failed. See `Statement.all`.

        Example:
            ```python
            for result in db.prepare("SELECT count(*) AS n FROM orders").watch():
                print(result[0]["n"], "orders at", result.bookmark)
                if result[0]["n"] == 4:
                    break
                db.execute("INSERT INTO orders (customer, qty) VALUES ('linus', 1)")
            ```
        """
        text = self._inner._text_for(self._executor.database_id)
        return LiveQuery(self._executor, text, self._resolve_timeout(timeout), idle_timeout)

    def _execute(self, timeout: float | None) -> TimedQueryResponse:
        """Run the statement on this thread if it is a fast read, and on the background loop otherwise."""
        # Saves two calls per read.
        seconds = self._seconds if timeout is None else self._resolve_timeout(timeout)
        began = boottime()
        return self._inner._read(seconds) or self._run_blocking(
            self._inner._ask, max(MIN_TIMEOUT_SECONDS, seconds - (boottime() - began))
        )
