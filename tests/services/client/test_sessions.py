"""Sessions and their queries as programs use them, in a system with a primary in enam and replicas in weur and apac."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest
from tests.support.python_system import PythonSystem

from raylite.client.execution.conversion import Bindable
from raylite.client.sync import Database
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import (
    BookmarkError,
    ConstraintError,
    Error,
    LimitExceeded,
    NotAllowed,
    ParameterError,
    PartlyApplied,
    StatementError,
)


@pytest.fixture
def weur(served: PythonSystem) -> Iterator[Database]:
    """The database as a program in weur has it, with a table `t`."""
    made = served.database("weur")
    made.exec("CREATE TABLE t (n INTEGER)")
    yield made
    served.empty()


def test_a_bookmark_carries_a_session_to_another_region(weur: Database, served: PythonSystem) -> None:
    apac = served.database("apac")
    for n in range(20):
        session = weur.with_session()
        session.prepare("INSERT INTO t VALUES (?)").bind(n).run()
        further = apac.with_session(session.bookmark)
        assert further.prepare("SELECT max(n) AS n FROM t").first("n") == n
        assert further.bookmark >= session.bookmark


def test_first_primary_asks_the_primary_and_then_the_nearest(served: PythonSystem) -> None:
    session = served.database("apac").with_session("first-primary")
    first, second = (session.prepare("SELECT 1").all().meta for _ in range(2))
    assert (first.served_by, second.served_by) == ("primary:shop", "replica:shop:apac")


def test_a_batch_is_one_transaction(weur: Database) -> None:
    insert = weur.prepare("INSERT INTO t VALUES (?)")
    with pytest.raises(StatementError):
        weur.batch([insert.bind(1), weur.prepare("INSERT INTO missing VALUES (1)")])
    assert weur.prepare("SELECT count(*) AS n FROM t").first("n") == 0
    weur.batch([insert.bind(1), insert.bind(2)])
    assert weur.prepare("SELECT count(*) AS n FROM t").first("n") == 2


@pytest.mark.slow
def test_a_statement_runs_with_many_rows_of_values_in_one_transaction(weur: Database) -> None:
    for asked in (weur, weur.with_session()):
        insert = asked.prepare("INSERT INTO t VALUES (?)")
        did = insert.run_many([asked.prepare("SELECT ?").bind(n).raw()[0][0]] for n in (True, 2, 3))
        assert (did.results, did.meta.changes, did.meta.served_by_primary) == ([], 3, True)
        assert asked.prepare("SELECT n FROM t ORDER BY rowid").raw()[-3:] == [[1], [2], [3]]
        with pytest.raises(ParameterError, match="row 2"):
            insert.run_many([[4], "5"])
        with pytest.raises(ParameterError, match="row 2"):
            insert.run_many([[4], [5, 6]])
        for wrong in (object(), 5, bytearray(b"a"), {5}):
            with pytest.raises(ParameterError, match="row 2"):
                insert.run_many([[4], wrong])  # type: ignore[list-item]
        with pytest.raises(ParameterError, match="row 2"):
            insert.run_many([[4], [object()]])  # type: ignore[list-item]
        assert asked.prepare("SELECT max(n) FROM t").raw() == [[3]]


@pytest.mark.slow
def test_concurrent_queries_of_one_session_run_in_order(weur: Database, served: PythonSystem) -> None:
    session = weur.with_session()
    insert = session.prepare("INSERT INTO t VALUES (?)")

    async def all_at_once() -> None:
        await asyncio.gather(*(insert.bind(n)._inner.run() for n in range(20)))

    served.run(all_at_once)
    assert session.prepare("SELECT n FROM t ORDER BY rowid").raw() == [[n] for n in range(20)]


WRONG: list[tuple[str, tuple[Bindable, ...], type[Error]]] = [
    ("SELEC 1", (), StatementError),
    ("", (), StatementError),
    ("-- nothing but a comment", (), StatementError),
    ("SELECT * FROM missing", (), StatementError),
    ("SELECT missing FROM u", (), StatementError),
    ("INSERT INTO missing VALUES (1)", (), StatementError),
    ("SELECT no_such_function(1)", (), StatementError),
    ("SELECT 1\0; DROP TABLE u", (), StatementError),
    ("SELECT '\ud800'", (), StatementError),
    ("SELECT CAST(x'ff' AS TEXT)", (), StatementError),
    ("INSERT INTO u VALUES (5) RETURNING CAST(x'ff' AS TEXT)", (), StatementError),
    ("SELECT abs(-9223372036854775808)", (), StatementError),
    ("SELECT sum(a) FROM (SELECT 9223372036854775807 AS a UNION ALL SELECT 1)", (), StatementError),
    ("SELECT zeroblob(70000000)", (), StatementError),
    ("SELECT ?", (), ParameterError),
    ("SELECT ?", (1, 2), ParameterError),
    ("INSERT INTO u VALUES (?)", (), ParameterError),
    ("SELECT ?", (1 << 63,), ParameterError),
    ("SELECT ?", (-(1 << 63) - 1,), ParameterError),
    ("SELECT ?", (1 << 4000,), ParameterError),
    ("SELECT ?", ("\ud800",), ParameterError),
    ("SELECT ?", ("a\0b",), ParameterError),
    ("INSERT INTO u VALUES (1)", (), ConstraintError),
    ("INSERT INTO u VALUES (NULL), (NULL), (1)", (), ConstraintError),
    ("INSERT INTO v VALUES (NULL)", (), ConstraintError),
    ("INSERT INTO v VALUES (-1)", (), ConstraintError),
    ("INSERT INTO v VALUES ('text')", (), ConstraintError),
    ("INSERT INTO w VALUES (99)", (), ConstraintError),
    ("BEGIN", (), NotAllowed),
    ("COMMIT", (), NotAllowed),
    ("ROLLBACK", (), NotAllowed),
    ("SAVEPOINT a", (), NotAllowed),
    ("ATTACH 'x' AS x", (), NotAllowed),
    ("DETACH main", (), NotAllowed),
    ("VACUUM INTO '/tmp/elsewhere'", (), NotAllowed),
    ("CREATE TEMP TABLE x (a)", (), NotAllowed),
    ("SELECT load_extension('x')", (), NotAllowed),
    ("PRAGMA journal_mode = DELETE", (), NotAllowed),
    ("PRAGMA wal_checkpoint(TRUNCATE)", (), NotAllowed),
    ("PRAGMA writable_schema = ON", (), NotAllowed),
    ("PRAGMA synchronous = FULL", (), NotAllowed),
    ("SELECT 1; SELECT 2", (), NotAllowed),
    ("SELECT 1; DROP TABLE u", (), NotAllowed),
    ("SELECT '" + "x" * 1_000_001 + "'", (), LimitExceeded),
    ("SELECT ?", ("x" * (65 << 20),), LimitExceeded),
    ("SELECT ?", (bytes(65 << 20),), LimitExceeded),
    ("SELECT 1", (1,) * 32_767, LimitExceeded),
    (
        "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n LIMIT 1000001",
        (),
        LimitExceeded,
    ),
]
RIGHT: list[tuple[str, Bindable]] = [
    ("an empty blob", b""),
    ("a blob with NULs and no UTF-8", b"\0\xff\0"),
    ("nothing", None),
    ("the largest integer", (1 << 63) - 1),
    ("the smallest integer", -(1 << 63)),
    ("an empty text", ""),
    ("text beyond the first plane", "\U0001f980 \u00e9"),
    ("a large blob", bytes(8 << 20)),
]


def newest(database: Database) -> str:
    """The bookmark of the newest entry."""
    session = database.with_session("first-primary")
    session.prepare("SELECT 1").all()
    return session.bookmark


@pytest.mark.slow
def test_bad_input_gets_its_own_error_and_leaves_everything_intact(weur: Database) -> None:
    weur.exec(
        "CREATE TABLE u (a INTEGER PRIMARY KEY); INSERT INTO u VALUES (1);"
        "CREATE TABLE v (a INTEGER NOT NULL CHECK (a > 0)) STRICT;"
        "CREATE TABLE w (a REFERENCES u)"
    )
    before = newest(weur)
    session = weur.with_session()
    for number, (sql, values, kind) in enumerate(WRONG):
        with pytest.raises(kind) as caught:
            (weur.prepare(sql) if number % 2 else session.prepare(sql)).bind(*values).all()
        assert type(caught.value) is kind, sql[:60]
        assert str(caught.value)
    assert newest(weur) == before, "something was written"
    assert weur.prepare("SELECT group_concat(a) AS a FROM u").first("a") == "1"


@pytest.mark.slow
def test_what_sqlite_can_hold_comes_back_as_it_was(weur: Database) -> None:
    weur.exec("CREATE TABLE kept (name TEXT PRIMARY KEY, value ANY) STRICT")
    session = weur.with_session()
    for name, value in RIGHT:
        session.prepare("INSERT INTO kept VALUES (?, ?)").bind(name, value).run()
        assert session.prepare("SELECT value FROM kept WHERE name = ?").bind(name).first("value") == value


@pytest.mark.slow
def test_scripts_and_batches_are_checked_whole(weur: Database) -> None:
    weur.exec("CREATE TABLE x (a INTEGER PRIMARY KEY)")
    before = newest(weur)
    insert = weur.prepare("INSERT INTO x VALUES (?)")
    with pytest.raises(LimitExceeded):
        weur.batch([insert.bind(n) for n in range(10_001)])
    with pytest.raises(ConstraintError):
        weur.batch([insert.bind(1), insert.bind(1)])
    with pytest.raises(NotAllowed):
        weur.batch([insert.bind(1), weur.prepare("COMMIT")])
    with pytest.raises(LimitExceeded):
        weur.exec("-" * ((64 << 20) + 1))
    with pytest.raises(StatementError):
        weur.exec("SELEC 1; INSERT INTO x VALUES (1)")
    assert newest(weur) == before
    with pytest.raises(PartlyApplied, match="The statements before it were committed"):
        weur.exec("INSERT INTO x VALUES (7); SELEC 1; INSERT INTO x VALUES (8)")
    assert weur.prepare("SELECT group_concat(a) AS a FROM x").first("a") == "7"


@pytest.mark.slow
def test_bookmarks_that_do_not_belong_are_refused(weur: Database) -> None:
    session = weur.with_session()
    session.prepare("INSERT INTO t VALUES (5)").run()
    text = session.bookmark
    here = Bookmark.parse(text)
    for wrong in (
        empty_log_bookmark("another"),
        Bookmark(here.epoch, here.sequence, here.history, bytes(12)),
        Bookmark(here.epoch, here.sequence + 10_000, here.history, here.digest),
    ):
        with pytest.raises(BookmarkError):
            weur.with_session(str(wrong)).prepare("SELECT 1").all()
    for malformed in (
        "not a bookmark", text[:-1], text + "0", text.upper(), text.replace("-", "_"), "0" * 59
    ):  # fmt: skip
        with pytest.raises(BookmarkError):
            weur.with_session(malformed)
