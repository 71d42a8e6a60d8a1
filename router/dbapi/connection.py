"""A connection of PEP 249 that begins and ends transactions as Python's `sqlite3` does, and is one session."""

from __future__ import annotations

import re
import threading
import warnings
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from itertools import dropwhile
from types import TracebackType
from typing import Any, Final, NoReturn, Self

from raylite.actors.sqlite.pragmas import FOREIGN_KEYS, Pragma, is_on, milliseconds, parse_pragma
from raylite.actors.sqlite.sql_text import statements
from raylite.policies import limits
from raylite.policies.query import Answer, Mode, Rows, StatementMeta, Value
from raylite.policies.query import Statement as Text
from raylite.policies.session import FIRST_PRIMARY, FIRST_UNCONSTRAINED
from raylite.router.client import api
from raylite.router.client.statements import checked, with_rows
from raylite.router.client.sync import Database, Session, Transaction
from raylite.router.dbapi import errors
from raylite.router.dbapi.cursor import (
    GAP,
    Cursor,
    Parameters,
    RowFactory,
    bound,
    first_word,
    matching_case,
    row_factory,
)
from raylite.router.dbapi.uncommitted import UncommittedWrites

LEGACY_TRANSACTION_CONTROL: Final = -1
"""For `autocommit`: `isolation_level` says when a transaction begins."""
_WORD: Final = r"[\"'`\[]?(\w+)[\"'`\]]?"
_WORDS: Final = re.compile(rf"{GAP}(?:{_WORD})?" + 3 * rf"(?:{GAP}{_WORD})?")
_NOTHING: Final = re.compile(GAP)
_CONTROL: Final = re.compile(
    rf"{GAP}(?:BEGIN(?:{GAP}(?:DEFERRED|IMMEDIATE|EXCLUSIVE))?|COMMIT|END|ROLLBACK)(?:{GAP}TRANSACTION)?{GAP}",
    re.IGNORECASE,
)
_SAVEPOINT: Final = re.compile(
    rf"{GAP}(?:SAVEPOINT|RELEASE(?:{GAP}SAVEPOINT\b)?){GAP}"
    r"""("(?:[^"]|"")*"|'(?:[^']|'')*'|`[^`]*`|\[[^\]]*\]|\w+)""",
    re.IGNORECASE,
)
"""Its name is the group."""
_LEAST_SECONDS: Final = 1.0
_FAILED: Final = "the last commit did not succeed: call rollback() before you go on. Nothing more was run"
_THERE: Final = frozenset(("regexp", "percentile", "uuid4"))
"""Functions that programs bring along, for many builds of SQLite have none of that name."""
_CHANGES: Final = frozenset(("INSERT", "UPDATE", "DELETE", "REPLACE"))
"""What begins a transaction, as in `sqlite3`."""
_SETTLED: Final[dict[str, Value]] = {
    "journal_mode": "wal",
    "synchronous": 2,
    "read_uncommitted": 0,
    "locking_mode": "normal",
    "wal_autocheckpoint": 0,
    "cache_size": -2000,
    "temp_store": 0,
    "mmap_size": 0,
}
"""PRAGMAs that set what raylite settles by itself, and what they answer: setting them changes nothing."""
_ANSWERS_WHEN_SET: Final = ("journal_mode", "locking_mode", "wal_autocheckpoint", "mmap_size")
_SWITCHES: Final = (
    "recursive_triggers",
    "legacy_alter_table",
    "ignore_check_constraints",
    "defer_foreign_keys",
)
"""PRAGMAs that are off until a connection turns them on: then each of its transactions begins with them."""


class Seen:
    """What connections have seen together: each of them sees at least that. Safe from any thread.

    unsure: how many of their writes ended in `OutcomeUnknown`: after each all of them ask the primary once.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()  # a signal's handler may use another connection in the middle
        self.bookmark = ""
        self.unsure = 0

    def note(self, bookmark: str) -> None:
        """A connection has seen this."""
        with self._lock:
            self.bookmark = max(self.bookmark, bookmark)


class Connection:
    """One session of one database; several threads may share it, and each has its own cursors.

    A transaction begins with the first INSERT, UPDATE, DELETE or REPLACE and lasts until `commit` or `rollback`, as in
    `sqlite3`; until then other writes of the database wait. With an `isolation_level` of None each statement is by
    itself. As a context manager it commits, or rolls back after an exception, and does not close.
    timeout: seconds for a statement, 1 at least; seen: shared with other connections that shall see what this one does;
    text_factory: makes what cursors give of a text's UTF-8, unless it is `str`.

    `_savepoints`: those that are open, if the first of them began the transaction, and so ends it. `_changes`: held
    while it is settled which transaction there is, and by nobody who waits for a statement: a rollback ends that.
    `_settings`: texts that each of its transactions begins with, by what they set; that of foreign keys is the first.
    `_latest`: what was asked last within a transaction. `_commits`: held while one is under way; `_failed`: what became
    of the last one.
    """

    Warning, Error = errors.Warning, errors.Error
    InterfaceError, DatabaseError, DataError = errors.InterfaceError, errors.DatabaseError, errors.DataError
    OperationalError, IntegrityError = errors.OperationalError, errors.IntegrityError
    InternalError, ProgrammingError = errors.InternalError, errors.ProgrammingError
    NotSupportedError = errors.NotSupportedError

    __slots__ = (
        "__weakref__", "_autocommit", "_changes", "_closed", "_commits", "_failed", "_latest", "_level",
        "_matches_case", "_row_factory", "_savepoints", "_seen", "_session", "_settings", "_sure", "_transaction",
        "_uncommitted", "is_current", "text_factory", "timeout", "total_changes",
    )  # fmt: skip

    def __init__(
        self,
        session: Session,
        timeout: float = limits.QUERY_SECONDS,
        seen: Seen | None = None,
        isolation_level: str | None = "",
        autocommit: bool | int = LEGACY_TRANSACTION_CONTROL,
    ) -> None:
        self.timeout, self.total_changes = max(timeout, _LEAST_SECONDS), 0
        self.text_factory: Callable[[bytes], Any] = str
        self._session, self._seen = session, seen or Seen()
        self._sure = 0
        self._closed = self._matches_case = False
        self._failed: BaseException | None = None
        self.is_current = False
        self._settings: dict[str, str] = {}
        self._latest: object = None
        self._transaction: Transaction | None = None
        self._changes, self._commits = threading.RLock(), threading.RLock()
        self._uncommitted = UncommittedWrites()
        self._savepoints: list[str] = []
        self._row_factory: RowFactory | None = None
        self._level, self._autocommit = _level(isolation_level), autocommit

    def __enter__(self) -> Self:
        self.check_open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is not None:
            self.rollback()
            return
        try:
            self.commit()
        except BaseException:
            self.rollback()
            raise

    @property
    def isolation_level(self) -> str | None:
        """None: each statement takes effect by itself. Of all others there is one: a transaction is alone."""
        return self._level

    @isolation_level.setter
    def isolation_level(self, wanted: str | None) -> None:
        self._level = _level(wanted)
        if wanted is None:
            self._commit()

    @property
    def autocommit(self) -> bool | int:
        """True: each statement takes effect by itself; False: whatever runs first begins a transaction."""
        return self._autocommit

    @autocommit.setter
    def autocommit(self, wanted: bool | int) -> None:
        if wanted is True:
            self._commit()
        self._autocommit = wanted

    @property
    def in_transaction(self) -> bool:
        """Whether there is something to commit, or to roll back."""
        return self._transaction is not None or isinstance(self._failed, errors.IntegrityError)

    @property
    def row_factory(self) -> RowFactory | None:
        """Makes what cursors give of a row, of the cursor and a tuple; `sqlite3.Row` is taken for `Row`."""
        return self._row_factory

    @row_factory.setter
    def row_factory(self, wanted: RowFactory | None) -> None:
        self._row_factory = row_factory(wanted)

    @property
    def bookmark(self) -> str:
        """The newest entry that this connection has seen, for a session or connection elsewhere; "" before any."""
        return self._session.bookmark

    def cursor(self, factory: Callable[[Connection], Cursor] = Cursor) -> Cursor:
        """A new cursor; use it from one thread at a time."""
        self.check_open()
        return factory(self)

    def execute(self, sql: str, parameters: Parameters = ()) -> Cursor:
        """A new cursor that has run this statement, as in sqlite3."""
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Iterable[Parameters]) -> Cursor:
        """A new cursor that has run this statement with each of these."""
        return self.cursor().executemany(sql, parameters)

    def executescript(self, sql: str) -> Cursor:
        """A new cursor that has run all statements of this text in one transaction."""
        return self.cursor().executescript(sql)

    def batch(self, work: Iterable[tuple[str, Parameters]]) -> list[Cursor]:
        """Runs these statements, with their parameters: all or, on any error, none. A cursor for each, with its rows.

        An addition to PEP 249: one message for all. Without an open transaction they are one, which takes effect.
        """
        with errors.translating():
            texts = [checked(Mode.RUN, sql, bound(sql, parameters)) for sql, parameters in work]
        return [
            Cursor(self, text.sql, rows) for text, rows in zip(texts, self._run_batch(texts), strict=True)
        ]

    def run_batch(self, texts: Sequence[Text]) -> list[Rows]:
        """Run statements atomically and return the rows of each. Deprecated: use `batch`.

        Outside a transaction the statements are committed at once.
        """
        warnings.warn("Connection.run_batch() is deprecated; use batch()", DeprecationWarning, stacklevel=2)
        return self._run_batch(list(texts))

    def commit(self) -> None:
        """Makes the open transaction take effect, if there is one and `autocommit` is not True.

        After one that failed it fails again, until something else is run, or all is rolled back.
        """
        self.check_open()
        if self._autocommit is not True:
            self._commit_unless_failed()

    def rollback(self) -> None:
        """Ends the open transaction, if there is one and `autocommit` is not True: nothing of it took effect."""
        self.check_open()
        if self._autocommit is not True or self._failed is not None:
            self._end(Transaction.rollback)

    def close(self) -> None:
        """Close the connection. Closing again does nothing.

        Uncommitted writes are rolled back, with an `UncommittedWritesWarning`.
        """
        discards_writes = bool(self._uncommitted)
        if not self._closed:
            self._end(Transaction.rollback)
        self._closed = True
        if discards_writes:
            self._uncommitted.warn()

    def create_function(self, name: str, narg: int, func: object, *, deterministic: bool = False) -> None:
        """Does nothing for what SQLite lacks and the database has; raises `NotSupportedError` for all others."""
        if name.lower() not in _THERE:
            self._refuse()

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        """Raises `NotSupportedError`: SQL runs in other processes."""
        raise errors.NotSupportedError(
            "the database is in another process, where functions of this one cannot run. Nothing was changed"
        )

    create_aggregate = create_function
    create_window_function = create_collation = set_authorizer = _refuse
    set_progress_handler = set_trace_callback = load_extension = enable_load_extension = _refuse
    blobopen = backup = serialize = deserialize = interrupt = getlimit = setlimit = _refuse

    # For cursors

    def run_one(self, sql: str, parameters: Parameters) -> tuple[Rows, bool]:
        """What one statement did, and whether it was one that writes."""
        self.check_open()
        with errors.translating():
            text = checked(Mode.RUN, sql, bound(sql, parameters))
        if _NOTHING.fullmatch(sql):
            return _nothing(), False
        words = [one.upper() for one in _WORDS.match(sql).groups(default="")]  # type: ignore[union-attr]  # always
        rows = self._run_control(text, words) or self._run_pragma(sql)
        if rows is not None:
            return rows, False
        answer = self._ask([text], Mode.RUN, words[0])
        return answer.results[0], answer.wrote

    def run_many(self, sql: str, rows: Iterable[Parameters]) -> int:
        """How many rows a statement changed with all these rows of values. Nothing is sent for none.

        On an error nothing of it stays, but in a transaction that was open before: there what came before the last
        100,000 rows does, until that ends.
        """
        self.check_open()
        if first_word(sql) == "SELECT":
            raise errors.ProgrammingError("executemany() can only execute DML statements")
        with errors.translating():
            given = [bound(sql, row) for row in rows]
            starts = range(0, len(given), limits.MANY_ROWS)
            texts = [with_rows(sql, given[start : start + limits.MANY_ROWS]) for start in starts]
        is_by_itself = len(texts) > 1 and self._transaction is None and not self._begins(first_word(sql))
        try:
            if is_by_itself:
                self.run_one("BEGIN", ())
            done = [self._ask([text], Mode.MANY, first_word(sql)).results[0].meta for text in texts]
            if is_by_itself:
                self._commit()
        except BaseException:  # a signal's, too
            if is_by_itself:
                self._end(Transaction.rollback)
            raise
        return sum(one.own_changes for one in done)

    def run_script(self, sql: object) -> None:
        """Runs the statements of a text in one transaction, after a commit; or as its own BEGIN and COMMIT say.

        PRAGMAs at its beginning come before that. With `autocommit` of False it belongs to the open transaction.
        """
        self.check_open()
        if not isinstance(sql, str):
            raise errors.ProgrammingError(f"a script is text, not a {type(sql).__name__}. Nothing was run")
        with errors.translating():
            texts = [checked(Mode.RUN, one) for one in statements(sql)]
        if self._autocommit == LEGACY_TRANSACTION_CONTROL:
            self._commit()
        is_batch = not any(
            first_word(one.sql) in ("BEGIN", "SAVEPOINT") or _pragma(one.sql)
            for one in dropwhile(lambda one: _pragma(one.sql), texts)
        )
        committed = uncommitted = False
        level = self._level
        if not is_batch:
            self._level = None  # only its own BEGIN begins a transaction
        try:
            for index, one in enumerate(texts):
                if is_batch and not _pragma(one.sql):
                    self._run_batch(texts[index:])
                    break
                uncommitted |= self.run_one(one.sql, ())[0].meta.changed_db
                if self._transaction is None:
                    committed |= uncommitted and first_word(one.sql) != "ROLLBACK"
                    uncommitted = False
        except errors.Error as error:
            if committed:
                raise errors.partly_applied(error) from error.__cause__
            raise
        finally:
            self._level = level

    def check_open(self) -> None:
        """Raises `ProgrammingError` if the connection is closed."""
        if self._closed:
            raise errors.ProgrammingError("the connection is closed: nothing was run. Connect again")

    # Transactions

    def _commit_unless_failed(self) -> None:
        if self._failed is not None:
            unknown = getattr(self._failed, "may_have_applied", True)
            raise errors.OperationalError(_FAILED, may_have_applied=unknown) from self._failed
        self._commit()

    def _commit(self) -> None:
        self._end(lambda transaction: transaction.commit(timeout=self.timeout))

    def _end(self, end: Callable[[Transaction], object], since: object = None) -> None:
        """Ends the open transaction; if `since` is given only if that was asked last: threads may share one.

        A commit that fails ends it, too. After an `IntegrityError` nothing is run before a rollback: in `sqlite3` the
        transaction would be open still.
        """
        if end is not Transaction.rollback:
            with self._commits:
                self._commit_now(end)
            return
        with self._changes:
            if since is not None and self._latest is not since:
                return
            transaction, self._failed = self._leave(), None
        if transaction is not None:
            with errors.translating():
                end(transaction)

    def _commit_now(self, end: Callable[[Transaction], object]) -> None:
        with self._changes:
            transaction = self._leave()
        if transaction is None:
            return
        try:
            with self._noting():
                end(transaction)
        except BaseException as error:  # a signal's, too
            self._failed = error
            raise

    def _leave(self) -> Transaction | None:
        transaction, self._transaction = self._transaction, None
        self._savepoints.clear()
        self._uncommitted.clear()
        self._settings.pop("defer_foreign_keys", None)  # SQLite forgets it, too
        return transaction

    def catch_up(self) -> None:
        """What is asked next is as the connection's first query was: "first-primary" sees all that was acknowledged."""
        if self.is_current:
            self._sure = -1

    @contextmanager
    def _noting(self) -> Generator[None]:
        """What comes of a query within is for all that share `seen`."""
        try:
            with errors.translating():
                yield
        except errors.OutcomeUnknown:
            self._seen.unsure += 1
            raise
        finally:
            self._seen.note(self.bookmark)

    def _run_control(self, text: Text, words: list[str]) -> Rows | None:
        """What comes of BEGIN, COMMIT, ROLLBACK and savepoints; None for all else."""
        first, begins = words[0], self._transaction is None and self._autocommit is not False
        ends = first in ("COMMIT", "END") or (first == "ROLLBACK" and "TO" not in words)
        if (first == "BEGIN" or ends) and not _CONTROL.fullmatch(text.sql):
            raise errors.ProgrammingError(f"{first} is a statement by itself: nothing of this text was run")
        if first == "BEGIN":
            if self._transaction is not None:
                raise errors.OperationalError("cannot start a transaction within a transaction")
            self._ask([Text("SELECT 1")], Mode.RUN, first)
        elif ends:
            if not self.in_transaction:
                what = "rollback" if first == "ROLLBACK" else "commit"
                raise errors.OperationalError(f"cannot {what} - no transaction is active")
            self._end(Transaction.rollback) if first == "ROLLBACK" else self._commit_unless_failed()
        elif first in ("SAVEPOINT", "RELEASE", "ROLLBACK"):
            found = _SAVEPOINT.match(text.sql)
            name = found[1].strip("\"'`[]").upper() if found else ""
            self._ask([text], Mode.RUN, first)
            if first == "SAVEPOINT" and (begins or self._savepoints):
                self._savepoints.append(name)
            elif first == "RELEASE" and name in self._savepoints:
                while self._savepoints.pop() != name:
                    pass
                if not self._savepoints:
                    self._commit()
        else:
            return None
        return _nothing()

    def _run_pragma(self, sql: str) -> Rows | None:
        """What comes of a PRAGMA for what raylite settles by itself, or this connection does; None for all else."""
        found = _pragma(sql)
        if found is None:
            return None
        name, value = found
        if name == "busy_timeout":
            if value is not None:
                self.timeout = max(_LEAST_SECONDS, milliseconds(value) / 1000)
            return _nothing("timeout", round(self.timeout * 1000))
        if name == "case_sensitive_like":
            self._matches_case = is_on(value or "off")
            return _nothing()
        if name == "foreign_keys":
            if value is None:
                return _nothing(name, int(name not in self._settings))
            if self._transaction is None:  # else SQLite ignores it
                self._set(name, "" if is_on(value) else f"PRAGMA {name}=OFF")
            return _nothing()
        if name in _SWITCHES:
            if value is None:
                return _nothing(name, int(name in self._settings))
            self._set(name, f"PRAGMA {name} = ON" if is_on(value) else "")
            return _nothing() if self._transaction is None else None
        if name not in _SETTLED:
            return None
        return _nothing(name, _SETTLED[name]) if value is None or name in _ANSWERS_WHEN_SET else _nothing()

    def _set(self, name: str, text: str) -> None:
        """From here on each transaction begins with this text, "" for none."""
        settings = {**self._settings, name: text}
        first = sorted(settings, key=lambda one: one != "foreign_keys")
        self._settings = {one: settings[one] for one in first if settings[one]}

    def _begins(self, word: str) -> bool:
        """Whether a statement that begins with this word begins a transaction."""
        if word in ("BEGIN", "SAVEPOINT"):
            return True
        if self._autocommit == LEGACY_TRANSACTION_CONTROL:
            return self._level is not None and word in _CHANGES
        return not self._autocommit

    def _run_batch(self, texts: list[Text]) -> list[Rows]:
        """What each statement did, all in one transaction; nothing is sent for none."""
        self.check_open()
        for name, value in filter(None, (_pragma(text.sql) for text in texts)):
            if name == FOREIGN_KEYS and value is not None and not is_on(value) and name not in self._settings:
                raise errors.NotSupportedError(
                    "PRAGMA foreign_keys=OFF has no effect in a batch. Nothing was run. "
                    "Run it with execute() first, outside a transaction"
                )
        return self._ask(texts, Mode.BATCH, "").results if texts else []

    def _ask(self, texts: list[Text], mode: Mode, word: str) -> Answer:
        if self._matches_case:
            texts = [matching_case(one) for one in texts]
        with self._commits:  # another thread's may be under way: what it has written is seen
            if isinstance(self._failed, errors.IntegrityError):
                raise errors.OperationalError(_FAILED) from self._failed
            self._failed = None
            alone = self._transaction is None and not self._begins(word)
        seen, unsure = self._seen.bookmark, self._seen.unsure
        with self._noting():
            if seen > self.bookmark:
                self._session.see(seen)
            if unsure != self._sure:
                self._session.see(FIRST_PRIMARY)
            if alone and (not self._settings or word in ("SELECT", "VACUUM")):
                answer = self._session.answer(texts, mode=mode, timeout=self.timeout)
            else:
                answer = self._ask_inside(texts, mode, word)
        self._sure = unsure
        self.total_changes += sum(one.meta.changes for one in answer.results)
        return answer

    def _ask_inside(self, texts: list[Text], mode: Mode, word: str) -> Answer:
        """In the open transaction, or in a new one, which begins at the primary with its first statement.

        One that this connection's settings need for a statement that is by itself is nobody else's.
        """
        with self._changes:
            transaction, is_new = self._transaction, self._transaction is None
            is_own = is_new and not self._begins(word)
            if transaction is None:
                transaction = self._session.transaction()
            if not is_own:
                self._transaction = transaction
            self._latest = mine = object()
            settings = [*self._settings.values()] if is_new else []
        try:
            for text in settings:
                transaction.answer([Text(text)], mode=Mode.RUN, timeout=self.timeout)
            answer = transaction.answer(texts, mode=mode, timeout=self.timeout)
            if is_own:
                transaction.commit(timeout=self.timeout)
            elif any(one.meta.changed_db for one in answer.results):
                with self._changes:
                    if self._transaction is transaction:  # another thread may have ended it
                        self._uncommitted.mark()
        except BaseException:
            if is_own:
                transaction.rollback()
            elif is_new:  # there is nothing in it, and others would wait for its end
                self._end(Transaction.rollback, mine)
            raise
        finally:
            if is_own:
                self._settings.pop("defer_foreign_keys", None)
        return answer


def _pragma(sql: str) -> Pragma | None:
    """Parse a PRAGMA; return None for any other statement. SQLite applies a setting even under EXPLAIN."""
    return parse_pragma(sql) if first_word(sql) in ("PRAGMA", "EXPLAIN") else None


def _level(wanted: object) -> str | None:
    if wanted is None:
        return None
    if not isinstance(wanted, str):
        raise TypeError("isolation_level must be str or None")
    level = str.upper(wanted)
    if level not in ("", "DEFERRED", "IMMEDIATE", "EXCLUSIVE"):
        raise ValueError("isolation_level string must be '', 'DEFERRED', 'IMMEDIATE', or 'EXCLUSIVE'")
    return level


def _nothing(name: str = "", value: Value = None) -> Rows:
    """What comes of a statement that asked nobody: one value under a name, or nothing."""
    rows: list[tuple[Value, ...]] = [(value,)] if name else []
    return Rows((name,) if name else (), rows, StatementMeta(0.0, 0, 0, False, 0, 0, 0))


def connect(
    name: str | Database,
    *,
    region: str | None = None,
    create: bool = False,
    consistency: str = FIRST_UNCONSTRAINED,
    timeout: float = limits.QUERY_SECONDS,
    seen: Seen | None = None,
    isolation_level: str | None = "",
    autocommit: bool | int = LEGACY_TRANSACTION_CONTROL,
    factory: Callable[..., Connection] = Connection,
) -> Connection:
    """A connection to the database of this name; joins a running system or starts one first if need be.

    name: or a `Database` that is at hand already; region, create: as in `raylite.connect`; consistency: as in
    `Database.with_session`; timeout: seconds for a statement; seen, isolation_level, autocommit: as in `Connection`;
    factory: makes it, a class below that one.
    Raises `OperationalError` if there is no such database or system, `ProgrammingError` for a name that is none.
    """
    with errors.translating():
        database = api.connect(name, create=create, region=region) if isinstance(name, str) else name
        made = factory(database.with_session(consistency), timeout, seen, isolation_level, autocommit)
    made.is_current = consistency == FIRST_PRIMARY
    return made
