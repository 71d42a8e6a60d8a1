"""The results of queries, and their conversion from responses."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property

import msgspec

from raylite.actors.stream.codec import from_failure
from raylite.policies.errors import (
    PartlyApplied,
    StatementError,
)
from raylite.policies.query import Answer, Rows, Value
from raylite.router.query.ports import Reply

Row = dict[str, Value]


class Timings(msgspec.Struct, frozen=True):
    """The durations of a query, in milliseconds.

    Attributes:
        sql_duration_ms: The time that SQLite spent on the statement.
        round_trip_ms: The duration of the whole request as the client measured it, including retries. All statements
            of a batch have the same value.
    """

    sql_duration_ms: float
    round_trip_ms: float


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


class Result(msgspec.Struct, frozen=True, dict=True):
    """The rows and metadata that one statement returned.

    Attributes:
        results: The rows, each as a dict from column name to value. If several columns share a name, the dict holds
            the value of the last such column. `rows` has all columns.
        meta: Metadata about the statement's execution.
        success: Always true, because a failed statement raises an exception. The field exists to match D1.
    """

    results: list[Row]
    meta: Meta
    success: bool = True

    # `columns` and `rows` are not fields, so that a result encodes to the same JSON object as in D1.

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of the columns, in order, even if there are no rows. A name can occur more than once."""
        return self._table[0]

    @property
    def rows(self) -> list[tuple[Value, ...]]:
        """The rows, each as a tuple with one value for each name in `columns`."""
        return self._table[1]

    @cached_property
    def _table(self) -> tuple[tuple[str, ...], list[tuple[Value, ...]]]:
        """The columns and rows. `results_of` sets them. A result that was decoded from JSON has only its dicts."""
        return tuple(self.results[0]) if self.results else (), [tuple(row.values()) for row in self.results]

    def __iter__(self) -> Iterator[tuple[Value, ...]]:
        return iter(self.rows)


def results_of(answer: Answer, round_trip_ms: float, attempts: int) -> list[Result]:
    """Return one `Result` for each statement of a response."""
    found: list[Result] = []
    for rows in answer.results:
        did = rows.meta
        meta = Meta(
            answer.served_by, answer.region, answer.primary, Timings(did.duration_ms, round_trip_ms),
            did.duration_ms, did.changes, did.last_row_id, did.changed_db, did.size_after, did.rows_read,
            did.rows_written, attempts,
        )  # fmt: skip
        result = Result([dict(zip(rows.columns, row, strict=True)) for row in rows.rows], meta)
        result.__dict__["_table"] = rows.columns, rows.rows
        found.append(result)
    return found


def as_lists(rows: Rows, *, column_names: bool) -> list[list[Value]]:
    """Return the rows as lists, optionally after a list of the column names."""
    head: list[list[Value]] = [list(rows.columns)] if column_names else []
    return head + [list(row) for row in rows.rows]


def first_of(rows: Rows, column: str | None) -> Row | Value:
    """Return the first row, one value from that row, or None if there are no rows.

    Raises:
        StatementError: The column does not exist.
        PartlyApplied: The column does not exist, but the statement has written.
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


class Asked(msgspec.Struct, frozen=True):
    """A successful response. The fields are those of `Reply`. `attempts` is 0 for a read of a local file."""

    answer: Answer
    attempts: int
    round_trip_ms: float


def asked_of(reply: Reply) -> Asked:
    """Return a successful response, or raise the error that the reply carries."""
    if isinstance(reply.answer, Answer):
        return Asked(reply.answer, reply.attempts, reply.round_trip_ms)
    raise from_failure(reply.answer)
