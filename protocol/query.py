"""The wire types of queries and their responses."""

from __future__ import annotations

import enum
from collections.abc import Iterable
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

import msgspec

from raylite.protocol import errors
from raylite.protocol.unreadable import Unreadable

if TYPE_CHECKING:
    Value = None | int | float | str | bytes
else:
    Value = Any  # msgspec cannot decode a union of str and bytes, so `check_value_types` checks the types.


_SQLITE_VALUE_TYPES: Final = frozenset({type(None), bool, int, float, str, bytes})


def check_value_types(rows: Iterable[Iterable[object]]) -> None:
    """Raise TypeError if any value in these rows has a type that SQLite does not support."""
    if not _SQLITE_VALUE_TYPES.issuperset(map(type, chain.from_iterable(rows))):
        raise TypeError("a value has a type that SQLite does not support")


class Mode(enum.StrEnum):
    """How a query's statements run.

    Attributes:
        RUN: One statement.
        BATCH: Several statements in one transaction.
        MANY: One statement, once for each row of parameters, in one transaction.
        SCRIPT: A text of several statements, each in its own transaction.
        COMMIT: Commit an interactive transaction.
        ROLLBACK: Roll back an interactive transaction.
        SETTLE: Return the outcome of the write that has the query's key, and prevent that write from running later.
    """

    RUN = "run"
    BATCH = "batch"
    MANY = "many"
    SCRIPT = "script"
    COMMIT = "commit"
    ROLLBACK = "rollback"
    SETTLE = "settle"


class Kind(enum.StrEnum):
    """What a query's fields ask for. `Query.kind` derives it, so it is not sent.

    A subclass of `Query` runs on the primary's write connection, even if its fields ask for a read.

    Attributes:
        READ: A read of the current state.
        PAST: A read of an earlier state.
        POLL: A long poll.
        READ_TRANSACTION: A step of a read-only transaction.
        TRANSACTION: A step of a transaction that holds the write lock.
        WRITE: Any other query. It is allowed to write, whether or not its SQL does.
        is_read: Whether such a query never writes, so that it needs no idempotency key.
    """

    READ = "read"
    PAST = "past"
    POLL = "poll"
    READ_TRANSACTION = "read transaction"
    TRANSACTION = "transaction"
    WRITE = "write"

    def __init__(self, value: str) -> None:
        self.is_read = value not in ("transaction", "write")


class Dialect(enum.StrEnum):
    """The SQL rules that apply: raylite's or Cloudflare D1's (docs/guides/d1.md)."""

    RAYLITE = "raylite"
    D1 = "d1"


class RayliteGeneratedSql(str):
    """A string that marks SQL as raylite's own, such as a schema listing. Pass it wherever SQL is accepted.

    If a user lowers the result size limits `result_rows` and `result_bytes`, such a query is not affected,
    because the user cannot rewrite it to return less.
    """

    __slots__ = ()


class Statement(msgspec.Struct, frozen=True, array_like=True):
    """SQL text and its positional parameters.

    Attributes:
        rows: For MANY, the parameters of each run.
        batch_bytes: For RUN, the size after which the rest of a read's rows go to a cursor. 0 asks for all rows.
        raw_text: Return each TEXT value with one character for each of its bytes, which need not be valid UTF-8.
        is_own: Whether raylite wrote the SQL for its own use. See `RayliteGeneratedSql`.
        tables: For RUN, tables whose rows follow those of the SELECT, from the same state. An empty row precedes
            each table. Unlike the parts of a compound SELECT, the tables can have any numbers of columns.
        switched_pragmas: `foreign_keys`, if they are off while this statement runs. DB-API sets it for ALTER.
        max_values: The most values that the query's results may have from here on, or 0. A cursor counts each batch.
    """

    sql: str
    params: tuple[Value, ...] = ()
    rows: tuple[tuple[Value, ...], ...] = ()
    batch_bytes: int = 0
    raw_text: bool = False
    is_own: bool = False
    tables: tuple[str, ...] = ()
    switched_pragmas: tuple[str, ...] = ()
    max_values: int = 0


class LongPollOptions(msgspec.Struct, frozen=True, array_like=True):
    """The options of a long poll, which is a read query that waits until its result changes.

    A long poll without statements waits for any commit.

    Attributes:
        last_seen_bookmark: The bookmark (log position) that the previous poll returned in `Answer.next_poll_bookmark`.
            The read runs once the primary or replica has a later entry, or at once if this is "".
        known_results_digest: A hash of the results that the client already has, to detect a change, or empty.
        max_wait_seconds: The time after which the primary or replica responds without results.
        query_timeout_seconds: The time limit of each run of the read.
    """

    last_seen_bookmark: str
    known_results_digest: bytes
    max_wait_seconds: float
    query_timeout_seconds: float


class Query(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A client's request to run SQL statements on a primary or replica.

    Attributes:
        bookmark: The newest bookmark that the session has seen, or "".
        seconds: The time that is left until the client's timeout.
        primary: Only the primary may respond.
        at: The bookmark of the state to read, or "" for the current state.
        key: The idempotency key: 16 random bytes that all attempts share. Empty for a query that is sent once.
        since: The newest bookmark that the client had seen before any attempt that may have run, or "". If keys after
            it may have been evicted, the outcome is unknown and the query does not run.
        repeated: An earlier attempt may have run.
        dialect: The SQL rules that apply. Never D1 for a script.
        number: Identifies all attempts in `raylite queries` and for cancellation. 0 if the query is too short-lived.
        trace: The W3C traceparent of the query's span, or "".
        transaction: The random id of the interactive transaction in which the query runs, or empty.
        step: The number of earlier queries in that transaction. Step 0 begins it.
        only_reads: The client is not permitted to write.
        recalls: The session's `last_insert_rowid()` and `changes()`. Without a session, only D1's dialect
            has values for them, which are those of the latest write.
        expect_read: Run on a read-only connection. If the query would write, the response is
            `RESEND_AS_WRITE_RESPONSE`. With `transaction`, the transaction is read-only, and a write fails.
        watch: Set if the query is a long poll.
        transaction_seconds: In step 0, a longer time limit that the client wants for the transaction, or 0.
        replica: In a read-only transaction, the replica that holds the snapshot, or `ANY_REPLICA` before it is taken.
            It overrides `primary`.
        client: Tells apart the clients of one gateway, which take turns when their results must wait. Otherwise 0.
    """

    database: str
    mode: Mode
    statements: tuple[Statement, ...]
    bookmark: str
    seconds: float
    primary: bool = False
    at: str = ""
    key: bytes = b""
    since: str = ""
    repeated: bool = False
    dialect: Dialect = Dialect.RAYLITE
    number: int = 0
    trace: str = ""
    transaction: bytes = b""
    step: int = 0
    only_reads: bool = False
    recalls: tuple[int, int] | None = None
    expect_read: bool = False
    watch: LongPollOptions | None = None
    transaction_seconds: float = 0.0
    replica: str = ""
    client: int = 0

    @property
    def kind(self) -> Kind:
        """What the query asks for. This does not check that the other fields fit that kind."""
        if self.watch is not None:
            return Kind.POLL
        if self.at:
            return Kind.PAST
        if self.expect_read or self.only_reads:
            return Kind.READ_TRANSACTION if self.transaction else Kind.READ
        return Kind.TRANSACTION if self.transaction else Kind.WRITE


class SpeculativeQuery(Query, frozen=True):
    """A query of a transaction that may see earlier commits before a quorum has confirmed them.

    The primary responds at once if the query succeeds and leaves the transaction open.
    """


class StatementMeta(msgspec.Struct, frozen=True, array_like=True):
    """The statistics of one executed statement.

    Attributes:
        duration_ms: The time that SQLite took.
        changes: The number of rows that the statement changed.
        last_row_id: The rowid of the last INSERT.
        changed_db: Whether the statement changed the database.
        size_after: The size of the database in bytes.
        rows_read: An estimate of the rows read (docs/reference/python.md), or None if it is unknown.
        rows_written: An estimate of the rows written, or None if it is unknown.
        own_changes: The part of `changes` that triggers and foreign key actions did not cause.
    """

    duration_ms: float
    changes: int
    last_row_id: int
    changed_db: bool
    size_after: int
    rows_read: int | None
    rows_written: int | None
    own_changes: int = 0


class Rows(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The result of one statement. Each row has one value for each name in `columns`.

    `declared_types` has each column's type from its table's definition, or None for an expression. It may be empty.
    """

    columns: tuple[str, ...]
    rows: list[tuple[Value, ...]]
    meta: StatementMeta
    declared_types: tuple[str | None, ...] = ()


class Answer(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The successful response to a query, with one `Rows` result for each statement.

    A long poll (a read that waits for its result to change) gets no results if nothing changed.

    Attributes:
        bookmark: The position of the newest log entry that the query may have seen.
        served_by: The name of the actor that ran the query.
        region: That actor's region.
        primary: Whether that actor is the primary.
        wrote: Whether at least one statement was not read-only.
        cursor: The id with which to fetch the remaining rows from that actor, or "" if there are none.
        next_poll_bookmark: For a long poll, the position of a log entry that the results certainly include. The next
            poll waits for a later entry.
        has_deferred_violation: Whether the open transaction now violates a deferred foreign key, and so cannot commit.
    """

    results: list[Rows]
    bookmark: str
    served_by: str
    region: str
    primary: bool
    wrote: bool
    cursor: str = ""
    next_poll_bookmark: str = ""
    has_deferred_violation: bool = False


class Failure(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The response to a query that failed.

    Attributes:
        error_class_name: The name of the exception's class in `protocol.errors`.
        error_arguments: The values from which the client rebuilds the exception.
        bookmark: The position of the newest log entry that the query may have seen, or "".
        rolled_back_on_conflict: Whether a constraint ended the interactive transaction, as with `OR ROLLBACK`.
    """

    error_class_name: str
    error_arguments: tuple[str | int | float, ...]
    bookmark: str = ""
    rolled_back_on_conflict: bool = False


RESEND_AS_WRITE_RESPONSE: Final = Failure("NeedsWriter", ())
"""The response to a query that was sent as a read (`expect_read`) but turned out to write.

Nothing was applied, and the client resends the query as a write.
"""

ANY_REPLICA: Final = "*"
"""The `Query.replica` that lets the nearest replica, or else the primary, take a transaction's snapshot."""

IDEMPOTENCY_KEY_BYTES: Final = 16
"""The size in bytes of a write's idempotency key."""


def error_to_failure(error: errors.Error, bookmark: str = "") -> Failure:
    """Convert an exception to the `Failure` response that is sent to the client.

    `bookmark` names the newest log entry that the query may have seen, or is "".
    """
    return Failure(*errors.encode(error.for_clients() if isinstance(error, Unreadable) else error), bookmark)


def error_from_failure(failure: Failure) -> errors.Error:
    """Convert a `Failure` response back to an exception.

    If the fields do not fit the named error class, the result is a plain `Error` with all the fields.
    """
    try:
        return errors.decode(failure.error_class_name, failure.error_arguments)
    except TypeError:
        return errors.Error(failure.error_class_name, *failure.error_arguments)
