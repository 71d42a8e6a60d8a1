"""The PEP 249 driver against a whole system in one process."""

from __future__ import annotations

import contextlib
import datetime
import inspect
import pickle
import re
import sqlite3
import threading
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest
from tests.support.python_system import PythonSystem
from tests.support.router_world import NEAR, PRIMARY, READ, WRITE, World

from raylite import dbapi
from raylite.client.execution.transactions import TransactionExecutor
from raylite.client.sync import Database
from raylite.integrations.dbapi.errors import to_dbapi_error
from raylite.protocol import errors, limits
from raylite.protocol.errors import NoReply, StorageFull
from raylite.protocol.query import Mode
from raylite.router.background import background


@pytest.fixture
def connection(database: Database) -> Iterator[dbapi.Connection]:
    made = dbapi.connect(database)
    made.execute("CREATE TABLE t (a INTEGER PRIMARY KEY, b)").close()
    made.commit()
    yield made
    if made.in_transaction:
        made.rollback()
    made.close()


def test_the_module_says_what_it_is() -> None:
    assert (dbapi.apilevel, dbapi.threadsafety, dbapi.paramstyle) == ("2.0", 2, "qmark")
    assert dbapi.sqlite_version_info >= (3, 45)
    assert dbapi.Binary(b"x") == b"x"
    assert not hasattr(dbapi.Cursor, "callproc")
    assert not hasattr(dbapi.Cursor, "nextset")


@pytest.mark.slow
def test_dates_and_times_are_texts_that_sqlite_understands(connection: dbapi.Connection) -> None:
    given = (dbapi.Date(2026, 1, 31), dbapi.Time(23, 59, 9), dbapi.Timestamp(2026, 1, 31, 23, 59, 9))
    found = connection.execute("SELECT ?1, ?2, ?3, date(?1), time(?2), datetime(?3)", given).fetchone()
    assert found == ("2026-01-31", "23:59:09", "2026-01-31 23:59:09") * 2
    moment = datetime.datetime(2026, 1, 31, 23, 59, 9)
    ticks = moment.timestamp() + 0.9
    assert (dbapi.DateFromTicks(ticks), dbapi.TimeFromTicks(ticks)) == given[:2]
    assert dbapi.TimestampFromTicks(ticks) == given[2]


def test_pragmas_for_what_raylite_settles_itself_say_what_holds(connection: dbapi.Connection) -> None:
    asked = {"journal_mode=DELETE": "wal", "synchronous": 2, "foreign_keys": 1, "busy_timeout = 7000": 7000}
    for name, answer in asked.items():
        assert connection.execute(f"PRAGMA {name}").fetchall() == [(answer,)]
    assert connection.execute("PRAGMA synchronous = OFF").fetchall() == []
    assert (connection.timeout, connection.in_transaction) == (7.0, False)
    with pytest.raises(dbapi.NotSupportedError):
        connection.create_function("f", 0, lambda: 1)
    connection.create_function("REGEXP", 2, re.search)  # there is one
    assert connection.execute("SELECT 'shop 7' REGEXP '^\\w+ [0-9]$', 'x' REGEXP 'y'").fetchone() == (1, 0)


def test_function_that_differs_from_the_built_in_one_is_refused(connection):
    def percentile(scale):
        class Percentile(list):
            def step(self, value, rank):
                self.append(value)
                self.rank = rank

            def finalize(self):
                return min(self) + (max(self) - min(self)) * self.rank / scale

        return Percentile

    connection.create_aggregate("percentile", 2, percentile(100))
    connection.create_function("uuid4", 0, lambda: str(uuid.uuid4()))
    for name, function in [
        ("regexp", re.match),
        ("regexp", lambda pattern, text: re.search(pattern, text, re.IGNORECASE)),
        ("regexp", lambda text, pattern: re.search(pattern, text)),
        ("uuid4", lambda: uuid.uuid4().hex),
        ("uuid4", lambda: uuid.uuid4().bytes),
        ("percentile", percentile(1)),
    ]:
        with pytest.raises(dbapi.NotSupportedError):
            connection.create_function(name, -1, function)


def test_foreign_keys_are_not_checked_where_a_program_says_so(connection: dbapi.Connection) -> None:
    connection.execute("CREATE TABLE child (a REFERENCES t)")
    connection.execute("PRAGMA foreign_keys = OFF")
    connection.execute("INSERT INTO child VALUES (7)")
    connection.commit()
    connection.isolation_level = None
    connection.execute("INSERT INTO child VALUES (8)")
    connection.execute("PRAGMA foreign_keys = ON")
    with pytest.raises(dbapi.IntegrityError):
        connection.execute("INSERT INTO child VALUES (9)")
    assert connection.execute("SELECT a FROM child").fetchall() == [(7,), (8,)]


TEXTS = ["Ada", "ada", "a%b", "A*b", "x[y", "100%", "a_b", "a?b", None]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sql", "parameters"),
    [
        ("a LIKE ?", ("A%",)),
        ("a = ? OR a LIKE ? ESCAPE '/'", ("ada", "%/%%")),
        ("a NOT LIKE 'a_a' AND a like ?", ("%*%",)),
        ("lower(a) LIKE lower(?) AND ? = 'LIKE ?'", ("AD%", "LIKE ?")),
        ("a LIKE '%[%' OR a LIKE '%''%' OR a LIKE 'a\\_b' ESCAPE '\\'", ()),
        ("a LIKE ? /* LIKE ? */", (None,)),
    ],
)
def test_like_matches_case_where_a_program_says_so(
    connection: dbapi.Connection, sql: str, parameters: tuple[str | None, ...]
) -> None:
    with closing(sqlite3.connect(":memory:")) as theirs:
        for one in (theirs, connection):
            one.execute("CREATE TABLE texts (a)")
            one.executemany("INSERT INTO texts VALUES (?)", [(text,) for text in TEXTS])
            one.execute("PRAGMA case_sensitive_like = true;")
        text = f"SELECT a FROM texts WHERE {sql}"
        assert connection.execute(text, parameters).fetchall() == theirs.execute(text, parameters).fetchall()
    for text, values in (("a", ()), ("'%' || ?", ("a",)), ("? || '%'", ("a",)), ("?1", ("a",))):
        with pytest.raises(
            dbapi.NotSupportedError, match=r"must be a string literal or a single \? parameter"
        ):
            connection.execute(f"SELECT a FROM texts WHERE a LIKE {text}", values)
    with pytest.raises(dbapi.NotSupportedError, match=r"must be a string literal or a single \? parameter"):
        connection.executemany("DELETE FROM texts WHERE a LIKE ?", [("b",)])
    connection.execute("PRAGMA case_sensitive_like = off")
    assert len(connection.execute("SELECT a FROM texts WHERE a LIKE 'ADA'").fetchall()) == 2


@pytest.mark.filterwarnings("ignore:The default date adapter:DeprecationWarning")
def test_parameters_may_have_names_and_other_types_their_adapters(connection: dbapi.Connection) -> None:
    sql = "SELECT :a, ':b', \"a\", @c, :a /* :d */ FROM t"
    connection.execute("INSERT INTO t VALUES (5, 0)")
    assert connection.execute(sql, {"a": 1, "c": "x", "e": 0}).fetchall() == [(1, ":b", 5, "x", 1)]
    day = datetime.date(2026, 1, 31)
    connection.executemany("INSERT INTO t VALUES (:n, :day)", [{"n": 6, "day": day}, {"n": 7, "day": None}])
    assert connection.execute("SELECT b FROM t WHERE a = 6").fetchone() == ("2026-01-31",)
    with pytest.raises(dbapi.ProgrammingError, match="did not supply a value for binding parameter :x"):
        connection.execute("SELECT :x", {"a": 1})
    with pytest.raises(dbapi.ProgrammingError, match="has no name"):
        connection.execute("SELECT ?", {"a": 1})


def test_rows_are_what_a_factory_makes_of_them(connection: dbapi.Connection) -> None:
    connection.row_factory = sqlite3.Row
    row = connection.execute("SELECT 1 AS a, 'x' AS B").fetchone()
    assert (row["A"], row["b"], row[1], row.keys(), tuple(row)) == (1, "x", "x", ["a", "B"], (1, "x"))
    connection.row_factory = lambda cursor, row: {
        one[0]: value for one, value in zip(cursor.description, row, strict=True)
    }
    assert connection.execute("SELECT 1 AS a").fetchall() == [{"a": 1}]


def test_the_tree_of_errors_is_that_of_pep_249() -> None:
    below = {
        dbapi.InterfaceError: dbapi.Error,
        dbapi.DatabaseError: dbapi.Error,
        dbapi.DataError: dbapi.DatabaseError,
        dbapi.OperationalError: dbapi.DatabaseError,
        dbapi.IntegrityError: dbapi.DatabaseError,
        dbapi.InternalError: dbapi.DatabaseError,
        dbapi.ProgrammingError: dbapi.DatabaseError,
        dbapi.NotSupportedError: dbapi.DatabaseError,
        dbapi.OutcomeUnknown: dbapi.OperationalError,
    }
    assert all(one.__base__ is base for one, base in below.items())
    assert all(issubclass(one, getattr(sqlite3, one.__name__, sqlite3.Error)) for one in below)
    names = ["Warning", "Error", *(one.__name__ for one in below if one is not dbapi.OutcomeUnknown)]
    assert all(getattr(dbapi.Connection, name) is getattr(dbapi, name) for name in names)


def test_a_connection_reads_what_it_wrote_and_rows_come_in_any_portion(connection: dbapi.Connection) -> None:
    cursor = connection.cursor()
    cursor.executemany("INSERT INTO t VALUES (?, ?)", [(n, f"row {n}") for n in range(10)])
    assert (cursor.rowcount, cursor.description, cursor.lastrowid) == (10, None, None)
    cursor.execute("SELECT a, b AS a, a + 1 FROM t ORDER BY a")
    assert [one[0] for one in cursor.description or ()] == ["a", "a", "a + 1"]
    assert cursor.rowcount == -1
    assert cursor.fetchone() == (0, "row 0", 1)
    assert cursor.fetchmany() == [(1, "row 1", 2)]
    assert [one[0] for one in cursor.fetchmany(3)] == [2, 3, 4]
    assert next(cursor)[0] == 5
    assert [one[0] for one in cursor.fetchall()] == [6, 7, 8, 9]
    assert (cursor.fetchone(), cursor.fetchmany(5), cursor.fetchall(), list(cursor)) == (None, [], [], [])


def test_values_come_back_as_sqlite_has_them(connection: dbapi.Connection) -> None:
    given = [None, 1, -(2**63), 1.5, "text ü", b"\x00\xff", True]
    row = connection.execute("SELECT ?, ?, ?, ?, ?, ?, ?", given).fetchone()
    assert row == (None, 1, -(2**63), 1.5, "text ü", b"\x00\xff", 1)
    assert [type(one) for one in row or ()] == [type(None), int, int, float, str, bytes, int]


def test_a_result_without_rows_has_columns_and_a_write_has_none(connection: dbapi.Connection) -> None:
    cursor = connection.execute("SELECT a, b FROM t WHERE a = 99")
    assert [one[0] for one in cursor.description or ()] == ["a", "b"]
    assert cursor.fetchall() == []
    cursor.execute("DELETE FROM t")
    assert (cursor.description, cursor.rowcount) == (None, 0)
    assert cursor.fetchall() == []


def test_the_row_count_leaves_out_triggers_and_cascades(connection: dbapi.Connection) -> None:
    connection.executescript(
        """
        CREATE TABLE child (a REFERENCES t ON DELETE CASCADE);
        CREATE TABLE log (a);
        CREATE TRIGGER logged AFTER UPDATE ON t BEGIN INSERT INTO log VALUES (new.a); INSERT INTO log VALUES (0); END;
        INSERT INTO t VALUES (1, 'x'), (2, 'y');
        INSERT INTO child VALUES (1), (1), (1)
        """
    )
    assert connection.execute("UPDATE t SET b = 'z'").rowcount == 2
    assert connection.execute("DELETE FROM t WHERE a = 1").rowcount == 1
    assert connection.execute("SELECT count(*) FROM child").fetchone() == (0,)


def test_the_last_row_id_is_that_of_this_statement_alone(connection: dbapi.Connection) -> None:
    cursor = connection.execute("INSERT INTO t VALUES (41, 0)")
    assert (cursor.lastrowid, cursor.rowcount) == (41, 1)
    assert cursor.execute("INSERT INTO t (b) VALUES (?) RETURNING a", ["x"]).fetchall() == [(42,)]
    assert cursor.lastrowid == 42
    assert cursor.execute("-- not new\nINSERT OR IGNORE INTO t VALUES (41, 1)").lastrowid == 42
    assert cursor.execute("UPDATE t SET b = 1").lastrowid == 42
    assert cursor.execute("WITH n AS (SELECT 50) INSERT INTO t (a) SELECT * FROM n").lastrowid == 50
    assert cursor.execute(
        "WITH n AS (SELECT ' INSERT INTO ' AS x) UPDATE t SET b = replace(b, 1, x) FROM n"
    ).rowcount
    assert cursor.lastrowid == 50
    assert cursor.execute("REPLACE INTO t VALUES (50, 'it''s')").lastrowid == 50
    cursor.close()
    assert (cursor.lastrowid, cursor.rowcount) == (50, 1)


@pytest.mark.slow
def test_many_rows_are_all_written_or_none(connection: dbapi.Connection) -> None:
    with pytest.raises(dbapi.IntegrityError, match="UNIQUE") as caught:
        connection.executemany("INSERT INTO t VALUES (?, ?)", [(1, "a"), (2, "b"), (1, "c")])
    assert isinstance(caught.value.__cause__, errors.ConstraintError)
    assert caught.value.sqlite_errorcode == 1555
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)
    connection.rollback()
    assert connection.executemany("INSERT INTO t VALUES (?, ?)", []).rowcount == 0
    connection.commit()
    for level in (None, ""):
        connection.isolation_level = level
        with pytest.raises(dbapi.IntegrityError):
            connection.executemany("INSERT INTO t VALUES (?, 0)", ([n % 100_500] for n in range(100_501)))
        connection.rollback()
        assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)
    assert (
        connection.executemany("INSERT INTO t VALUES (?, ?)", ((n, n) for n in range(100_001))).rowcount
        == 100_001
    )
    connection.rollback()


def test_a_script_is_all_or_nothing_and_its_comments_and_triggers_are_understood(
    connection: dbapi.Connection,
) -> None:
    with pytest.raises(dbapi.OperationalError, match="no such table: missing"):
        connection.executescript("INSERT INTO t VALUES (1, ';'); INSERT INTO missing VALUES (1);")
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)
    not_text: Any = 5
    with pytest.raises(dbapi.ProgrammingError, match="must be a str, not int"):
        connection.executescript(not_text)
    connection.executescript("  -- nothing; here\n")
    connection.executescript(
        "INSERT INTO t VALUES (1, ';'); /* ; */ INSERT INTO t VALUES (2, '--'); -- the end"
    )
    assert connection.execute("SELECT b FROM t ORDER BY a").fetchall() == [(";",), ("--",)]


def test_a_batch_is_one_transaction_with_a_result_for_each(connection: dbapi.Connection) -> None:
    inserted, read = connection.batch(
        [("INSERT INTO t VALUES (?, ?)", (7, "x")), ("SELECT b FROM t WHERE a = ?", (7,))]
    )
    assert (inserted.lastrowid, inserted.rowcount, read.fetchall()) == (7, 1, [("x",)])
    [missed] = connection.batch([("UPDATE t SET b = 1 WHERE a = 99", ())])
    assert missed.rowcount == connection.execute("UPDATE t SET b = 1 WHERE a = 99").rowcount == 0
    with pytest.raises(dbapi.IntegrityError):
        connection.batch([("DELETE FROM t", ()), ("INSERT INTO t VALUES (1, 1), (1, 1)", ())])
    assert connection.execute("SELECT a FROM t").fetchall() == [(7,)]


@pytest.mark.slow
def test_a_transaction_lasts_from_the_first_change_to_its_commit_or_rollback(
    connection: dbapi.Connection, served: PythonSystem
) -> None:
    other = dbapi.connect(served.database(), consistency="first-primary", timeout=1.0)
    count = "SELECT count(*) FROM t"
    connection.execute("SELECT 1")
    assert not connection.in_transaction
    connection.execute("INSERT INTO t VALUES (1, 1)")
    assert connection.in_transaction
    assert (connection.execute(count).fetchone(), other.execute(count).fetchone()) == ((1,), (0,))
    with pytest.raises(dbapi.OperationalError, match="database is locked"):
        other.execute("INSERT INTO t VALUES (2, 1)")
    other.rollback()
    connection.rollback()
    assert connection.execute(count).fetchone() == (0,)
    connection.execute("INSERT INTO t VALUES (2, 1)")
    connection.commit()
    connection.rollback()
    assert connection.execute(count).fetchone() == (1,)
    connection.execute("DELETE FROM t")
    with pytest.warns(dbapi.UncommittedWritesWarning):
        connection.close()
    assert other.execute(count).fetchone() == (1,)


def test_a_block_commits_or_takes_back(connection: dbapi.Connection) -> None:
    with connection:
        connection.execute("INSERT INTO t VALUES (1, 1)")
    with pytest.raises(ValueError, match="mine"):
        _write_and_fail(connection)
    assert connection.execute("SELECT a FROM t").fetchall() == [(1,)]


def _write_and_fail(connection: dbapi.Connection) -> None:
    with connection:
        connection.execute("INSERT INTO t VALUES (2, 1)")
        raise ValueError("mine")


def test_a_program_may_begin_and_end_transactions_in_sql(connection: dbapi.Connection) -> None:
    connection.isolation_level = None
    connection.execute("INSERT INTO t VALUES (1, 1)")
    assert not connection.in_transaction
    for end, left in (("ROLLBACK", 1), ("END TRANSACTION", 2)):
        connection.execute("BEGIN IMMEDIATE")
        connection.execute("INSERT INTO t VALUES (2, 1)")
        connection.execute('SAVEPOINT "s1"')
        connection.execute("DELETE FROM t")
        connection.execute('ROLLBACK TO SAVEPOINT "s1"')
        connection.execute('RELEASE SAVEPOINT "s1"')
        assert connection.in_transaction
        connection.execute(end)
        assert connection.execute("SELECT count(*) FROM t").fetchone() == (left,)
    connection.execute("SAVEPOINT outer")  # begins one, which its release ends
    connection.execute("DELETE FROM t")
    connection.execute("RELEASE outer")
    assert not connection.in_transaction
    with pytest.raises(dbapi.OperationalError, match="no transaction is active"):
        connection.execute("COMMIT")
    connection.execute("SAVEPOINT a")
    for text in ("SAVEPOINT a", "DELETE FROM t", "RELEASE a"):
        connection.execute(text)
    assert connection.in_transaction
    connection.rollback()
    connection.isolation_level = ""
    connection.executescript("BEGIN; INSERT INTO t VALUES (3, 1); COMMIT; INSERT INTO t VALUES (4, 1)")
    assert (connection.in_transaction, connection.isolation_level) == (False, "")
    assert connection.execute("SELECT a FROM t").fetchall() == [(3,), (4,)]


@pytest.mark.slow
def test_who_finds_the_database_locked_may_try_again(
    connection: dbapi.Connection, served: PythonSystem
) -> None:
    connection.execute("PRAGMA busy_timeout = 0")
    connection.execute("PRAGMA foreign_keys = OFF")
    connection.execute("CREATE TABLE child (a REFERENCES t)")
    other = dbapi.connect(served.database())
    for text in ("BEGIN IMMEDIATE", "INSERT INTO child VALUES (7)"):
        other.execute("INSERT INTO t VALUES (1, 1)")
        with pytest.raises(dbapi.OperationalError, match="database is locked"):
            connection.execute(text)
        other.rollback()
        connection.execute(text)
        connection.commit()
    assert connection.execute("SELECT a FROM child").fetchall() == [(7,)]


def test_without_autocommit_whatever_runs_first_begins_a_transaction(connection: dbapi.Connection) -> None:
    connection.autocommit = False
    connection.execute("SELECT count(*) FROM t")
    assert connection.in_transaction
    connection.autocommit = True
    assert not connection.in_transaction
    connection.execute("INSERT INTO t VALUES (1, 1)")
    assert not connection.in_transaction


def test_a_transaction_that_is_lost_stays_so_until_the_program_ends_it(connection: dbapi.Connection) -> None:
    """Else what follows would be a part of the work, and take effect."""
    connection.execute("INSERT INTO t VALUES (1, 1)")
    with pytest.raises(dbapi.IntegrityError):
        connection.execute("INSERT OR ROLLBACK INTO t VALUES (1, 1)")
    for _ in range(2):
        with pytest.raises(dbapi.OperationalError, match="was rolled back"):
            connection.execute("INSERT INTO t VALUES (2, 1)")
    with pytest.raises(dbapi.OperationalError, match="was rolled back"):
        connection.commit()
    with pytest.raises(dbapi.OperationalError, match="the previous commit raised an error"):
        connection.commit()
    connection.rollback()
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)


@pytest.mark.slow
@pytest.mark.parametrize(
    "script",
    [
        "BEGIN; ORPHAN; COMMIT; COMMIT; PARENT; COMMIT",
        "BEGIN; ORPHAN; COMMIT; PARENT; ROLLBACK",
        "BEGIN; SAVEPOINT a; ORPHAN; COMMIT; ROLLBACK TO a; PARENT; COMMIT",
        "SAVEPOINT a; ORPHAN; RELEASE a; ROLLBACK TO a; PARENT; RELEASE a",
        "SAVEPOINT a; SAVEPOINT a; ORPHAN; RELEASE a; RELEASE a; PARENT; RELEASE a",
        "BEGIN; ORPHAN; INSERT INTO t VALUES (7, 1), (7, 2); COMMIT; PARENT; END",
    ],
)
def test_failed_commit_keeps_the_transaction_as_in_sqlite3(database: Database, script: str) -> None:
    def run(connection: Any) -> list[object]:
        connection.executescript(
            "PRAGMA foreign_keys=ON; CREATE TABLE t (a INTEGER PRIMARY KEY, b);"
            "CREATE TABLE child (a REFERENCES t DEFERRABLE INITIALLY DEFERRED)"
        )
        named = {"ORPHAN": "INSERT INTO child VALUES (7)", "PARENT": "INSERT INTO t VALUES (7, 1)"}
        outcomes: list[object] = []
        for sql in [*script.split("; "), "SELECT * FROM t", "SELECT * FROM child"]:
            try:
                outcomes.append(connection.execute(named.get(sql, sql)).fetchall())
            except (sqlite3.Error, dbapi.Error) as error:
                outcomes.append((type(error).__name__, getattr(error, "sqlite_errorcode")))  # noqa: B009
            outcomes.append(connection.in_transaction)
        return outcomes

    with (
        closing(dbapi.connect(database, isolation_level=None)) as ours,
        closing(sqlite3.connect(":memory:", isolation_level=None)) as plain,
    ):
        assert run(ours) == run(plain)


def test_commit_that_only_the_server_rejects_needs_a_rollback(
    connection: dbapi.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another thread's statement can violate the key after the client's check."""
    monkeypatch.setattr(TransactionExecutor, "check_deferred_constraints", lambda _: None)
    connection.execute("CREATE TABLE child (a REFERENCES t DEFERRABLE INITIALLY DEFERRED)")
    connection.execute("INSERT INTO child VALUES (7)")
    with pytest.raises(dbapi.IntegrityError):
        connection.commit()
    for text in ("INSERT INTO t VALUES (7, 1)", "SELECT 1", "BEGIN", "COMMIT"):
        with pytest.raises(dbapi.OperationalError, match="the previous commit raised an error"):
            connection.execute(text)
    assert connection.in_transaction
    connection.rollback()
    with pytest.raises(dbapi.IntegrityError), connection:
        connection.execute("INSERT INTO child VALUES (7)")
    with connection:
        connection.execute("INSERT INTO child VALUES (7)")
        connection.execute("INSERT INTO t VALUES (7, 1)")
    assert connection.execute("SELECT a FROM child").fetchall() == [(7,)]


def test_who_only_ever_commits_goes_on_after_one_that_was_lost(connection: dbapi.Connection) -> None:
    connection.execute("INSERT INTO t VALUES (1, 1)")
    with pytest.raises(dbapi.IntegrityError):
        connection.execute("INSERT OR ROLLBACK INTO t VALUES (1, 1)")
    with pytest.raises(dbapi.OperationalError, match="was rolled back"):
        connection.commit()
    connection.execute("INSERT INTO t VALUES (2, 1)")
    connection.commit()
    assert connection.execute("SELECT a FROM t").fetchall() == [(2,)]


def test_a_row_may_become_none_and_those_behind_it_are_there(connection: dbapi.Connection) -> None:
    connection.row_factory = lambda _, row: row[0]
    assert list(connection.execute("SELECT 1 UNION ALL SELECT NULL UNION ALL SELECT 3")) == [1, None, 3]
    cursor = connection.cursor()
    cursor.row_factory = sqlite3.Row
    assert cursor.execute("SELECT 1 AS a").fetchone()["a"] == 1


@pytest.mark.slow
def test_threads_see_what_they_wrote_while_another_commits(connection: dbapi.Connection) -> None:
    """Between a transaction's end and its commit's answer a read went to a replica, which had nothing of it."""
    ended = threading.Event()

    def commit() -> None:
        while not ended.is_set():
            with contextlib.suppress(dbapi.OperationalError):  # the other one's has ended meanwhile
                connection.commit()

    committing = threading.Thread(target=commit)
    committing.start()
    try:
        for number in range(300):
            with contextlib.suppress(dbapi.OperationalError, dbapi.ProgrammingError):
                connection.execute("INSERT INTO t VALUES (?, 0)", (number,))
                found = connection.execute("SELECT a FROM t WHERE a = ?", (number,)).fetchone()
                assert found == (number,)
    finally:
        ended.set()
        committing.join()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sql", "parameters", "kind"),
    [
        ("SELEC 1", (), dbapi.OperationalError),
        ("SELECT * FROM missing", (), dbapi.OperationalError),
        ("SELECT ?", (), dbapi.ProgrammingError),
        ("SELECT ?", (2**63,), dbapi.ProgrammingError),
        ("SELECT ?", "x", dbapi.ProgrammingError),
        ("SELECT ?", (object(),), dbapi.ProgrammingError),
        ("COMMIT", (), dbapi.OperationalError),
        ("ATTACH 'x' AS x", (), dbapi.NotSupportedError),
        ("SELECT 1; SELECT 2", (), dbapi.NotSupportedError),
        ("SELECT zeroblob(100000000)", (), dbapi.DataError),
        ("INSERT INTO t VALUES ('x', 1)", (), dbapi.IntegrityError),
    ],
)
def test_an_error_is_of_the_class_that_pep_249_has_for_it(
    connection: dbapi.Connection, sql: str, parameters: tuple[str, ...], kind: type[dbapi.Error]
) -> None:
    with pytest.raises(kind) as caught:
        connection.execute(sql, parameters)
    assert type(caught.value) is kind
    assert not caught.value.may_have_applied
    connection.rollback()


@pytest.mark.parametrize("parameters", ["x", b"x", 5, None])
def test_parameters_that_are_no_sequence_are_refused_wherever_they_are_given(
    connection: dbapi.Connection, parameters: Any
) -> None:
    calls: list[Callable[[], object]] = [
        lambda: connection.execute("INSERT INTO t VALUES (1, ?)", parameters),
        lambda: connection.executemany("INSERT INTO t VALUES (1, ?)", [parameters]),
        lambda: connection.batch([("INSERT INTO t VALUES (1, ?)", parameters)]),
    ]
    for call in calls:
        with pytest.raises(dbapi.ProgrammingError, match="Nothing was run"):
            call()
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)


def tree(kind: type[errors.Error]) -> Iterator[type[errors.Error]]:
    yield kind
    for one in kind.__subclasses__():
        yield from tree(one)


@pytest.mark.parametrize("kind", list(tree(errors.Error)), ids=lambda kind: kind.__name__)
def test_every_error_has_a_class_pickles_and_says_whether_a_write_may_stay(kind: type[errors.Error]) -> None:
    fields = inspect.signature(kind).parameters.values()
    error = kind(*("x" if "str" in str(one.annotation) else 1 for one in fields))
    found = to_dbapi_error(error)
    again: dbapi.Error = pickle.loads(pickle.dumps(found))
    assert (type(again), str(again)) == (type(found), str(found))
    text = error.message if isinstance(error, errors.ConstraintError) else str(error)  # as in sqlite3
    assert text in str(found)
    assert again.may_have_applied == error.may_have_applied
    assert isinstance(found, dbapi.OutcomeUnknown) == isinstance(error, errors.OutcomeUnknown)


def test_a_closed_connection_or_cursor_says_so(connection: dbapi.Connection) -> None:
    cursor = connection.execute("SELECT 1")
    cursor.close()
    with pytest.raises(dbapi.ProgrammingError):
        cursor.fetchall()
    with pytest.raises(dbapi.ProgrammingError):
        cursor.execute("SELECT 1")
    left = connection.execute("SELECT 1")
    connection.close()
    connection.close()
    calls: list[Callable[[], object]] = [connection.cursor, connection.commit, connection.rollback]
    calls += [left.fetchone, left.fetchall, left.fetchmany, lambda: left.executemany("SELECT 1", [])]
    for call in calls:
        with pytest.raises(dbapi.ProgrammingError, match="is closed"):
            call()


@pytest.mark.slow
def test_connections_that_share_what_they_have_seen_are_one_session(
    connection: dbapi.Connection, served: PythonSystem
) -> None:
    seen = dbapi.Seen()
    writer = dbapi.connect(served.database(), seen=seen)
    reader = dbapi.connect(served.database(), seen=seen, consistency="first-unconstrained")
    for n in range(50):
        writer.execute("INSERT INTO t VALUES (?, 0)", [n])
        writer.commit()
        assert reader.execute("SELECT count(*) FROM t").fetchone() == (n + 1,)
    assert reader.bookmark == seen.bookmark == writer.bookmark


def test_a_connection_goes_on_where_another_one_was(connection: dbapi.Connection, database: Database) -> None:
    connection.execute("INSERT INTO t VALUES (1, 1)")
    connection.commit()
    other = dbapi.connect(database, consistency=connection.bookmark)
    assert other.execute("SELECT count(*) FROM t").fetchone() == (1,)
    with pytest.raises(dbapi.ProgrammingError, match="bookmark"):
        dbapi.connect(database, consistency="whatever")


def test_threads_may_share_a_connection(connection: dbapi.Connection) -> None:
    def work(n: int) -> None:
        cursor = connection.cursor()
        cursor.execute("INSERT INTO t VALUES (?, ?)", [n, threading.get_ident()])
        assert cursor.lastrowid == n
        assert cursor.execute("SELECT a FROM t WHERE a = ?", [n]).fetchall() == [(n,)]

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(work, range(1, 41)))
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (40,)


def test_a_write_whose_answer_is_lost_is_unknown_and_counts_as_one() -> None:
    world = World()

    async def make() -> Database:
        return Database(world.database())

    database, seen = background.run(make()), dbapi.Seen()
    connection, other = (
        dbapi.connect(database, isolation_level=None, seen=seen, consistency="first-unconstrained")
        for _ in range(2)
    )
    world.on(PRIMARY, NoReply("it", "the connection ended"))
    world.on(PRIMARY, StorageFull("/data", "no space left"))
    with pytest.raises(dbapi.OutcomeUnknown) as caught:
        connection.execute(WRITE)
    assert caught.value.may_have_applied
    assert isinstance(caught.value.__cause__, errors.OutcomeUnknown)
    before = len(world.actors)
    for one in (other, other, connection, connection):
        one.execute(READ)
    assert world.actors[before:] == [PRIMARY, NEAR, PRIMARY, NEAR, NEAR]
    assert [one.mode for _, one, _ in world.asked[before:]].index(Mode.SETTLE) == 2, "what came of it, first"


@pytest.mark.parametrize(
    "sql", ["BEGIN; INSERT INTO t VALUES (1, 0)", "BEGIN x", "COMMIT; INSERT INTO t VALUES (1, 0)"]
)
def test_what_begins_as_the_control_of_a_transaction_and_is_more_is_refused(
    connection: dbapi.Connection, sql: str
) -> None:
    """The rest of it was dropped, and nobody told."""
    if sql.startswith("COMMIT"):
        connection.execute("BEGIN")
    before = connection.in_transaction
    with pytest.raises(dbapi.ProgrammingError if ";" in sql else dbapi.OperationalError):  # as in sqlite3
        connection.execute(sql)
    assert connection.in_transaction is before
    connection.execute("/* */ ROLLBACK TRANSACTION; -- x" if before else " begin immediate transaction ;")
    assert connection.in_transaction is not before


def test_a_savepoint_that_fails_leaves_no_transaction_open(connection: dbapi.Connection) -> None:
    """What came after it was never committed."""
    connection.isolation_level = None
    with pytest.raises(dbapi.OperationalError):
        connection.execute("SAVEPOINT my-name")
    assert not connection.in_transaction
    for sql in ('SAVEPOINT "s-1"', 'SAVEPOINT "s-2"', "INSERT INTO t VALUES (1, 0)", 'RELEASE "S-1"'):
        connection.execute(sql)
    assert not connection.in_transaction
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (1,)


def test_threads_that_share_a_connection_share_its_transaction(connection: dbapi.Connection) -> None:
    """Two that began it at once made two, and a write that had succeeded was in the one that nobody committed."""
    together = threading.Barrier(4)

    def write(number: int) -> None:
        together.wait()
        connection.execute("INSERT INTO t VALUES (?, 0)", (number,))

    for turn in range(5):
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(write, range(4 * turn, 4 * turn + 4)))
        connection.commit()
        assert connection.execute("SELECT count(*) FROM t").fetchone() == (4 * turn + 4,)


@pytest.mark.slow
def test_a_rollback_ends_the_statement_that_another_thread_waits_for(connection: dbapi.Connection) -> None:
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"
    connection.execute("INSERT INTO t VALUES (1, 0)")
    with ThreadPoolExecutor(1) as threads:
        asked = threads.submit(connection.execute, f"INSERT INTO t (b) {endless}")
        with pytest.raises(TimeoutError):
            asked.result(0.5)
        connection.rollback()
        with pytest.raises(dbapi.OperationalError, match="the client requested a rollback"):
            asked.result()
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)


def test_many_rows_that_a_signal_interrupts_leave_no_transaction_open(
    connection: dbapi.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MANY_ROWS", 2)
    connection.isolation_level = None
    asked = dbapi.Connection._run_statements  # pyright: ignore[reportPrivateUsage]
    texts = list[str]()

    def ask(self: dbapi.Connection, *options: Any) -> Any:
        texts.append("")
        if len(texts) == 3:
            raise KeyboardInterrupt
        return asked(self, *options)

    monkeypatch.setattr(dbapi.Connection, "_run_statements", ask)
    with pytest.raises(KeyboardInterrupt):
        connection.executemany("INSERT INTO t VALUES (?, 0)", [(number,) for number in range(6)])
    assert not connection.in_transaction
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)


def test_a_connection_that_is_forgotten_in_a_transaction_holds_nobody_up(
    connection: dbapi.Connection, database: Database
) -> None:
    forgotten = dbapi.connect(database)
    forgotten.execute("INSERT INTO t VALUES (1, 0)")
    with pytest.warns(dbapi.UncommittedWritesWarning):
        del forgotten
    connection.timeout = 2.0  # the transaction would end by itself later
    connection.execute("INSERT INTO t VALUES (2, 0)")
    connection.commit()
    assert connection.execute("SELECT a FROM t").fetchall() == [(2,)]


def test_what_a_connection_inserted_last_is_its_own(
    connection: dbapi.Connection, served: PythonSystem
) -> None:
    """Rows got the key of what another connection had just inserted, for all of them write through one."""
    mine, other = connection, dbapi.connect(served.database())
    mine.execute("CREATE TABLE u (a INTEGER PRIMARY KEY, b UNIQUE)")
    assert mine.execute("SELECT last_insert_rowid(), changes()").fetchone() == (0, 0)
    assert mine.execute("INSERT INTO u VALUES (77, 1), (78, 2)").lastrowid == 78
    mine.commit()
    assert other.execute("INSERT INTO u VALUES (500, 3)").lastrowid == 500
    other.commit()
    assert mine.execute("SELECT last_insert_rowid(), changes()").fetchone() == (78, 2)
    ignored = mine.execute("INSERT INTO u VALUES (9, 1) ON CONFLICT DO NOTHING")
    assert (ignored.lastrowid, ignored.rowcount) == (78, 0)
    mine.rollback()
    mine.isolation_level = None
    mine.execute("INSERT INTO u VALUES (last_insert_rowid() + 1, 4)")
    assert [row[0] for row in mine.execute("SELECT a FROM u ORDER BY a")] == [77, 78, 79, 500]
    assert other.execute("SELECT last_insert_rowid(), changes()").fetchone() == (500, 1)


def test_switches_hold_for_the_connection_that_turned_them_on(connection: dbapi.Connection) -> None:
    connection.executescript(
        "CREATE TABLE r (a PRIMARY KEY); CREATE TABLE gone (a);"
        "CREATE TRIGGER d AFTER DELETE ON r BEGIN INSERT INTO gone VALUES (old.a); END;"
    )
    for isolation_level in ("", None):
        connection.isolation_level = isolation_level
        connection.execute("PRAGMA recursive_triggers = ON")
        assert connection.execute("PRAGMA recursive_triggers").fetchone() == (1,)
        for _ in range(2):
            connection.execute("INSERT OR REPLACE INTO r VALUES (1)")
            connection.commit()
        connection.execute("PRAGMA recursive_triggers = OFF")
        connection.execute("INSERT OR REPLACE INTO r VALUES (1)")
        connection.commit()
    assert connection.execute("SELECT count(*) FROM gone").fetchone() == (3,)
    connection.execute("CREATE TABLE child (a REFERENCES r DEFERRABLE)")
    connection.isolation_level = ""
    connection.execute("PRAGMA defer_foreign_keys = ON")
    connection.execute("INSERT INTO child VALUES (2)")
    connection.execute("INSERT INTO r VALUES (2)")
    connection.commit()
    assert connection.execute("PRAGMA defer_foreign_keys").fetchone() == (0,)


def test_a_transaction_that_its_first_statement_would_have_begun_holds_up_nobody(
    connection: dbapi.Connection,
) -> None:
    """Programs go on after an error without a rollback: all others waited until theirs was lost."""
    connection.execute("CREATE TABLE u (a UNIQUE)")
    connection.execute("INSERT INTO u VALUES (1)")
    connection.commit()
    with pytest.raises(dbapi.IntegrityError) as raised:
        connection.execute("INSERT INTO u VALUES (1)")
    assert str(raised.value) == "UNIQUE constraint failed: u.a"
    assert not connection.in_transaction


def test_with_autocommit_a_script_and_commit_do_what_python_says(
    connection: dbapi.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection.autocommit = False
    connection.execute("INSERT INTO t VALUES (1, 1)")
    connection.executescript("INSERT INTO t VALUES (2, 2); INSERT INTO t VALUES (3, 3)")
    connection.rollback()
    for text in ("SAVEPOINT a", "INSERT INTO t VALUES (1, 1)", "RELEASE a"):
        connection.execute(text)
    connection.rollback()
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)
    connection.autocommit = True
    connection.execute("BEGIN")
    connection.execute("INSERT INTO t VALUES (1, 1)")
    connection.commit()
    assert connection.in_transaction
    connection.execute("ROLLBACK")
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)
    monkeypatch.setattr(limits, "MANY_ROWS", 2)
    connection.executemany("INSERT INTO t VALUES (?, ?)", [(n, n) for n in range(5)])
    assert not connection.in_transaction
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (5,)


def test_a_finalizer_may_take_a_transaction_back_on_any_thread(
    connection: dbapi.Connection, served: PythonSystem
) -> None:
    """Python may run one on raylite's own, which must not wait for itself: others waited for that transaction's end."""
    forgotten, other, is_closed = connection, dbapi.connect(served.database()), threading.Event()
    forgotten.execute("CREATE TABLE u (a)")
    forgotten.execute("INSERT INTO u VALUES (1)")

    def close() -> None:
        with pytest.warns(dbapi.UncommittedWritesWarning):
            forgotten.close()
        is_closed.set()

    background.loop.call_soon_threadsafe(close)
    assert is_closed.wait(10)
    other.execute("PRAGMA busy_timeout = 3000")
    other.execute("INSERT INTO u VALUES (2)")
    other.commit()
    assert other.execute("SELECT a FROM u").fetchall() == [(2,)]


@pytest.mark.slow
def test_of_two_threads_in_one_transaction_the_one_that_fails_takes_nothing_back(
    connection: dbapi.Connection,
) -> None:
    connection.execute("CREATE TABLE shared (a UNIQUE)")
    connection.execute("INSERT INTO shared VALUES (0)")
    connection.commit()
    kept = 0
    for number in range(1, 30):
        with ThreadPoolExecutor(2) as both:
            fails = both.submit(connection.execute, "INSERT INTO shared VALUES (0)")
            runs = both.submit(connection.execute, "INSERT INTO shared VALUES (?)", (number,))
            assert isinstance(fails.exception(), dbapi.IntegrityError)
            kept += runs.exception() is None
        connection.commit()
    assert connection.execute("SELECT count(*) - 1 FROM shared").fetchone() == (kept,)


def test_in_triggers_changes_are_those_of_the_statement_before(connection: dbapi.Connection) -> None:
    """They count rows so: a row was lost, or there twice."""
    connection.executescript(
        "CREATE TABLE seen (k PRIMARY KEY, n);"
        "CREATE TRIGGER counts AFTER INSERT ON t BEGIN UPDATE seen SET n = n + 1 WHERE k = new.b;"
        "INSERT INTO seen SELECT new.b, 1 WHERE changes() = 0; END;"
    )
    for value in ("a", "a", "b", "a", "b"):
        connection.execute("INSERT INTO t (b) VALUES (?)", (value,))
        connection.commit()
    assert connection.execute("SELECT k, n FROM seen ORDER BY k").fetchall() == [("a", 3), ("b", 2)]


def test_changes_are_those_of_the_last_statement_that_may_change_rows(connection: dbapi.Connection) -> None:
    connection.execute("INSERT INTO t (b) VALUES (1), (2)")
    connection.execute("CREATE INDEX i ON t (b)")
    assert connection.execute("SELECT changes()").fetchone() == (2,)
    connection.commit()
    connection.isolation_level = None
    connection.batch([("DELETE FROM t WHERE b = 1", ()), ("SELECT 1", ())])
    assert connection.execute("SELECT changes()").fetchone() == (1,)
    connection.executescript(
        "-- none\nUPDATE t SET b = 0 WHERE b = 1; INSERT INTO t (b) SELECT 3 WHERE changes() = 0;"
        "-- one\nUPDATE t SET b = 4 WHERE b = 3; INSERT INTO t (b) SELECT 5 WHERE changes() = 0;"
    )
    assert connection.execute("SELECT b FROM t ORDER BY b").fetchall() == [(2,), (4,)]
    connection.execute("BEGIN")
    connection.execute("/* none */ UPDATE t SET b = 0 WHERE b = 1")
    connection.execute("INSERT INTO t (b) SELECT 6 WHERE changes() = 0")
    connection.execute("COMMIT")
    assert connection.execute("SELECT max(b) FROM t").fetchone() == (6,)
    connection.execute("PRAGMA recursive_triggers = ON")
    connection.execute("VACUUM")


@pytest.mark.parametrize(("end", "kept"), [("COMMIT;", True), ("ROLLBACK;", False), ("", False)])
def test_failed_script_says_whether_a_part_was_committed(connection, end, kept):
    with pytest.raises(dbapi.OperationalError, match="syntax error") as caught:
        connection.executescript(f"BEGIN; INSERT INTO t VALUES (1, 1); {end} INSRT;")
    connection.rollback()
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (kept,)
    assert caught.value.may_have_applied == kept
    assert ("Nothing was applied" in str(caught.value)) != kept
