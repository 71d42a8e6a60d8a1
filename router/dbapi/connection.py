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
from raylite.policies.config import DEFAULT_CONFIG
from raylite.policies.query import Answer, Mode, Rows, StatementMeta, Value
from raylite.policies.query import Statement as Text
from raylite.policies.session import FIRST_PRIMARY, FIRST_UNCONSTRAINED
from raylite.policies.sql_tokens import GAP, first_word, is_empty
from raylite.router.client import api
from raylite.router.client.parameters import checked, with_rows
from raylite.router.client.sync import Database, Session, Transaction
from raylite.router.dbapi import errors
from raylite.router.dbapi.cursor import Cursor, Parameters, RowFactory, bound, row_factory
from raylite.router.dbapi.like import matching_case
from raylite.router.dbapi.uncommitted import UncommittedWrites

LEGACY_TRANSACTION_CONTROL: Final = -1
"""The default value of `Connection.autocommit`, with which `isolation_level` controls transactions."""
_WORD: Final = r"[\"'`\[]?(\w+)[\"'`\]]?"
_WORDS: Final = re.compile(rf"{GAP}(?:{_WORD})?" + 3 * rf"(?:{GAP}{_WORD})?")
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
_DEFAULT_TIMEOUT = float(f"{DEFAULT_CONFIG.query_seconds}")
"""Stands for the `query_seconds` setting. It is a new object, so identity tells it from an explicit `timeout=30.0`."""
_LEAST_SECONDS: Final = 1.0
_FAILED: Final = "the previous commit raised an error, so this call was not run. Call rollback() to continue"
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
    """A bookmark that several connections share, so that each connection sees what the others have read and written.

    Pass the same `Seen` object to `connect` for each connection to one database. The object is thread-safe.

    Attributes:
        bookmark: The newest bookmark that any of the connections has seen, or `""`.
        unsure: The number of writes that raised `OutcomeUnknown`. After each such write, every connection sends its
            next query to the primary.

    Example:
        ```python
        from raylite import dbapi

        seen = dbapi.Seen()
        writer = dbapi.connect("shop", seen=seen, autocommit=True)
        reader = dbapi.connect("shop", seen=seen)
        writer.execute("DELETE FROM orders")
        assert reader.execute("SELECT * FROM orders").fetchall() == []
        ```
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()  # a signal's handler may use another connection in the middle
        self.bookmark = ""
        self.unsure = 0

    def note(self, bookmark: str) -> None:
        """Internal: record that a connection has seen this bookmark."""
        with self._lock:
            self.bookmark = max(self.bookmark, bookmark)


class Connection:
    """A DB-API connection, created by `raylite.dbapi.connect`. Threads may share a connection, but not a cursor.

    A connection is a raylite session, so reads outside a transaction run on the nearest replica. As in `sqlite3`, a
    transaction starts by default at the first `INSERT`, `UPDATE`, `DELETE` or `REPLACE`, and lasts until `commit` or
    `rollback`. Other writes to the database wait during that time. By default, raylite rolls back a transaction after
    60 seconds in total or after 10 idle seconds.

    As a context manager, the connection commits at the end of the block, or rolls back after an exception. The block
    does not close the connection. The exception classes of PEP 249 are also available as attributes.

    Attributes:
        timeout: The time limit for each statement, in seconds, including both waiting and execution.
        total_changes: The number of rows that the connection has inserted, updated or deleted.
        text_factory: A function that converts the UTF-8 bytes of each `TEXT` value. The default, `str`, decodes them.
        is_current: Whether the connection was opened with `consistency="first-primary"`.
    """

    # _savepoints: the open savepoints, if the first one started the transaction. Releasing that one commits.
    # _changes: guards `_transaction`. It is never held while waiting for a statement, so a rollback can interrupt one.
    # _settings: the PRAGMAs that start each transaction, by name. `foreign_keys` comes first.
    # _latest: identifies the latest request in a transaction.
    # _commits: held while a commit is in flight.
    # _failed: the error of the latest commit.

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
        timeout: float = _DEFAULT_TIMEOUT,
        seen: Seen | None = None,
        isolation_level: str | None = "",
        autocommit: bool | int = LEGACY_TRANSACTION_CONTROL,
    ) -> None:
        self.timeout, self.total_changes = max(_timeout_of(session, timeout), _LEAST_SECONDS), 0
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
        """How transactions start implicitly, as in `sqlite3`. It applies only if `autocommit` has its default value.

        With None, each statement is committed separately. Setting the attribute to None also commits any open
        transaction. The values `""`, `"DEFERRED"`, `"IMMEDIATE"` and `"EXCLUSIVE"` are equivalent: the first write
        starts a serializable transaction.
        """
        return self._level

    @isolation_level.setter
    def isolation_level(self, wanted: str | None) -> None:
        self._level = _level(wanted)
        if wanted is None:
            self._commit()

    @property
    def autocommit(self) -> bool | int:
        """The transaction mode: True, False or `LEGACY_TRANSACTION_CONTROL`, which defers to `isolation_level`.

        With True, each statement is committed separately. Setting the attribute to True also commits any open
        transaction. With False, any statement starts a transaction, so even a read blocks other writers until `commit`
        or `rollback`.
        """
        return self._autocommit

    @autocommit.setter
    def autocommit(self, wanted: bool | int) -> None:
        if wanted is True:
            self._commit()
        self._autocommit = wanted

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open.

        If `commit` fails because of a constraint violation, the value stays true until you call `rollback`.
        """
        return self._transaction is not None or isinstance(self._failed, errors.IntegrityError)

    @property
    def row_factory(self) -> RowFactory | None:
        """A function that builds each row from the cursor and a tuple of values, or None to return tuples.

        The setting applies to cursors that are created afterwards. If you assign `sqlite3.Row`, raylite uses its own
        compatible `Row` class instead.
        """
        return self._row_factory

    @row_factory.setter
    def row_factory(self, wanted: RowFactory | None) -> None:
        self._row_factory = row_factory(wanted)

    @property
    def bookmark(self) -> str:
        """The bookmark of the newest state that the connection has seen, or `""` if it has seen no state yet.

        Pass the bookmark as `consistency` to `raylite.dbapi.connect` to open another connection that sees at least this
        state.
        """
        return self._session.bookmark

    def cursor(self, factory: Callable[[Connection], Cursor] = Cursor) -> Cursor:
        """Create a cursor.

        Args:
            factory: A callable that takes the connection and returns a `Cursor`, such as a subclass of `Cursor`.

        Raises:
            ProgrammingError: The connection is closed.
        """
        self.check_open()
        return factory(self)

    def execute(self, sql: str, parameters: Parameters = ()) -> Cursor:
        """Run one statement on a new cursor and return the cursor. See `Cursor.execute`."""
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Iterable[Parameters]) -> Cursor:
        """Run a statement once for each set of parameters on a new cursor, and return the cursor.

        See `Cursor.executemany`.
        """
        return self.cursor().executemany(sql, parameters)

    def executescript(self, sql: str) -> Cursor:
        """Run an SQL script on a new cursor and return the cursor. See `Cursor.executescript`."""
        return self.cursor().executescript(sql)

    def batch(self, work: Iterable[tuple[str, Parameters]]) -> list[Cursor]:
        """Run several statements atomically in one request. This method is an extension to PEP 249.

        If a transaction is open or `autocommit` is False, the batch becomes part of the transaction. Otherwise, the
        batch is committed immediately.

        Args:
            work: The statements, as `(sql, parameters)` pairs.

        Returns:
            One cursor for each statement, holding the statement's rows.

        Raises:
            NotSupportedError: The batch contains `PRAGMA foreign_keys=OFF` while foreign keys are enabled.
            DatabaseError: A statement failed. See `Cursor.execute`.

        Example:
            ```python
            from raylite import dbapi

            connection = dbapi.connect("shop")
            update = ("UPDATE orders SET qty = ? WHERE customer = ?", (4, "ada"))
            _, total = connection.batch([update, ("SELECT sum(qty) FROM orders", ())])
            assert total.fetchone() == (9,)
            ```
        """
        with errors.translating():
            texts = [checked(Mode.RUN, sql, bound(sql, parameters)) for sql, parameters in work]
        return [
            Cursor(self, text.sql, rows) for text, rows in zip(texts, self._run_batch(texts), strict=True)
        ]

    def run_batch(self, texts: Sequence[Text]) -> list[Rows]:
        """Run statements atomically and return the rows of each statement. Deprecated: use `batch`.

        Args:
            texts: The SQL statements with their parameters. `Text` is an alias of `raylite.policies.query.Statement`.
        """
        warnings.warn("Connection.run_batch() is deprecated; use batch()", DeprecationWarning, stacklevel=2)
        return self._run_batch(list(texts))

    def commit(self) -> None:
        """Commit the open transaction. Do nothing if no transaction is open or `autocommit` is True.

        After a failed commit, `commit` keeps failing until you call `rollback` or run another statement. After an
        `IntegrityError`, you must call `rollback` before you run another statement.

        Raises:
            IntegrityError: The transaction violated a deferred foreign key and was rolled back.
            OutcomeUnknown: The transaction may or may not have been committed.
            OperationalError: raylite has already rolled back the transaction, or the previous commit failed.
        """
        self.check_open()
        if self._autocommit is not True:
            self._commit_unless_failed()

    def rollback(self) -> None:
        """Roll back the open transaction. Do nothing if no transaction is open or `autocommit` is True."""
        self.check_open()
        if self._autocommit is not True or self._failed is not None:
            self._end(Transaction.rollback)

    def close(self) -> None:
        """Close the connection. Do nothing if the connection is already closed.

        Uncommitted writes are rolled back, with an `UncommittedWritesWarning`.
        """
        discards_writes = bool(self._uncommitted)
        if not self._closed:
            self._end(Transaction.rollback)
        self._closed = True
        if discards_writes:
            self._uncommitted.warn()

    def create_function(self, name: str, narg: int, func: object, *, deterministic: bool = False) -> None:
        """Raise `NotSupportedError`, because SQL runs in another process and cannot call your Python functions.

        The names `regexp`, `percentile` and `uuid4` raise no error. For these names, `func` is ignored and SQL uses
        raylite's built-in function of the same name.

        Args:
            name: The name of the SQL function.
            narg: Ignored.
            func: Ignored.
            deterministic: Ignored.

        Raises:
            NotSupportedError: `name` is not one of the accepted names.
        """
        if name.lower() not in _THERE:
            self._refuse()

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        """Raise `NotSupportedError`, because this `sqlite3` method needs SQLite to run in the calling process."""
        raise errors.NotSupportedError(
            "this sqlite3 method is not supported, because raylite runs SQLite outside the client. Nothing was changed"
        )

    create_aggregate = create_function
    create_window_function = create_collation = set_authorizer = _refuse
    set_progress_handler = set_trace_callback = load_extension = enable_load_extension = _refuse
    blobopen = backup = serialize = deserialize = interrupt = getlimit = setlimit = _refuse

    # For cursors

    def run_one(self, sql: str, parameters: Parameters) -> tuple[Rows, bool]:
        """Internal: run one statement. Return its result and whether the statement is a write."""
        self.check_open()
        with errors.translating():
            text = checked(Mode.RUN, sql, bound(sql, parameters))
        if is_empty(sql):
            return _nothing(), False
        words = [one.upper() for one in _WORDS.match(sql).groups(default="")]  # type: ignore[union-attr]  # always
        rows = self._run_control(text, words) or self._run_pragma(sql)
        if rows is not None:
            return rows, False
        answer = self._ask([text], Mode.RUN, words[0])
        return answer.results[0], answer.wrote

    def run_many(self, sql: str, rows: Iterable[Parameters]) -> int:
        """Internal: run a statement once for each row of values, and return the number of changed rows.

        See `Cursor.executemany` for what remains after an error.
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
        """Internal: run a script as `Cursor.executescript` describes. Leading PRAGMAs run before the transaction."""
        self.check_open()
        if not isinstance(sql, str):
            raise errors.ProgrammingError(
                f"the script must be a str, not {type(sql).__name__}. Nothing was run"
            )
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
        """Internal: raise `ProgrammingError` if the connection is closed."""
        if self._closed:
            raise errors.ProgrammingError("the connection is closed. Nothing was run. Open a new connection")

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
        """Internal: send the next query to the primary if the connection was opened with `"first-primary"`."""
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
            raise errors.ProgrammingError(
                f"unexpected SQL after {first}. Nothing was run. Execute {first} as a separate statement"
            )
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


def _timeout_of(session: Session, timeout: float) -> float:
    return session._seconds if timeout is _DEFAULT_TIMEOUT else timeout  # pyright: ignore[reportPrivateUsage]


def connect(
    name: str | Database,
    *,
    region: str | None = None,
    create: bool = False,
    placement: str = "auto",
    consistency: str = FIRST_UNCONSTRAINED,
    timeout: float = _DEFAULT_TIMEOUT,
    seen: Seen | None = None,
    isolation_level: str | None = "",
    autocommit: bool | int = LEGACY_TRANSACTION_CONTROL,
    factory: Callable[..., Connection] = Connection,
) -> Connection:
    """Open a DB-API connection to a database.

    If this process is not yet connected to raylite, `connect` calls `raylite.init` automatically.

    Args:
        name: The database's name, or a `raylite.Database` handle.
        region: The client's region, as for `raylite.connect`. It is ignored if `name` is a handle.
        create: Whether to create the database if it does not exist.
        placement: Where a new database runs, as for `raylite.connect`.
        consistency: `"first-unconstrained"`, `"first-primary"`, `"always-primary"` or a bookmark. See
            `Database.with_session`.
        timeout: The time limit for each statement, in seconds. A value below 1 is treated as 1. The default is the
            `query_seconds` setting.
        seen: A `Seen` object to share with other connections, so that the connections see each other's writes.
        isolation_level: The initial value of `Connection.isolation_level`.
        autocommit: The initial value of `Connection.autocommit`. True commits each statement separately.
        factory: A subclass of `Connection` to instantiate.

    Raises:
        OperationalError: The database does not exist, or raylite did not respond.
        ProgrammingError: `name`, `region`, `placement` or `consistency` is invalid.

    Example:
        ```python
        from raylite import dbapi

        connection = dbapi.connect("shop")
        with connection:  # commits at the end of the block
            connection.execute("INSERT INTO orders (customer, qty) VALUES (?, ?)", ("linus", 2))
        assert connection.execute("SELECT count(*) FROM orders").fetchone() == (3,)
        connection.close()
        ```
    """
    with errors.translating():
        database = (
            api.connect(name, create=create, region=region, placement=placement)
            if isinstance(name, str)
            else name
        )
        session = database.with_session(consistency)
        made = factory(session, _timeout_of(session, timeout), seen, isolation_level, autocommit)
    made.is_current = consistency == FIRST_PRIMARY
    return made
