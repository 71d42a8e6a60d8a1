from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from raylite.actors.sqlite.authorizer import ALLOWED_PRAGMAS, AllowedPragmaKind, is_vacuum
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT
from raylite.protocol.errors import NotAllowed, StatementError
from raylite.protocol.query import Mode, Query, Statement, Value


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    path = tmp_path / "db"
    path.write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    made = Engine.open_writer(str(path))
    run(made, "CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT, CHECK (id > 0))")
    yield made
    made.close()


def execute(engine: Engine, mode: Mode, *texts: str) -> ExecutionResult:
    rows = ((),) if mode is Mode.MANY else ()
    return engine.execute(
        Query("test", mode, tuple(Statement(text, (), rows) for text in texts), "", 10.0), 10.0
    )


def run(engine: Engine, sql: str) -> ExecutionResult:
    return execute(engine, Mode.RUN, sql)


def value(engine: Engine, sql: str) -> Value:
    return run(engine, sql).results[0].rows[0][0]


BY_HAND = [
    "BEGIN", "BEGIN IMMEDIATE", "BEGIN TRANSACTION", "COMMIT", "END", "ROLLBACK", "SAVEPOINT a", "RELEASE a",
    "ROLLBACK TO a", "/* hidden */ begin", "EXPLAIN BEGIN",
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("sql", BY_HAND)
@pytest.mark.parametrize("mode", list(Mode))
def test_a_transaction_by_hand_is_refused_and_batch_is_named(engine: Engine, mode: Mode, sql: str) -> None:
    refused = execute(engine, mode, sql).error
    assert isinstance(refused, NotAllowed)
    assert "batch" in str(refused)


def test_text_identical_to_the_engines_own_statements_is_refused(engine: Engine) -> None:
    for own in ("BEGIN IMMEDIATE", "COMMIT", "PRAGMA journal_mode", "PRAGMA synchronous=OFF"):
        for _ in range(3):
            assert execute(engine, Mode.BATCH, "INSERT INTO t (name) VALUES ('x')").error is None
            assert isinstance(run(engine, own).error, NotAllowed)


@pytest.mark.parametrize(
    "sql",
    [
        "ATTACH '{there}' AS x", "ATTACH '' AS x", "ATTACH ':memory:' AS x", "DETACH main",
        "VACUUM INTO '{there}'",
        "VACUUM main INTO '{there}'", "SELECT load_extension('x')",
        "CREATE TABLE u AS SELECT load_extension('x')",
        "CREATE TEMP TABLE u (a)", "CREATE TABLE temp.u (a)", "CREATE TEMP VIEW v AS SELECT 1",
        "CREATE TEMP TRIGGER tr AFTER INSERT ON t BEGIN SELECT 1; END", "CREATE VIRTUAL TABLE temp.f USING fts5(a)",
        "CREATE TEMPORARY TABLE u AS SELECT 1",
    ],
)  # fmt: skip
def test_what_reaches_outside_the_database_is_refused(engine: Engine, sql: str, tmp_path: Path) -> None:
    there = tmp_path / "there"
    assert isinstance(run(engine, sql.format(there=there)).error, NotAllowed)
    assert not there.exists()
    assert (
        value(
            engine,
            "SELECT count(*) FROM pragma_table_list WHERE schema <> 'main' AND name NOT LIKE 'sqlite%'",
        )
        == 0
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "sql",
    [
        "PRAGMA journal_mode", "PRAGMA journal_mode=delete", "PRAGMA JOURNAL_MODE=off",
        "PRAGMA wal_autocheckpoint=1000",
        "PRAGMA wal_checkpoint", "PRAGMA wal_checkpoint(TRUNCATE)", "PRAGMA locking_mode=exclusive",
        "PRAGMA page_size=8192", "PRAGMA synchronous=full", "PRAGMA mmap_size=1", "PRAGMA temp_store_directory='/'",
        "PRAGMA writable_schema=on", "PRAGMA temp.user_version=1", "PRAGMA encoding='UTF-16'", "PRAGMA cache_size=1",
        "PRAGMA database_list", "PRAGMA schema_version=1", "PRAGMA auto_vacuum=1", "PRAGMA query_only=on",
        "PRAGMA nonsense", "SELECT * FROM pragma_journal_mode", "SELECT * FROM pragma_database_list",
        "PRAGMA busy_timeout=0", "PRAGMA trusted_schema=on", "PRAGMA secure_delete=on",
    ],
)  # fmt: skip
def test_a_pragma_that_is_not_listed_is_refused_by_name(engine: Engine, sql: str) -> None:
    refused = run(engine, sql).error
    if "FROM pragma_" in sql and isinstance(refused, StatementError):
        assert "no such table" in refused.message
        return
    assert isinstance(refused, NotAllowed)
    assert "PRAGMA" in refused.what


@pytest.mark.slow
@pytest.mark.parametrize("name", list(ALLOWED_PRAGMAS))
def test_every_listed_pragma_passes(engine: Engine, name: str) -> None:
    argument = (
        f"={name == 'foreign_keys'}"
        if ALLOWED_PRAGMAS[name] is AllowedPragmaKind.PER_QUERY_SETTING
        else "(t)"
        if "info" in name or "list(" in name
        else ""
    )
    assert run(engine, f"PRAGMA {name}{argument}").error is None


def test_user_version_is_stored_as_a_write(engine: Engine) -> None:
    done = run(engine, "PRAGMA user_version=7")
    assert (done.wrote, done.results[0].meta.changed_db) == (True, True)
    assert value(engine, "PRAGMA user_version") == 7


def test_optimize_counts_as_a_write(engine: Engine) -> None:
    assert run(engine, "PRAGMA optimize").wrote
    assert run(engine, "PRAGMA optimize").wrote


@pytest.mark.parametrize("mode", [Mode.BATCH, Mode.SCRIPT])
def test_a_setting_holds_until_the_query_ends(engine: Engine, mode: Mode) -> None:
    for pragma, changed in [
        ("recursive_triggers", 1),
        ("ignore_check_constraints", 1),
        ("foreign_keys", 0),
    ] * 2:
        sql = [f"PRAGMA {pragma}={changed};", f"PRAGMA {pragma};"]
        done = execute(engine, mode, *(sql if mode is Mode.BATCH else ["".join(sql)]))
        assert (done.results[-1].rows, value(engine, f"PRAGMA {pragma}")) == ([(changed,)], 1 - changed)


@pytest.mark.parametrize("mode", [Mode.RUN, Mode.BATCH, Mode.SCRIPT])
def test_a_setting_that_nothing_follows_is_refused(engine: Engine, mode: Mode) -> None:
    for pragma, changed in ("legacy_alter_table", 1), ("defer_foreign_keys", 1), ("foreign_keys", 0):
        assert "by itself" in str(execute(engine, mode, f"PRAGMA {pragma}={changed}").error)
        assert value(engine, f"PRAGMA {pragma}") == 1 - changed
        assert execute(engine, mode, f"PRAGMA {pragma}={1 - changed}").error is None


def test_a_setting_ends_with_a_query_that_failed_too(engine: Engine) -> None:
    failed = execute(engine, Mode.SCRIPT, "PRAGMA foreign_keys=off; SELEC 1")
    assert failed.error is not None
    assert value(engine, "PRAGMA foreign_keys") == 1


def test_like_stays_sqlite_s_own(engine: Engine) -> None:
    """Once it is another one, no connection can read a schema with an index that chooses rows by it."""
    run(engine, "CREATE TABLE u (a)")
    run(engine, "CREATE INDEX i ON u (a) WHERE a LIKE 'x%'")
    for mode in Mode:
        assert isinstance(execute(engine, mode, "PRAGMA case_sensitive_like=ON").error, NotAllowed)
        assert execute(engine, mode, "PRAGMA Case_Sensitive_Like=OFF").error is None
        assert execute(engine, mode, "PRAGMA foreign_keys=ON").error is None
    assert execute(engine, Mode.BATCH, "CREATE TABLE x (a)", "SELEC").error is not None
    assert run(engine, "INSERT INTO u VALUES ('X1')").error is None
    assert value(engine, "SELECT count(*) FROM u WHERE a LIKE 'x%'") == 1
    assert engine.integrity_check() == []


def test_a_pragma_that_writes_is_no_table(engine: Engine) -> None:
    for name in ("PRAGMA_optimize", "pragma_optimize"):
        assert isinstance(run(engine, f"SELECT * FROM {name}(0x10002)").error, NotAllowed)


def test_foreign_keys_off_holds_for_the_rest_of_its_script(engine: Engine) -> None:
    done = execute(
        engine,
        Mode.SCRIPT,
        "PRAGMA foreign_keys=off; CREATE TABLE c (p REFERENCES t (id)); INSERT INTO c VALUES (99)",
    )
    assert done.error is None
    assert run(engine, "INSERT INTO c VALUES (98)").error is not None


def test_defer_foreign_keys_holds_for_the_rest_of_its_batch(engine: Engine) -> None:
    run(engine, "CREATE TABLE c (p REFERENCES t (id))")
    child, parent = "INSERT INTO c VALUES (5)", "INSERT INTO t VALUES (5, 'x')"
    assert execute(engine, Mode.BATCH, child, parent).error is not None
    assert execute(engine, Mode.BATCH, "PRAGMA defer_foreign_keys=on", child, parent).error is None


def test_nothing_passes_by_while_a_vacuum_runs(engine: Engine) -> None:
    assert run(engine, "VACUUM").error is None
    for sql in ("BEGIN", "ATTACH '' AS x", "VACUUM; BEGIN", "VACUUM; ATTACH '' AS x"):
        assert isinstance(run(engine, sql).error, NotAllowed)


@pytest.mark.parametrize(
    ("sql", "yes"),
    [
        ("vacuum", True),
        (" -- VACUUM?\n/* x\n*/ Vacuum;", True),
        ("SELECT 'VACUUM'", False),
        ("VACUUMS", False),
        ("/**/" * 1000 + "VACUUM", True),
        ("/**/" * 1000 + "SELECT 1", False),  # looking for other ways to read it would never end
    ],
)
def test_a_vacuum_is_told_by_its_first_word(sql: str, yes: bool) -> None:
    assert is_vacuum(sql) is yes
