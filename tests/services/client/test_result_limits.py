"""raylite's own queries under the lowest valid settings of the result limits."""

import csv
from contextlib import closing
from itertools import count
from types import SimpleNamespace

import pyarrow as pa
import pytest
from prompt_toolkit.completion import CompleteEvent
from prompt_toolkit.document import Document
from tests.support.local_cli import cli
from tests.support.vector_data import vectors

import raylite
from raylite.actors.scheduler.memory import SharedMemoryBudget
from raylite.cli.shell.completion import ShellCompleter
from raylite.integrations.ray_data.staging import StagingTable
from raylite.protocol import limits
from raylite.protocol.config import RANGES_BY_SETTING
from raylite.ui import table_sql

LOWEST = {name: RANGES_BY_SETTING[name].minimum for name in ("result_rows", "result_bytes")}
LONG = "x" * 5000
COLUMNS = [f"column_{number}" for number in range(100)]
_numbers = count()


@pytest.fixture(scope="module", params=["dedicated", "shared"])
def system(request):
    with raylite.local(settings=LOWEST, placement=request.param):
        yield


@pytest.fixture
def db(system):
    database = raylite.connect(f"shop-{next(_numbers)}", create=True)
    database.batch(["CREATE TABLE notes (text)", f"CREATE TABLE wide ({', '.join(COLUMNS)})"])
    database.executemany("INSERT INTO notes VALUES (?)", [[LONG], ["short"]])
    return database


@pytest.mark.slow
def test_limits_still_apply_to_users_after_an_own_query(db):
    db.enable_changes("notes")
    for source in (db, db.with_session("first-primary")):
        for sql in ("SELECT 1 FROM notes", "SELECT text FROM notes LIMIT 1"):
            assert len(list(source.snapshot())) == 2
            with pytest.raises(raylite.LimitExceeded):
                source.execute(sql)


@pytest.mark.slow
def test_feed_and_snapshot(db):
    db.enable_changes("notes", "wide")
    assert db.change_feed().tables == ("notes", "wide")
    with db.snapshot() as snapshot:
        assert [row["text"] for _, row in snapshot] == [LONG, "short"]
    for _ in range(3):
        db.execute("INSERT INTO notes VALUES (?)", [LONG])
    assert [one.new["text"] for one in db.changes(snapshot.cursor, follow=False)] == [LONG] * 3


@pytest.mark.slow
def test_vector_indexes(db, monkeypatch):
    monkeypatch.setattr(limits, "VECTOR_EXACT_ROWS", 1000)
    stored = vectors(1200)
    db.executemany("INSERT INTO wide (column_0) VALUES (?)", [[one] for one in stored])
    for column in COLUMNS[1:10]:
        db.create_vector_index("wide", column, dimensions=2)
    assert db.create_vector_index("wide", "column_0").trained_rows == 1200
    assert [one.column for one in db.vector_indexes()] == COLUMNS[:10]
    assert db.vector_search("wide", "column_0", stored[6], k=1, columns=["rowid"]).rows[0][0] == 7


@pytest.mark.slow
def test_migrations(db, tmp_path):
    for number in range(3):
        (tmp_path / f"{number}_step.sql").write_text(f"CREATE TABLE step_{number} (x);")
        cli("migrations", "apply", db.name, "--folder", tmp_path)
    assert db.execute("SELECT count(*) FROM d1_migrations").rows == [(3,)]


@pytest.mark.slow
def test_load_and_export_of_a_table(db, tmp_path):
    row = dict.fromkeys(COLUMNS, "value") | {"column_0": LONG}
    db.load("wide", pa.Table.from_pylist([row, row]))
    db.export(tmp_path / "wide.csv", tables=["wide"])
    with (tmp_path / "wide.csv").open(newline="") as file:
        assert list(csv.DictReader(file)) == [row, row]


@pytest.mark.slow
def test_staging_of_datasets_beside_each_other(db):
    stagings = [StagingTable(db, "wide") for _ in range(3)]
    assert [one.name for one in stagings[-1].target_table.columns.values()] == COLUMNS


@pytest.mark.slow
@pytest.mark.parametrize("name", ["dump.sql", "copy.sqlite"])
def test_export_and_import_of_a_database(db, tmp_path, name):
    db.export(tmp_path / name)
    copy = raylite.connect(f"{db.name}-copy", create=True)
    copy.import_file(tmp_path / name)
    assert copy.execute("SELECT sum(length(text)) FROM notes").rows == [(len(LONG) + 5,)]


@pytest.mark.slow
def test_file_of_statements_that_return_no_rows(db, tmp_path):
    (tmp_path / "file.sql").write_text("INSERT INTO notes VALUES (1);\n" * 20)
    cli("execute", db.name, "--file", tmp_path / "file.sql")
    assert db.execute("SELECT count(*) FROM notes").rows == [(22,)]


@pytest.mark.slow
def test_schema_listings(db):
    assert "column_99" in cli("shell", db.name, ".schema").stdout
    assert cli("shell", db.name, ".tables").stdout.split() == ["notes", "wide"]
    completions = ShellCompleter(lambda: db).get_completions(Document(".schema "), CompleteEvent())
    assert [one.text for one in completions] == ["notes", "wide"]
    assert list(table_sql.list_tables(db)) == ["notes", "wide"]


@pytest.mark.slow
def test_list_of_databases(db):
    raylite.connect(f"{db.name}-other", create=True)
    assert {db.name, f"{db.name}-other"} <= set(raylite.list_databases())


def test_host_has_memory_for_a_batch_that_ends_with_the_largest_row():
    stopped = []
    deadline = SimpleNamespace(interruption_error=None, is_query_running=True, interrupt=stopped.append)
    results = SimpleNamespace(rows=2, used_bytes=limits.CURSOR_BATCH_BYTES + limits.ROW_BYTES)
    with (
        closing(SharedMemoryBudget(raylite.Config(**LOWEST))) as memory,
        memory.track_query_memory(SimpleNamespace(deadline=deadline, result_limits=results)),
    ):
        memory.stop_query_if_over_budget()
        assert not stopped
        results.used_bytes *= 2
        memory.stop_query_if_over_budget()
        assert stopped
