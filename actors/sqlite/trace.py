"""What one query did, statement by statement, as APSW's and SQLite's callbacks tell it.

APSW calls `begin` when a statement is compiled and before it runs, also between the statements of a script; that is
where a statement that must not run is stopped, and where the one before it is known to have ended.

The estimates of `StatementMeta`, for the SQLite that APSW ships counts no rows:
- rows_read, "at least": SQLITE_STMTSTATUS_FULLSCAN_STEP and one for the scan's first row; for a read-only statement
  with FROM in its text the rows that it returned, for UPDATE and DELETE with WHERE the rows that they changed, if that
  is more, and one at least. Steps along an index, and what count(*) counts, are missing.
- rows_written: rows inserted, updated and deleted, those of triggers and cascades included, entries of indexes not;
  0 for what only reads; of CREATE and DROP the usual rows of the schema; None for other schema statements and PRAGMAs.
The counters come with SQLITE_TRACE_PROFILE at about 2.5 microseconds a statement.

What one statement did, while it runs and when it has ended.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final, cast

import apsw
import msgspec

from raylite.actors.machine import boottime
from raylite.actors.sqlite.authorizer import (
    Authorizer,
    changes_rows,
    changes_triggers,
    is_vacuum,
    keeps_compiled,
)
from raylite.actors.sqlite.connection import STATEMENTS_KEPT, Connection, Cursor, Dialects, Measures, Row
from raylite.policies import limits
from raylite.policies.config import Config
from raylite.policies.errors import Cancelled, Error, Interrupted, LimitExceeded, NotAllowed, StatementError
from raylite.policies.query import Mode, Rows, Statement, StatementMeta, Value, is_small

if TYPE_CHECKING:
    from raylite.actors.sqlite.engine import Commits

_PROGRESS_STEPS: Final = 100_000
"""Steps of SQLite's machine between two looks at the clock, about a millisecond: each takes the interpreter lock."""
_LOOP_STEPS: Final = 250
"""The same on an event loop, which hears nobody meanwhile. A step may be a function of a long text."""
_ROWS: Final = 16
"""Of values that one statement runs with, one after the other, between two looks at the clock."""
_PAGINATE: Final = "Return fewer rows or columns in each query, for example with LIMIT."
_STATEMENT_BYTES: Final = 256
"""What one statement's result without rows is charged."""
_NAMES_BYTES: Final = 4096
_WIDE: Final = 32
"""How long the names of a statement's columns may be together, and how many there may be, before that counts."""


_cancelled: Final[dict[int, None]] = {}


def cancel(number: int) -> None:
    """Ends the query of this number on whichever connection of this process it runs, or comes to run."""
    _cancelled[number] = None
    if len(_cancelled) > limits.CANCELLED_QUERIES:
        del _cancelled[next(iter(_cancelled))]


class Tracer:
    """The query under way on one connection. `stop` may be called from any thread, all else by the engine's.

    elsewhere: another process has the connection that writes; row: the number of the row of values that is under way,
    in a query that has many; last_row_id: of the row that was inserted last, by whomever; recalls: see `Query`;
    on_loop: whether an event loop waits for what begins now; bytes: of the query's results so far; aside: text of a
    read that was ended because it is for another connection.
    Invariant: `consumed` characters of the text belong to statements that have begun, the last of them at `began`.
    """

    def __init__(
        self,
        connection: Connection,
        authorizer: Authorizer,
        commits: Commits,
        config: Config,
        reader: bool,
        *,
        elsewhere: bool = False,
    ) -> None:
        self._connection, self._authorizer, self._commits = connection, authorizer, commits
        self._reader, self._elsewhere = reader, elsewhere
        self._max_rows, self._max_bytes = config.result_rows, config.result_bytes
        self.writer_changes = 0
        self._current: Traced | None = None
        self._is_wide = False
        self._stopped: Error | None = None
        self._scanned = 0
        self._end = self._patient_until = math.inf
        self.aside = ""
        self._check: Callable[[], None] | None = None
        self._number = 0
        self._began = 0.0
        self._rows = self.bytes = self._repeated = 0
        self._text, self._length = "", 0
        self.mode, self._script, self._loading = Mode.RUN, False, False
        self.loaded = self.scanned = self.began = self.last_row_id = 0
        self.recalls: tuple[int, int] | None = None
        self.done: list[Traced] = []
        self.wrote = self.forward = False
        self._refusal: Error | None = None
        self._measures: Measures | None = None
        self._dialects: Dialects | None = None
        self._lifted: Dialects | None = None
        self._known: dict[str, Judged] = {}
        self.consumed = self.row = 0
        connection.trace_v2(apsw.SQLITE_TRACE_PROFILE, self._profile)
        self._steps, self.on_loop = 0, False

    def start(
        self,
        mode: Mode,
        seconds: float,
        number: int = 0,
        refusal: Error | None = None,
        patience: float = math.inf,
        recalls: tuple[int, int] | None = None,
    ) -> None:
        """A query begins. seconds: until its end.

        number: see `cancel`; refusal: what a statement that is not read-only gets instead of being run; patience:
        seconds after which the query is put `aside` if all that it has done is read, unless it is a script; recalls:
        see `Query`.
        """
        if recalls is not None:
            if self.recalls is None:
                self.last_row_id = self._connection.last_insert_rowid()
            self._connection.set_last_insert_rowid(recalls[0])
        elif self.recalls is not None:
            self._connection.set_last_insert_rowid(self.last_row_id)
        self.recalls = recalls
        self._measures = self._lifted = None
        if self._is_wide:  # it failed before it had rows
            self._be_narrow()
        noted = self._authorizer
        noted.vacuum = noted.settings = noted.schema = noted.effects = noted.savepoints = False
        noted.refusal = None
        self._number, self._refusal = number, refusal
        self._current = self._stopped = None
        self.row = 0
        self._began = boottime()
        self._end = self._began + max(0.0, seconds)
        self._patient_until = math.inf if mode is Mode.SCRIPT else self._began + patience
        steps = _LOOP_STEPS if self.on_loop else _PROGRESS_STEPS
        if steps != self._steps:
            self._steps = steps
            self._connection.set_progress_handler(self._expired, steps)
        self.aside = ""
        self._rows = self.bytes = self._repeated = 0
        self.mode, self._script, self._loading, self._check = mode, mode is Mode.SCRIPT, False, None
        self.done = []
        self.wrote = self.forward = False

    def measure(self, measures: Measures, dialects: Dialects) -> None:
        """The query that has begun is D1's: its statements are measured so. dialects: the connection's."""
        self._measures, self._dialects = measures, dialects
        measures.restart()

    def start_loading(self, seconds: float, refusal: Error | None, check: Callable[[], None]) -> None:
        """Many scripts begin that are one transaction: their statements are counted, and have no results.

        seconds: until the end of all; one statement may take all of them. check: asked now and then, raises to end
        them. `loaded` counts them, `scanned` rows.
        """
        self.start(Mode.SCRIPT, seconds, refusal=refusal)
        self._loading, self.loaded, self.scanned = True, 0, 0
        self._check = check

    def end(self) -> None:
        """The query is over: from here on nothing expires."""
        self._end = self._patient_until = math.inf
        self._text, self._check = "", None

    def text(self, sql: str) -> None:
        """The text that is handed to SQLite next."""
        self._authorizer.schema = self._authorizer.effects = False  # what ran before may have compiled others
        if self._lifted is not None:
            self._lifted.lift(lifted=False)
            self._lifted = None
        self._text, self._length, self.consumed, self.began = sql, len(sql), 0, 0
        self._repeated = 0

    def rest(self) -> str:
        """What of the text has not begun."""
        return self._text[self.consumed :]

    def begin(self, cursor: apsw.Cursor, sql: str, bindings: object) -> bool:
        """APSW's execution trace: whether the statement may run."""
        if self._current is not None:
            self.finish()
        self.began = self.consumed
        self.consumed += len(sql)
        if not cursor.has_vdbe:
            return True
        now = self._check_time()
        noted = self._authorizer
        noted.refusal = None
        columns = tuple([name for name, _ in cursor.get_description()])
        readonly = cursor.is_readonly and not noted.effects and (columns != () or not changes_triggers(sql))
        finds = bool(_FROM.search(sql) if readonly else _FINDS.match(sql))
        counted, names = not noted.schema and keeps_compiled(sql), sum(map(len, columns))
        judged = Judged(sql, columns, readonly, noted.schema, finds, counted, names)
        values = (
            cast("tuple[Value, ...]", bindings) if self._elsewhere and isinstance(bindings, tuple) else ()
        )
        is_local = not _ZONES.isdisjoint(values) and _TIMES.search(sql)
        if self._elsewhere and (is_local or _RECALLS.search(sql)):
            self.forward = True
            return False
        if not readonly:
            if self._reader:
                self.forward = True
                return False
            if self._refusal is not None:
                # Others get the same one: it must not keep this query.
                raise self._refusal.with_traceback(None)
            self.wrote = True
            if is_vacuum(sql):
                self._allow_vacuum()
        elif now > self._patient_until and not self.wrote:
            self.aside = sql
            return False
        if self.consumed != self._length and not self._script:
            self._check_alone()
        self._current = Traced(judged, now, self._connection.total_changes())
        if judged.schema and self._measures is not None and self._dialects is not None:
            self._lifted = self._dialects
            self._lifted.lift(lifted=True)
        noted.schema = noted.effects = noted.asked = False
        if self._is_wide or names > _NAMES_BYTES or len(columns) > _WIDE:
            self._take_width(judged)
        return True

    def _take_width(self, judged: Judged) -> None:
        """Counts long names, which D1's protocols have in each row, and bounds the values of many columns.

        SQLite shares a value between columns, Python makes one for each: a row must fit into memory before it is seen.
        """
        count = len(judged.columns)
        self._is_wide, self._repeated = count > _WIDE, judged.names if self._measures is not None else 0
        most = max(1 << 20, _WIDE * limits.VALUE_BYTES // count) if self._is_wide else limits.ROW_BYTES
        self._connection.limit(apsw.SQLITE_LIMIT_LENGTH, min(most, limits.ROW_BYTES))
        self._charge(judged.names)

    def take(self, cursor: Cursor) -> None:
        """Runs what was handed to SQLite to its end; bounded in rows, bytes and time."""
        rows = iter(cursor)
        try:
            for row in rows:
                if self._loading:
                    continue
                assert self._current is not None, "rows are a statement's"
                self._current.rows.append(row)
                self._rows += 1
                if self._rows > self._max_rows:
                    self._interrupt(
                        LimitExceeded("the result", self._rows, self._max_rows, "rows", _PAGINATE)
                    )
                self._charge(row_bytes(row) + self._repeated)
        except (UnicodeDecodeError, MemoryError):
            self._roll_back_statement(rows)
            raise
        finally:
            if self._is_wide:
                self._be_narrow()

    def _be_narrow(self) -> None:
        self._is_wide = False
        self._connection.limit(apsw.SQLITE_LIMIT_LENGTH, limits.ROW_BYTES)

    def remember(self) -> None:
        """SQLite keeps the statement that ended last compiled, and `repeat` can run it again."""
        judged = self.done[-1].judged
        is_plain = judged.counted and (judged.columns or not judged.readonly)  # and no REINDEX of nothing
        if is_plain and self._length <= limits.REMEMBERED_TEXT_CHARACTERS:
            if len(self._known) >= STATEMENTS_KEPT // 2:  # so SQLite surely keeps these
                self._known.clear()
            self._known[self._text] = judged

    def repeat(self, cursor: Cursor, statement: Statement) -> bool:
        """Runs a statement that is known, as it was judged when it was compiled; False if it has to be judged anew."""
        known = self._known.get(statement.sql)
        if known is None or not is_small(statement.params):
            return False
        if self._elsewhere and not _ZONES.isdisjoint(statement.params) and _TIMES.search(statement.sql):
            return False
        if self._lifted is not None:
            self._lifted.lift(lifted=False)
            self._lifted = None
        now = self._check_time()
        if now > self._patient_until if known.readonly else self._refusal is not None:
            return False
        self.wrote = self.wrote or not known.readonly
        self._authorizer.asked = False
        self._current = Traced(known, now, self._connection.total_changes())
        if known.names > _NAMES_BYTES or len(known.columns) > _WIDE:
            self._take_width(known)
        self.take(cursor.execute(statement.sql, statement.params))
        self.finish()
        if self._authorizer.asked:  # who knows what it is now?
            del self._known[statement.sql]
            self.describe(statement)
        return True

    def repeat_all(self, cursor: Cursor, statement: Statement) -> bool:
        """Runs it with all rows of values but the first, with which it ran just now; False if each has to be judged.

        What SQLite counts for one run at a time is not asked for: that takes longer than the run itself.
        """
        known, first, connection = self._known.get(statement.sql), self.done[0], self._connection
        if known is None or known.readonly or known.columns or self._measures is not None:
            return False
        if not is_small([one for row in statement.rows for one in row]):
            return False
        before, own = connection.total_changes(), 0

        def others() -> Iterator[Row]:
            nonlocal own
            for self.row, row in enumerate(statement.rows[1:], 2):
                if self._stopped or not self.row % _ROWS:  # SQLite forgets an interrupt between two rows
                    self._check_time()
                yield row
                own += connection.changes()

        connection.trace_v2(0)
        try:
            self._current = first  # so an error is that of a statement under way
            cursor.executemany(statement.sql, others())
        finally:
            connection.trace_v2(apsw.SQLITE_TRACE_PROFILE, self._profile)
        self._current = None
        first.duration = boottime() - first.started
        first.changes += connection.total_changes() - before
        first.own_changes += own
        first.last_row_id = self.last_row_id = connection.last_insert_rowid()
        return True

    def describe(self, statement: Statement) -> None:
        """Looks for the columns of the statement that has ended last, if SQLite has compiled it again while it ran.

        The schema had changed: it says what columns the rows have only before a statement runs, or while it does.
        """
        current = self.done[-1]
        if not (self._authorizer.asked and current.judged.columns):
            return

        def look(cursor: apsw.Cursor, _sql: str, _bindings: object) -> bool:
            columns = tuple([name for name, _ in cursor.get_description()])
            current.judged = msgspec.structs.replace(current.judged, columns=columns)
            return False

        cursor = self._connection.cursor()
        cursor.set_exec_trace(look)
        with suppress(apsw.ExecTraceAbort):
            cursor.execute(statement.sql, statement.params, can_cache=is_small(statement.params))

    def finish(self) -> None:
        """The statement has ended well."""
        current, self._current = self._current, None
        if current is not None and self._loading:
            self.loaded += 1
            self.scanned += self._scanned
            return
        if current is None:
            raise StatementError("the query contains no SQL statement", 1, 0)
        current.duration = boottime() - current.started
        current.changes = self._connection.total_changes() - current.changes
        # SQLite's own count is that of an earlier statement if this one changed nothing.
        current.own_changes = self._connection.changes() if current.changes else 0
        current.last_row_id = self._connection.last_insert_rowid()
        if self.recalls is None or current.last_row_id != self.recalls[0]:
            self.last_row_id = current.last_row_id
        current.scanned = self._scanned
        current.changed = self._commits.settle()
        if self._measures is not None:
            current.size, current.changed = self._measures.take(
                current.changes, readonly=current.judged.readonly
            )
        self.done.append(current)

    def changed(self) -> int:
        """SQL's `changes()`: to a session that of its own last write, for others write on this connection, too.

        In triggers, and behind a write of the same query, it is SQLite's own.
        """
        current = self._current
        wrote = any(changes_rows(one.judged.sql) and not one.judged.readonly for one in self.done)
        if self.recalls is None or wrote or current is None or not _CHANGES.search(current.judged.sql):
            return self.writer_changes if self._reader else self._connection.changes()
        return self.recalls[1]

    def drop(self) -> None:
        """The statement under way has failed."""
        self._current = None

    @property
    def running(self) -> bool:
        """Whether a statement has begun whose end is not known."""
        return self._current is not None

    def stop(self) -> None:
        """Stops the query under way; thread-safe. Without one it does nothing."""
        self._stopped = Interrupted("the query")
        self._connection.interrupt()

    def stopped(self) -> Error:
        """Why SQLite says that it was interrupted."""
        return self._stopped or Interrupted("the query")

    def _charge(self, size: int) -> None:
        self.bytes += size
        most = self._max_bytes if self._measures is None else min(self._max_bytes, limits.D1_RESULT_BYTES)
        if self.bytes <= most:
            return
        error = LimitExceeded("the result", self.bytes, most, "bytes", _PAGINATE)
        if self._current is None:
            raise error
        self._interrupt(error)

    def _interrupt(self, error: Error) -> None:
        # A statement that wrote and is only let go commits; one that is interrupted rolls back at its next step.
        self._stopped = error
        self._connection.interrupt()

    def _roll_back_statement(self, rows: Iterator[Row]) -> None:
        self._connection.interrupt()
        try:
            next(rows, None)
        except apsw.InterruptError:
            return

    def _check_time(self) -> float:
        if self._stopped is not None:
            raise self._stopped
        if self._number in _cancelled:
            raise Cancelled("the query")
        now = boottime()
        if self._script and not self._loading:
            self._charge(_STATEMENT_BYTES)
        if now > self._end:
            raise self._too_long()
        return now

    def _allow_vacuum(self) -> None:
        if self.mode is not Mode.RUN:
            raise NotAllowed(
                f"VACUUM in a {'script' if self._script else 'batch'}",
                'In Python, run `db.prepare("VACUUM").run()`. '
                "On the command line, run `raylite execute NAME --session first-primary --command VACUUM`.",
            )
        self._authorizer.vacuum = True
        self._commits.begins()  # SQLite's hook is silent here

    def _check_alone(self) -> None:
        rest = self.rest()
        if self._has_statement(rest):
            instead = (
                "Send the statements one at a time. To send several together, use `batch()` or `exec()` in Python, "
                "or `raylite execute` without `--session` or `--at`."
            )
            raise NotAllowed("more than one statement in a query", instead)
        self._authorizer.refusal = None

    def _has_statement(self, sql: str) -> bool:
        cursor = self._connection.cursor()
        cursor.set_exec_trace(_only_comments)
        try:
            cursor.execute(sql, can_cache=False)
        except apsw.Error:
            return True
        return False

    @property
    def ends_at(self) -> float:
        """When the statement under way must have ended; infinite between queries. Any thread may ask."""
        return self._end

    def expire(self) -> None:
        """Ends the statement under way, whose time is over. Any thread may call it."""
        self._stopped = self._too_long()
        self._connection.interrupt()

    def _too_long(self) -> Error:
        took, allowed = boottime() - self._began, max(0.0, self._end - self._began)
        advice = (
            "Add an index, split the work or set a longer timeout. "
            "A statement can run until its query or transaction times out."
        )
        if self._loading:
            advice = "Import the data as several smaller SQL files."
        return LimitExceeded("the statement's run time", round(took, 3), round(allowed, 3), "seconds", advice)

    def _expired(self) -> bool:
        if self._number in _cancelled:
            self._stopped = Cancelled("the query")
            return True
        if self._check is not None:
            try:
                self._check()
            except Error as error:
                self._stopped = error
                return True
        now = boottime()
        if now > self._patient_until and self._current is not None and not self.wrote:
            self.aside = self._current.judged.sql
            return True
        if now <= self._end:
            return False
        self._stopped = self._too_long()
        return True

    def _profile(self, event: dict[str, Mapping[str, int]]) -> None:
        steps = event["stmt_status"]["SQLITE_STMTSTATUS_FULLSCAN_STEP"]
        self._scanned = steps + 1 if steps else 0


def _only_comments(cursor: apsw.Cursor, _sql: str, _bindings: object) -> bool:
    return not cursor.has_vdbe


_FROM: Final = re.compile(r"\bFROM\b", re.IGNORECASE)
_CHANGES: Final = re.compile(r"\bchanges\s*\(", re.IGNORECASE)
_RECALLS: Final = re.compile(
    r"\b(?:last_insert_rowid|changes|total_changes)\s*\(|'(?:localtime|utc)'", re.IGNORECASE
)
"""What only the connection that writes can tell; and times in its zone, for processes may each have their own."""
_ZONES: Final = frozenset(("localtime", "utc"))
_TIMES: Final = re.compile(r"\b(?:date|time|datetime|julianday|unixepoch|strftime)\s*\(", re.IGNORECASE)
"""What takes these as values."""
_FINDS: Final = re.compile(r"\s*(UPDATE|DELETE)\b.*\bWHERE\b", re.IGNORECASE | re.DOTALL)
_MAKES: Final = re.compile(
    r"\s*(CREATE|DROP)\s+(?:UNIQUE\s+|VIRTUAL\s+)?(TABLE|VIEW|INDEX|TRIGGER)\b", re.IGNORECASE
)
_MADE: Final[dict[tuple[str, str], tuple[int, int]]] = {
    ("CREATE", "TABLE"): (1, 2),
    ("CREATE", "VIEW"): (1, 2),
    ("CREATE", "INDEX"): (2, 1),
    ("CREATE", "TRIGGER"): (0, 1),
    ("DROP", "TABLE"): (0, 0),
    ("DROP", "VIEW"): (0, 0),
    ("DROP", "INDEX"): (0, 0),
    ("DROP", "TRIGGER"): (0, 0),
}


class Judged(msgspec.Struct, frozen=True):
    """What is known of a statement once it is compiled. schema: it changes that; finds: the rows that it gives or
    changes are read for that; counted: SQLite counts as rows what it writes, also if that is nothing; names: how long
    those of its columns are together.
    """

    sql: str
    columns: tuple[str, ...]
    readonly: bool
    schema: bool
    finds: bool
    counted: bool
    names: int

    @property
    def made(self) -> tuple[int, int | None]:
        """What SQLite reads and writes in its schema for the statement, if that is a usual one."""
        known = _MAKES.match(self.sql)
        return (0, None) if known is None else _MADE[known[1].upper(), known[2].upper()]


class Traced:
    """One statement: its rows so far, and what its end adds."""

    __slots__ = (
        "changed", "changes", "duration", "judged", "last_row_id", "own_changes", "rows", "scanned", "size", "started",
    )  # fmt: skip

    def __init__(self, judged: Judged, started: float, changes: int) -> None:
        self.judged, self.started, self.changes = judged, started, changes
        self.rows: list[Row] = []
        self.changed = False
        self.scanned = self.last_row_id = self.own_changes = 0
        self.size: int | None = None
        self.duration = 0.0

    def add(self, other: Traced) -> None:
        """It has run once more, and this came of it."""
        self.duration += other.duration
        self.changes += other.changes
        self.own_changes += other.own_changes
        self.scanned += other.scanned
        self.last_row_id, self.changed = other.last_row_id, self.changed or other.changed
        self.size = other.size

    def result(self, size_after: int) -> Rows:
        """The statement's result. size_after: bytes, unless they were measured when it ended."""
        judged, read = self.judged, 0
        written: int | None = 0
        if not judged.readonly:
            read, written = judged.made if judged.schema else (0, None)
            if self.changes or judged.counted:
                written = self.changes
            read = max(read, self.scanned, max(1, self.own_changes) if judged.finds else 0)
        elif judged.finds:
            read = max(1, self.scanned, len(self.rows))
        meta = StatementMeta(
            self.duration * 1000, self.changes, self.last_row_id, self.changed,
            size_after if self.size is None else self.size, read, written, self.own_changes,
        )  # fmt: skip
        return Rows(judged.columns, self.rows, meta)


def mark_changed(done: Iterable[Traced]) -> None:
    """Their transaction has changed the database: so did those that wrote something, unless that was measured."""
    for one in done:
        if one.size is None:
            one.changed = not one.judged.readonly and (one.changes > 0 or not one.judged.counted)


def row_bytes(row: Row) -> int:
    """At least the bytes of the row on the wire."""
    size = 5 + 9 * len(row)
    for value in row:
        if isinstance(value, str):
            size += len(value) if value.isascii() else len(value.encode())
        elif isinstance(value, bytes):
            size += len(value)
    return size
