"""The results of queries, and their conversion from responses."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cached_property
from typing import TYPE_CHECKING, Any, overload

import msgspec

from raylite.client.execution import frames, previews
from raylite.client.execution.records import Record, record_class_for_columns
from raylite.policies.session import FIRST_PRIMARY
from raylite.protocol.errors import PartlyApplied, StatementError
from raylite.protocol.errors.base import omit_write_outcome
from raylite.protocol.json_encoding import make_json_encodable
from raylite.protocol.query import Answer, Mode, Rows, Statement, Value, error_from_failure
from raylite.protocol.sql.hints import statement_keywords
from raylite.router.query.ports import QueryReply

if TYPE_CHECKING:
    import pandas
    import pyarrow

Row = dict[str, Value]
_ColumnsAndRows = tuple[tuple[str, ...], list[tuple[Value, ...]]]


@make_json_encodable
class Timings(msgspec.Struct, frozen=True):
    """The durations of a query, in milliseconds.

    Attributes:
        sql_duration_ms: The time that SQLite spent on the statement.
        round_trip_ms: The duration of the whole request as the client measured it, including retries. All statements
            of a batch have the same value.
    """

    sql_duration_ms: float
    round_trip_ms: float


@make_json_encodable
class Meta(msgspec.Struct, frozen=True):
    """Metadata about a statement's execution: where the statement ran, how long it took and what it changed.

    Attributes:
        served_by: The name of the primary or replica that served the statement, such as `replica:shop:weur`.
        served_by_region: The region of the primary or replica that served the statement.
        served_by_primary: Whether the primary served the statement.
        timings: The time spent in SQLite and the duration of the whole request.
        duration: The time that SQLite spent on the statement, in milliseconds.
        changes: The number of rows inserted, updated or deleted, including by triggers and foreign key actions.
        last_row_id: The rowid of the most recently inserted row. Rely on this value only after an `INSERT`.
        changed_db: Whether the statement changed the database.
        size_after: The size of the database after the statement, in bytes.
        rows_read: An estimate of the number of rows read, or None if raylite has no estimate.
        rows_written: An estimate of the number of rows written, or None if raylite has no estimate.
        total_attempts: The number of times that the client sent the query. The value is 0 if the client read a local
            replica's file directly.
        bookmark: See `Result.bookmark`.
    """

    served_by: str
    served_by_region: str
    served_by_primary: bool
    timings: Timings
    duration: float
    changes: int
    last_row_id: int
    changed_db: bool
    size_after: int
    rows_read: int | None
    rows_written: int | None
    total_attempts: int
    bookmark: str = ""


@make_json_encodable
class Result(msgspec.Struct, frozen=True, dict=True):
    """The rows and metadata that one statement returned.

    Iteration and indexing give each row as a `Record`, and `len` gives the number of rows. A result is always true,
    even if it has no rows. In a notebook, a result shows its first rows as a table. FastAPI, Ray Serve, Flask
    and pydantic encode a result as a JSON object with its three attributes, as Cloudflare D1 does.

    Example:
        ```python
        result = db.execute("SELECT customer, qty FROM orders ORDER BY id")
        assert result.columns == ("customer", "qty")
        assert result.rows == [("ada", 3), ("grace", 5)]
        assert [row["qty"] for row in result] == [3, 5]
        ```

    Attributes:
        results: The rows, each as a dict from column name to value. If several columns share a name, the dict holds
            the value of the last such column. `rows` has all columns.
        meta: Metadata about the statement's execution.
        success: Always true, because a failed statement raises an exception. The field matches Cloudflare D1.
    """

    results: list[Row]
    meta: Meta
    success: bool = True

    # `columns` and `rows` are not fields, so that a result encodes to the same JSON object as in D1.

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of the columns, in order, even if there are no rows. A name can occur more than once."""
        return self._columns_and_rows[0]

    @property
    def rows(self) -> list[tuple[Value, ...]]:
        """The rows, each as a tuple with one value for each name in `columns`."""
        return self._columns_and_rows[1]

    @property
    def bookmark(self) -> str:
        """A bookmark that covers the statement. A session that starts from it sees what the statement wrote and read.

        In a transaction that may write, the commit's position is not known yet. The value is then `"first-primary"`,
        which starts a session at the primary. It is `""` if no statement ran, and for `query_all`.

        Example:
            ```python
            written = db.execute("DELETE FROM orders")
            assert db.with_session(written.bookmark).execute("SELECT * FROM orders").rows == []
            ```
        """
        return self.meta.bookmark

    def fetchone(self) -> Record | None:
        """Return the next row that has not been fetched, or None after the last row, as a DB-API cursor does.

        Fetching does not affect iteration, `rows` or `results`.

        Example:
            ```python
            (count,) = db.execute("SELECT count(*) FROM orders").fetchone()
            assert count == 2
            ```
        """
        return next(self._unfetched_rows, None)

    def fetchall(self) -> list[Record]:
        """Return all rows that have not been fetched, as a DB-API cursor does."""
        return list(self._unfetched_rows)

    def to_pandas(self) -> pandas.DataFrame:
        """Return the rows as a pandas data frame.

        An integer column with NULLs has the nullable type `Int64`. A column of integers and reals has the type
        `float64`, unless that would round an integer. Any other column with mixed types has the type `object`.

        Raises:
            MissingExtra: pandas is not installed.

        Example:
            ```python
            frame = db.execute("SELECT customer, qty FROM orders").to_pandas()
            assert frame["qty"].sum() == 8
            ```
        """
        return frames.to_pandas(*self._columns_and_rows)

    def to_arrow(self) -> pyarrow.Table:
        """Return the rows as an Arrow table.

        Each column has the type `int64`, `float64`, `string` or `binary`, or `null` if it has no values. A column of
        integers and reals has the type `float64`.

        Raises:
            TypeError: A column has any other mix of types, or has reals and an integer beyond 2^53.
            MissingExtra: pyarrow is not installed.

        Example:
            ```python
            table = db.execute("SELECT customer, qty FROM orders").to_arrow()
            assert table.num_rows == 2
            ```
        """
        return frames.to_arrow(*self._columns_and_rows)

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        table: Any = self.to_arrow()  # the stubs leave the method untyped
        return table.__arrow_c_stream__(requested_schema)

    def __len__(self) -> int:
        return len(self.results)

    def __bool__(self) -> bool:
        return True  # programs test `if result:` to tell a result from None

    def __iter__(self) -> Iterator[Record]:
        return map(record_class_for_columns(self.columns), self.rows)

    @overload
    def __getitem__(self, index: int) -> Record: ...
    @overload
    def __getitem__(self, index: slice) -> list[Record]: ...
    def __getitem__(self, index: int | slice) -> Record | list[Record]:
        record = record_class_for_columns(self.columns)
        return [*map(record, self.rows[index])] if isinstance(index, slice) else record(self.rows[index])

    def __repr__(self) -> str:
        return f"<result: {previews.format_text_preview(*self._columns_and_rows, self.meta.changes)}>"

    def __rich_repr__(self) -> None:  # type: ignore[override]
        """Make rich use `repr` instead of printing every row."""

    def _repr_html_(self) -> str:
        return previews.format_html_preview(*self._columns_and_rows, self.meta.changes)

    def __reduce__(self) -> tuple[Callable[..., Result], tuple[object, ...]]:
        return _restored, (self.results, self.meta, self.success, self._columns_and_rows)

    def __copy__(self) -> Result:
        return _restored(self.results, self.meta, self.success, self._columns_and_rows)

    @cached_property
    def _columns_and_rows(self) -> _ColumnsAndRows:
        """The column names, and the rows as tuples.

        `results_from_response` presets this value. For a result that was decoded from JSON, it is rebuilt from the row
        dicts.
        """
        return tuple(self.results[0]) if self.results else (), [tuple(row.values()) for row in self.results]

    @cached_property
    def _unfetched_rows(self) -> Iterator[Record]:
        return iter(self)


def _restored(results: list[Row], meta: Meta, success: bool, table: _ColumnsAndRows) -> Result:
    result = Result(results, meta, success)
    result.__dict__["_columns_and_rows"] = table
    return result


def empty_result() -> Result:
    """Return the result of a call that had nothing to run, and so sent no request."""
    return Result([], Meta("", "", False, Timings(0.0, 0.0), 0.0, 0, 0, False, 0, 0, 0, 0))


def results_from_response(
    answer: Answer, round_trip_ms: float, attempts: int, *, is_uncommitted: bool = False
) -> list[Result]:
    """Return one `Result` for each statement of a response. See `TimedQueryResponse` for the arguments."""
    found: list[Result] = []
    bookmark = FIRST_PRIMARY if is_uncommitted else answer.bookmark
    for rows in answer.results:
        stats = rows.meta
        meta = Meta(
            answer.served_by, answer.region, answer.primary, Timings(stats.duration_ms, round_trip_ms),
            stats.duration_ms, stats.changes, stats.last_row_id, stats.changed_db, stats.size_after, stats.rows_read,
            stats.rows_written, attempts, bookmark,
        )  # fmt: skip
        result = Result([dict(zip(rows.columns, row, strict=True)) for row in rows.rows], meta)
        result.__dict__["_columns_and_rows"] = rows.columns, rows.rows
        found.append(result)
    return found


def rows_as_lists(rows: Rows, *, column_names: bool) -> list[list[Value]]:
    """Return the rows as lists, optionally after a list of the column names."""
    head: list[list[Value]] = [list(rows.columns)] if column_names else []
    return head + [list(row) for row in rows.rows]


def first_row_or_value(rows: Rows, column: str | None) -> Row | Value:
    """Return a result's first row, or only one value of that row if a column is given.

    Return None if there are no rows.

    Raises:
        StatementError: The column does not exist, and the statement wrote nothing.
        PartlyApplied: The column does not exist, but the statement has already changed the database.
    """
    if column is not None and column not in rows.columns:
        names = ", ".join(map(repr, rows.columns))
        present = f"its columns are {names}" if names else "the statement returns no columns"
        missing = f"the result has no column {column!r}; {present}"
        if rows.meta.changed_db:
            raise PartlyApplied(
                StatementError.__name__, missing, "The statement ran, and its writes remain in effect."
            )
        raise StatementError(missing)
    if not rows.rows:
        return None
    found: Row = dict(zip(rows.columns, rows.rows[0], strict=True))
    return found if column is None else found[column]


class TimedQueryResponse(msgspec.Struct, frozen=True):
    """A successful query response, with its number of attempts and its round-trip time.

    `attempts` is 0 for an in-process read. `is_uncommitted` is true in an open transaction that may write. The
    response's bookmark then precedes the transaction's writes.
    """

    answer: Answer
    attempts: int
    round_trip_ms: float
    is_uncommitted: bool = False

    def results(self) -> list[Result]:
        """Return one `Result` for each statement."""
        return results_from_response(
            self.answer, self.round_trip_ms, self.attempts, is_uncommitted=self.is_uncommitted
        )


def response_or_raise(
    reply: QueryReply, mode: Mode | None = None, statements: tuple[Statement, ...] = ()
) -> TimedQueryResponse:
    """Return the successful response in a `QueryReply`, or raise the error that the `QueryReply` carries.

    If the query's `mode` and `statements` show that it only reads, the message does not mention writes.
    """
    if isinstance(reply.answer, Answer):
        return TimedQueryResponse(reply.answer, reply.attempts, reply.round_trip_ms)
    error = error_from_failure(reply.answer)
    if mode in (Mode.RUN, Mode.BATCH) and all(
        keyword in ("SELECT", "VALUES", "EXPLAIN") for keyword in statement_keywords(statements)
    ):
        omit_write_outcome(error)
    raise error
