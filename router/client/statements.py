"""The asyncio API for statements and past states. `raylite.router.client.sync` has the blocking API.

Parameters are what SQLite has; others are refused before anything is sent.
"""

# ruff: noqa: ASYNC109 - the name that users know; `asyncio.timeout` outside would cancel, and so lose the outcome

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import chain
from typing import Final, Protocol, cast, overload

import msgspec

from raylite.actors.machine import boottime
from raylite.actors.sqlite.authorizer import changes_rows
from raylite.actors.stream.codec import from_failure
from raylite.policies import limits
from raylite.policies.errors import (
    BookmarkError,
    DatabaseNotFound,
    KeyForgotten,
    LimitExceeded,
    NotAllowed,
    OutcomeUnknown,
    Overloaded,
    ParameterError,
    PartlyApplied,
    StatementError,
    Unreachable,
)
from raylite.policies.query import Answer, Dialect, Failure, Mode, Query, Rows, Statement, Value, check
from raylite.policies.query import Statement as Text
from raylite.policies.session import FIRST_PRIMARY, SessionState
from raylite.router.query.errand import Errand, Reply, Router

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


class Result(msgspec.Struct, frozen=True):
    """The rows and metadata that one statement returned.

    Attributes:
        results: The rows, each as a dict from column name to value. If several columns share a name, the dict holds
            the value of the last such column. Use `Statement.raw` to get all columns.
        meta: Metadata about the statement's execution.
        success: Always true, because a failed statement raises an exception. The field exists to match D1.
    """

    results: list[Row]
    meta: Meta
    success: bool = True


def results_of(answer: Answer, round_trip_ms: float, attempts: int) -> list[Result]:
    """One result a statement."""
    found: list[Result] = []
    for rows in answer.results:
        did = rows.meta
        meta = Meta(
            answer.served_by, answer.region, answer.primary, Timings(did.duration_ms, round_trip_ms),
            did.duration_ms, did.changes, did.last_row_id, did.changed_db, did.size_after, did.rows_read,
            did.rows_written, attempts,
        )  # fmt: skip
        found.append(Result([dict(zip(rows.columns, row, strict=True)) for row in rows.rows], meta))
    return found


def as_lists(rows: Rows, *, column_names: bool) -> list[list[Value]]:
    """The rows as lists, after the columns' names if they are wanted."""
    head: list[list[Value]] = [list(rows.columns)] if column_names else []
    return head + [list(row) for row in rows.rows]


def first_of(rows: Rows, column: str | None) -> Row | Value:
    """The first row, or one column of it; None without rows.

    Raises `StatementError` for an unknown column, `PartlyApplied` if the statement has written.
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


class AsyncStatement:
    """The asyncio version of `Statement`: an immutable SQL statement with its bound values."""

    def __init__(self, asker: Asker, text: Text) -> None:
        self._asker, self._text = asker, text

    def __repr__(self) -> str:
        return f"<statement {self.sql[:60]!r} with {len(self.params)} parameters>"

    @property
    def sql(self) -> str:
        """The SQL of the statement."""
        return self._text.sql

    @property
    def params(self) -> tuple[Value, ...]:
        """The values that are bound to the statement's parameters."""
        return self._text.params

    def bind(self, *values_: Bindable) -> AsyncStatement:
        """Return a copy of the statement with values bound to its parameters. See `Statement.bind`."""
        return AsyncStatement(self._asker, checked(Mode.RUN, self.sql, values(values_)))

    async def all(self, *, timeout: float | None = None) -> Result:
        """Run the statement and return all of its rows, with metadata. See `Statement.all`.

        `run` is another name for `all`.
        """
        asked = await self.ask(timeout)
        return results_of(asked.answer, asked.round_trip_ms, asked.attempts)[0]

    run = all
    """Run the statement and return its result. This is another name for `all`, usual for writes."""

    async def run_many(self, rows: Iterable[Sequence[Bindable]], *, timeout: float | None = None) -> Result:
        """Run the statement once for each row of values, atomically. See `Statement.run_many`."""
        asked = await self._asker.ask(Mode.MANY, (with_rows(self.sql, rows),), timeout)
        return results_of(asked.answer, asked.round_trip_ms, asked.attempts)[0]

    @overload
    async def first(self, column: None = None, *, timeout: float | None = None) -> Row | None: ...
    @overload
    async def first(self, column: str, *, timeout: float | None = None) -> Value: ...
    async def first(self, column: str | None = None, *, timeout: float | None = None) -> Row | Value:
        """Run the statement and return its first row, or one value from that row. See `Statement.first`."""
        return first_of((await self.ask(timeout)).answer.results[0], column)

    async def raw(self, *, column_names: bool = False, timeout: float | None = None) -> list[list[Value]]:
        """Run the statement and return each row as a list. See `Statement.raw`."""
        return as_lists((await self.ask(timeout)).answer.results[0], column_names=column_names)

    def text_for(self, database_id: str) -> Text:
        """Internal: return the SQL and values to send. Raise `ParameterError` if `database_id` is another database."""
        if database_id != self._asker.database_id:
            raise ParameterError(
                f"the statement {self.sql[:60]!r} was prepared for another database",
                "Prepare it on the database that runs the batch.",
            )
        return self._text

    def read(self, seconds: float) -> Asked | None:
        """Internal: try to run a read within `seconds` on the calling thread. Return None if `ask` is needed."""
        return self._asker.read(Mode.RUN, (self._text,), seconds)

    async def ask(self, seconds: float | None) -> Asked:
        """Internal: run the statement and return the raw response."""
        return await self._asker.ask(Mode.RUN, (self._text,), seconds)


class AsyncPast:
    """The asyncio version of `Past`: a read-only view of a database at an earlier point in its history.

    Attributes:
        bookmark: The bookmark of the state that the view shows.
    """

    def __init__(self, asker: PrimaryAsker, bookmark: str) -> None:
        self._asker, self.bookmark = asker, bookmark

    def prepare(self, sql: str) -> AsyncStatement:
        """Create a statement that reads the past state. See `Past.prepare`."""
        return AsyncStatement(self._asker, checked(Mode.RUN, sql))

    async def batch(
        self, statements: Iterable[AsyncStatement], *, timeout: float | None = None
    ) -> list[Result]:
        """Run several read-only statements on the past state. See `Past.batch`."""
        return await batch_of(self._asker, statements, timeout)


async def batch_of(asker: Asker, statements: Iterable[AsyncStatement], seconds: float | None) -> list[Result]:
    """Runs these in one transaction; raises `ParameterError` for none, `LimitExceeded` for too many."""
    texts = counted([one.text_for(asker.database_id) for one in statements])
    asked = await asker.ask(Mode.BATCH, texts, seconds)
    return results_of(asked.answer, asked.round_trip_ms, asked.attempts)


def counted(texts: Sequence[Text]) -> tuple[Text, ...]:
    """The texts of a batch; raises `ParameterError` for none, `LimitExceeded` for too many."""
    if not texts:
        raise ParameterError("the batch contains no statements")
    if len(texts) > limits.BATCH_STATEMENTS:
        raise LimitExceeded("the batch", len(texts), limits.BATCH_STATEMENTS, "statements")
    return tuple(texts)


class Asked(msgspec.Struct, frozen=True):
    """An answer without an error; the rest as in `Reply`, but that nothing was sent for what this process has read."""

    answer: Answer
    attempts: int
    round_trip_ms: float


class Asker(Protocol):
    """Runs queries on one database."""

    @property
    def database_id(self) -> str:
        """The database."""
        ...

    def read(self, mode: Mode, statements: tuple[Statement, ...], seconds: float) -> Asked | None:
        """The answer if the calling thread gets it by itself within `seconds`, 0 if it must not wait; else None."""
        ...

    async def ask(self, mode: Mode, statements: tuple[Statement, ...], seconds: float | None) -> Asked:
        """The answer within `seconds`, or within this asker's own time if None; raises the query's error."""
        ...


class PrimaryAsker:
    """Asks the primary, any number of queries at once.

    at: text of the bookmark whose state is read, "" for now; anywhere: such a state is asked of the nearest copy.
    """

    def __init__(
        self, router: Router, database_id: str, seconds: float, at: str = "", *, anywhere: bool = False
    ) -> None:
        self._router, self.database_id, self._seconds, self._at = router, database_id, seconds, at
        self._primary = not (at and anywhere)

    def read(self, mode: Mode, statements: tuple[Statement, ...], seconds: float) -> Asked | None:
        """See `Asker.read`."""
        if self._at or not seconds:
            return None
        query = Query(self.database_id, mode, statements, "", seconds, primary=True)
        reply = self._router.read(query, None, waits=True)
        return asked_of(reply) if reply else None

    async def ask(self, mode: Mode, statements: tuple[Statement, ...], seconds: float | None) -> Asked:
        """The answer; raises the query's error. Cancelled, a write may still take effect."""
        given = seconds_of(seconds, self._seconds)
        query = Query(self.database_id, mode, statements, "", given, self._primary, self._at)
        return asked_of(await self._router.ask(query))


class SessionAsker:
    """Asks whoever is nearest, one query at a time, in the order in which they were asked for.

    doubts: writes, by their keys, of which nobody could say whether they took effect, or whose callers have left.
    Before anything else is asked the primary settles them: one that is still on its way never runs. recalls: see
    `Query`.

    Invariant: `_turn` is held from before a query is sent until its outcome is known or its time is up, also when
    its caller has gone: two queries of a session never run at once. `state` only ever rises. `_foreign`: an answer's
    bookmark is of another database. only_reads: see `Query`.
    """

    def __init__(
        self,
        router: Router,
        database_id: str,
        seconds: float,
        state: SessionState,
        dialect: Dialect = Dialect.RAYLITE,
        *,
        only_reads: bool = False,
    ) -> None:
        self.router, self.database_id, self.seconds = router, database_id, seconds
        self.state, self._dialect, self._only_reads = state, dialect, only_reads
        self.doubts: dict[bytes, Query] = {}
        self.recalls = (0, 0) if dialect is Dialect.RAYLITE else None
        self._turn = Turn(router.name)
        self._foreign: BookmarkError | None = None
        self._seeing = threading.Lock()

    def read(self, mode: Mode, statements: tuple[Statement, ...], seconds: float) -> Asked | None:
        """See `Asker.read`. D1's queries come from strangers, who must not keep this process busy."""
        if self._dialect is not Dialect.RAYLITE or self.doubts or not self._turn.take():
            return None
        try:
            state = self.state
            query = Query(
                self.database_id, mode, statements, state.text, seconds, state.needs_primary, recalls=self.recalls
            )  # fmt: skip
            reply = self.router.read(query, state.bookmark, waits=seconds > 0)
            if reply is not None:
                self.saw(reply.answer.bookmark)
            return None if reply is None or self._foreign else asked_of(reply)
        finally:
            self._turn.end()

    async def ask(self, mode: Mode, statements: tuple[Statement, ...], seconds: float | None) -> Asked:
        """The answer; raises the query's error.

        Cancelled before its turn, a query does not run. Cancelled later it is ended where it runs, if it is a long one,
        and the session's next query waits for that.
        """
        left = seconds_of(seconds, self.seconds)
        read = self.read(mode, statements, 0.0)
        if read is not None:
            return read
        if not self._turn.take():
            left = await self._turn.wait(left)
        if self.doubts:
            try:
                left = await self.settle(left)
            except BaseException:  # a cancellation, too
                self._turn.end()
                raise
        state = self.state
        query = Query(
            self.database_id, mode, statements, state.text, left, state.needs_primary,
            dialect=self._dialect, only_reads=self._only_reads, recalls=self.recalls,
        )  # fmt: skip
        try:
            errand = self.router.begin(query)
        except BaseException:
            self._turn.end()
            raise
        errand.reply.add_done_callback(partial(self._ended, errand))
        try:
            asked = asked_of(await asyncio.shield(errand.reply))
        except asyncio.CancelledError:
            if errand.query.key and not errand.reply.done():
                self.lose(errand.query)
            errand.cancel()
            raise
        if self._foreign is not None:
            raise self._foreign
        return asked

    def see(self, bookmark: str) -> None:
        """See `SessionState.see`; "" changes nothing."""
        with self._seeing:
            self.state = self.state.see(bookmark)

    async def settle(self, seconds: float) -> float:
        """Has the primary say what came of the writes in doubt; returns what is left of the time.

        Raises `Unreachable` if it does not say that now.
        """
        until = boottime() + seconds
        for key, lost in [*self.doubts.items()]:
            await self._settle(lost, max(0.001, until - boottime()))
            self.doubts.pop(key, None)
        return max(0.001, until - boottime())

    async def _settle(self, lost: Query, seconds: float) -> None:
        asked = Query(
            self.database_id, Mode.SETTLE, (Statement(""),), "", seconds, primary=True, key=lost.key,
            since=lost.since, repeated=True,
        )  # fmt: skip
        try:
            self.saw((await self.router.ask(asked)).answer.bookmark)
        except OutcomeUnknown as error:
            match error.__cause__:
                case KeyForgotten():  # who has forgotten it does not run it any more
                    self.see(FIRST_PRIMARY)
                case DatabaseNotFound():  # nor does anybody else
                    return
                case NotAllowed() as left:
                    raise left from None
                case _:
                    reason = "this query was not run, because the outcome of the session's earlier write is unknown"
                    advice = "Try this query again in the same session when the primary responds."
                    raise Unreachable(f"database {self.router.name!r}", reason, advice) from error

    def lose(self, query: Query) -> None:
        """Nobody can say whether this one took effect."""
        if query.key:
            self.doubts[query.key] = query
        else:  # a script's end is not to be had
            self.see(FIRST_PRIMARY)

    def _ended(self, errand: Errand, reply: asyncio.Future[Reply]) -> None:
        """A query's end, whatever it is, is the next one's turn."""
        if not reply.cancelled():
            failed = reply.exception()
            if failed is None:
                answer = reply.result().answer
                self.saw(answer.bookmark)
                if isinstance(answer, Failure):
                    failed = from_failure(answer)
                elif answer.wrote and self.recalls:
                    self.recalls = recalled(errand.query, answer, self.recalls)
            if isinstance(failed, OutcomeUnknown):
                self.lose(errand.query)
            elif self.doubts:  # its caller had left it
                self.doubts.pop(errand.query.key, None)
        self._turn.end()

    def saw(self, bookmark: str) -> None:
        """Queries have come to this, in order or beside: later ones see at least as much."""
        try:
            with self._seeing:
                self.state = self.state.advance(bookmark)
        except BookmarkError as error:
            self._foreign = error


def recalled(query: Query, answer: Answer, before: tuple[int, int]) -> tuple[int, int]:
    """What SQL's `last_insert_rowid()` and `changes()` are behind this query; see `Query.recalls`."""
    row_id, changes = before
    for statement, rows in zip(query.statements, answer.results, strict=False):
        row_id = rows.meta.last_row_id
        reads = rows.columns and statement.sql.lstrip()[:4].upper() == "WITH"
        if rows.meta.own_changes or (changes_rows(statement.sql) and not reads):
            changes = rows.meta.own_changes
    return row_id, changes


class Turn:
    """Whose turn it is in a session. Queries of its event loop wait for theirs, in order; other threads never do."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._taken = threading.Lock()
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._loop: asyncio.AbstractEventLoop | None = None

    def take(self) -> bool:
        """Whether nobody has or awaits it; then it is the caller's until `end`."""
        return not self._waiting and self._taken.acquire(blocking=False)

    async def wait(self, seconds: float) -> float:
        """Waits so long at most until it is the caller's; returns what is left of that. Raises `Unreachable`."""
        deadline = boottime() + seconds
        if len(self._waiting) >= limits.WAITING_QUERIES:
            raise Overloaded(
                f"the session's queue is full ({limits.WAITING_QUERIES:,} queries are waiting)",
                limits.WAITING_QUERIES,
                "Wait for earlier queries to finish, or spread the queries over several sessions.",
            )
        self._loop = asyncio.get_running_loop()
        mine = self._loop.create_future()
        self._waiting.append(mine)
        self._pass_on()  # it may have ended just before
        try:
            async with asyncio.timeout(seconds):
                await asyncio.shield(mine)
        except (TimeoutError, asyncio.CancelledError) as error:
            if mine.done():
                self.end()
            else:
                self._waiting.remove(mine)
            if isinstance(error, TimeoutError):
                raise Unreachable(
                    f"database {self._name!r}",
                    "the query timed out waiting for an earlier query in the same session",
                    "Try again, or use a separate session for each concurrent query.",
                ) from None
            raise
        return max(0.0, deadline - boottime())

    def end(self) -> None:
        """It is the next one's."""
        self._taken.release()
        if self._waiting and self._loop is not None:
            self._loop.call_soon_threadsafe(self._pass_on)

    def _pass_on(self) -> None:
        """Gives it to the first who waits, if it is free."""
        if self._waiting and self._taken.acquire(blocking=False):
            self._waiting.popleft().set_result(None)


def asked_of(reply: Reply) -> Asked:
    """The reply, if it is an answer; raises the query's error."""
    if isinstance(reply.answer, Answer):
        return Asked(reply.answer, reply.attempts, reply.round_trip_ms)
    raise from_failure(reply.answer)


Bindable = None | bool | int | float | str | bytes | bytearray | memoryview
"""What `bind` takes. SQLite has no booleans: True and False become 1 and 0."""


def values(given: Sequence[Bindable]) -> tuple[Value, ...]:
    """The values as they travel; raises `ParameterError` for a type that SQLite does not have."""
    return tuple([_value(position, one) for position, one in enumerate(given, 1)])


def checked(mode: Mode, sql: object, params: tuple[Value, ...] = ()) -> Statement:
    """The statement, or script, if the engine would take it; else raises the same error as the engine."""
    if not isinstance(sql, str):
        raise ParameterError(f"the SQL must be a str, not {_type_name(sql)}")
    statement = Statement(sql, params)
    check(Query("", mode, (statement,), "", 0.0))
    return statement


def _is_row(given: object) -> bool:
    return isinstance(given, Sequence) and not isinstance(given, str | bytes | bytearray | memoryview)


_PLAIN: Final = frozenset({int, float, str, bytes, type(None)})


def with_rows(sql: str, rows: Iterable[object]) -> Statement:
    """The statement with these rows of values; raises what the engine would if it did not take it."""
    text, given = checked(Mode.RUN, sql).sql, list[tuple[Value, ...]]()
    for number, row in enumerate(rows, 1):
        if not (row.__class__ is tuple or _is_row(row)):
            raise ParameterError(
                f"row {number}: each row of parameters must be a sequence of values, not {_type_name(row)}"
            )
        given.append(tuple(cast("Sequence[Value]", row)))
    if not _PLAIN.issuperset(map(type, chain.from_iterable(given))):
        for at, row in enumerate(given):
            try:
                given[at] = values(row)
            except ParameterError as error:
                raise ParameterError(f"row {at + 1}: {error.message}") from None
    statement = Statement(text, (), tuple(given))
    check(Query("", Mode.MANY, (statement,), "", 0.0))
    return statement


def seconds_of(timeout: object, default: float) -> float:
    """The time that a query may take; raises `ParameterError` or `LimitExceeded` if it is none."""
    if timeout is None:
        return default
    if isinstance(timeout, bool) or not isinstance(timeout, int | float) or not timeout > 0:
        raise ParameterError(f"the timeout must be a positive number of seconds, not {timeout!r}")
    if timeout > limits.LONGEST_QUERY_SECONDS:
        raise LimitExceeded(
            "the timeout argument", timeout, limits.LONGEST_QUERY_SECONDS, "seconds", "Use a shorter timeout."
        )
    return float(timeout)


def _value(position: int, value: Bindable) -> Value:
    match value:
        case None:
            return None
        case bool() | int():
            return int(value)  # exact: an IntEnum, too, travels as its number
        case float():
            return float(value)
        case str():
            return str.__str__(value)  # not `str(value)`, which for a mixed-in Enum is its name
        case bytes() | bytearray() | memoryview():
            return bytes(value)
        case _:
            raise ParameterError(
                f"parameter {position}: unsupported type {_type_name(value)}; "
                "expected None, bool, int, float, str or bytes"
            )


def _type_name(value: object) -> str:
    """Return the name of the value's type, with its module unless the type is built in."""
    kind = type(value)
    return f"{kind.__module__}.{kind.__name__}".removeprefix("builtins.")
