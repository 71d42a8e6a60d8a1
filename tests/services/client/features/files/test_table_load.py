"""`Database.load`, table exports and the staging of `write_dataset`, against a whole system."""

import gzip
import os
import pickle
import random
import struct
from types import SimpleNamespace

import psutil
import pyarrow as pa
import pytest

import raylite
from raylite.actors.sqlite.deadline import QueryDeadline
from raylite.client import connecting, lifecycle
from raylite.client.features.files import loading
from raylite.files.tables.arrow_batches import batches_from_arrow
from raylite.files.tables.options import TableLoadOptions
from raylite.integrations.ray_data import staging as staging_module
from raylite.integrations.ray_data.staging import StagingTable
from raylite.protocol import limits


def rows(database, sql="SELECT * FROM t"):
    return [tuple(row) for row in database.prepare(sql).raw()]


def tables(database):
    return [name for (name,) in rows(database, "SELECT name FROM sqlite_schema WHERE type = 'table'")]


@pytest.mark.slow
def test_load_creates_the_table_and_then_appends_by_name(database, tmp_path):
    (tmp_path / "a.csv").write_text('id;"a ""b""; DROP";price\n1;01234;1,5\n')
    steps = []
    loaded = database.load('my "t"', tmp_path / "a.csv", progress=steps.append)
    assert (loaded.rows, loaded.columns) == (1, {"id": "INTEGER", 'a "b"; DROP': "TEXT", "price": "REAL"})
    assert {"reading", "converting", "sending"} <= {one.name for one in steps}
    loaded = database.load('MY "t"', pa.table({"PRICE": [2], "id": [2]}))
    found = rows(database.with_session(loaded.bookmark), 'SELECT * FROM "my ""t"""')
    assert found == [(1, "01234", 1.5), (2, None, 2.0)]


def test_load_reads_a_pipe_and_applies_defaults_and_triggers(database):
    database.exec(
        "CREATE TABLE t (a, b DEFAULT 9, c AS (a + 1)); CREATE TABLE log (a);"
        "CREATE TRIGGER copy AFTER INSERT ON t BEGIN INSERT INTO log VALUES (new.a); END"
    )
    reader, writer = os.pipe()
    with open(reader, "rb"):
        with open(writer, "w") as file:
            file.write('{"a": 1, "c": 0}\n{"a": 2, "b": null}\n')
        assert database.load("t", f"/dev/fd/{reader}").rows == 2
    assert (rows(database), rows(database, "SELECT * FROM log")) == ([(1, 9, 2), (2, None, 3)], [(1,), (2,)])


@pytest.mark.parametrize(
    ("clause", "where"),
    [
        ("", "row 251: UNIQUE"),
        ("ON CONFLICT ROLLBACK", "rows 201 to 260"),
        ("ON CONFLICT FAIL", "rows 201 to 260"),
    ],
)
def test_failed_load_names_the_row_and_leaves_nothing(database, monkeypatch, clause, where):
    monkeypatch.setattr(limits, "MAX_VALUES_PER_TABLE_LOAD_CHUNK", 200)
    database.exec(f"CREATE TABLE t (a UNIQUE {clause})")
    with pytest.raises(raylite.ConstraintError, match=where):
        database.load("t", pa.table({"a": [*range(250), 7, *range(300, 309)]}))
    assert rows(database) == []


def test_load_cannot_write_to_the_schema(database):
    with pytest.raises(raylite.StatementError, match="reserved for internal use"):
        database.load("sqlite_schema", pa.table({"name": ["x"]}))


@pytest.mark.slow
def test_rows_that_reference_later_rows_load_without_a_scan_for_each(database):
    database.exec("CREATE TABLE t (id INTEGER PRIMARY KEY, boss REFERENCES t)")
    with pytest.raises(raylite.ConstraintError, match="rowid 2 of 't' has no parent"):
        database.load("t", pa.table({"id": [1, 2], "boss": [2, 3]}))
    count = 3000
    with pytest.MonkeyPatch.context() as patch:
        checks = []  # one for every 100,000 steps of SQLite; a scan for each row would take 14 million steps
        patch.setattr(QueryDeadline, "should_stop", lambda *_: checks.append(1))
        database.load("t", pa.table({"id": range(count), "boss": [count - 1] * count}))
    assert len(checks) < 20
    with pytest.raises(raylite.ConstraintError):
        database.exec("INSERT INTO t VALUES (-1, -2)")


TEXTS = [
    "", " ", "a,b", 'q"', '""', "x\r\ny", "\r", "\t;|", "01234", "1.50", "NULL", "\\x00", "=1", "東京", "\ufeffa", "\0",
]  # fmt: skip
VALUES = [
    [None, 0, -7, 2**63 - 1, -(2**63)],
    [None, 0.1, -1.234, 1e300, 5e-324, 1e15, 0.30000000000000004, float("inf")],
    [None, *TEXTS],
    [None, b"", b"\0\xff"],
]


@pytest.mark.parametrize("name", ["t.csv", "t.tsv", "t.json", "t.jsonl.gz", "t.parquet"])
def test_export_loads_into_the_same_schema_unchanged(database, tmp_path, name):
    chance = random.Random(name)
    given = [tuple(map(chance.choice, VALUES)) for _ in range(150)] + [(None,) * 4]
    for table in ("t", "copy"):
        database.exec(f'CREATE TABLE {table} (i INTEGER, "r; ""x""" REAL, s TEXT, b BLOB)')
    columns = dict(zip(["i", 'r; "x"', "s", "b"], map(list, zip(*given, strict=True)), strict=True))
    assert "NUL character" in database.load("t", pa.table(columns)).notes[0]
    exported = database.export(tmp_path / name, table="t")
    assert (exported.size, os.listdir(tmp_path)) == ((tmp_path / name).stat().st_size, [name])
    assert exported.bookmark
    database.load("copy", tmp_path / name)
    assert rows(database, "SELECT * FROM copy") == given


def test_csv_export_can_escape_formulas(database, tmp_path):
    database.exec("""CREATE VIEW t AS SELECT '=1+1' AS "@a", -5 AS b, '-5' AS c, 'a=b' AS d""")
    database.export(tmp_path / "t.csv.gz", table="t", escape_formulas=True)
    assert gzip.decompress((tmp_path / "t.csv.gz").read_bytes()) == b"'@a,b,c,d\n'=1+1,-5,'-5,a=b\n"
    database.export(tmp_path / "t", kind="csv", tables=["t"])
    assert (tmp_path / "t").read_text() == "@a,b,c,d\n=1+1,-5,-5,a=b\n"


def test_failed_export_keeps_the_old_file(database, tmp_path):
    database.exec("CREATE TABLE t (a); INSERT INTO t VALUES (1), ('one')")
    path = tmp_path / "t.parquet"
    path.write_text("old")
    for options, message in [
        ({"table": "t"}, "several types"),
        ({"table": "u"}, "no table"),
        ({}, "one table"),
    ]:
        with pytest.raises(raylite.ParameterError, match=message):
            database.export(path, **options)
    assert (os.listdir(tmp_path), path.read_text()) == (["t.parquet"], "old")


def batches(numbers, *, dies=False):
    for start in range(0, len(numbers), 10):
        yield from batches_from_arrow(pa.table({"n": numbers[start : start + 10]}))
    if dies:
        raise ConnectionError


@pytest.mark.slow
def test_repeated_and_reordered_attempts_write_each_row_once(database):
    chance, staging, receipts = random.Random(1), StagingTable(database, "t"), []
    worker = pickle.loads(pickle.dumps(staging))
    for task in range(3):
        numbers = range(30 * task, 30 * task + 30)
        with pytest.raises(ConnectionError):
            worker.stage_batches(database, batches(chance.sample(numbers, 15), dies=True))
        attempts = [worker.stage_batches(database, batches(chance.sample(numbers, 30))) for _ in range(2)]
        receipts.append(attempts[task % 2])
    receipts.append(
        worker.stage_batches(database, batches_from_arrow(pa.table({"n": pa.array([], pa.string())})))
    )
    assert tables(database) == [staging.name]
    loaded = staging.commit_to_target_table(database, receipts, 60)
    worker.stage_batches(database, batches([1]))  # an attempt that Ray has given up is still running
    staging.drop(database)
    with pytest.raises(raylite.StatementError, match="no such table"):
        worker.stage_batches(database, batches([1]))
    assert (loaded.rows, loaded.columns, tables(database)) == (90, {"n": "INTEGER"}, ["t"])
    assert sorted(rows(database)) == [(n,) for n in range(90)]


def test_commit_whose_response_is_lost_is_applied_once(database, monkeypatch):
    calls, load_from_staging_table = [], loading.load_from_staging_table

    async def lose_first_response(*arguments):
        calls.append(await load_from_staging_table(*arguments))
        if len(calls) == 1:
            raise raylite.OutcomeUnknown("shop", "the response was lost")
        return calls[-1]

    monkeypatch.setattr(loading, "load_from_staging_table", lose_first_response)
    monkeypatch.setattr(staging_module, "_RETRY_BACKOFF", staging_module.Backoff(0.001, 0.001))
    staging = StagingTable(database, "t")
    staging.commit_to_target_table(database, [staging.stage_batches(database, batches([1, 2]))], 60)
    assert (len(calls), rows(database)) == (2, [(1,), (2,)])


def test_commit_refuses_incomplete_staging_and_only_idle_staging_is_swept(database):
    idle, active = StagingTable(database, "t"), StagingTable(database, "t")
    receipt = active.stage_batches(database, batches(range(20)))
    database.exec(f"UPDATE {idle.name} SET written_at = 0; DELETE FROM {active.name} WHERE number = 1")
    newest = StagingTable(database, "t")
    for staging in (idle, active):
        with pytest.raises(raylite.ParameterError, match="rows are missing"):
            staging.commit_to_target_table(database, [receipt], 60)
    assert tables(database) == [active.name, newest.name]


def test_commit_that_exceeds_its_timeout_is_not_repeated(database, monkeypatch):
    calls, load_from_staging_table = [], loading.load_from_staging_table

    async def count_calls(*arguments):
        calls.append(arguments)
        assert len(calls) == 1
        return await load_from_staging_table(*arguments)

    monkeypatch.setattr(loading, "load_from_staging_table", count_calls)
    staging = StagingTable(database, "t")
    with pytest.raises(raylite.errors.Interrupted, match="timeout"):
        staging.commit_to_target_table(database, [staging.stage_batches(database, batches([1]))], 1e-9)
    assert tables(database) == [staging.name]


def test_write_dataset_refuses_a_local_system(monkeypatch):
    monkeypatch.setattr(lifecycle, "uses_in_process_system", lambda: True)
    with pytest.raises(raylite.NotAllowed, match="local"):
        raylite.write_dataset(None, "shop", "t")


def test_column_with_a_vector_index_takes_lists_of_numbers(database, tmp_path):
    database.exec("CREATE TABLE t (id INTEGER PRIMARY KEY, e BLOB)")
    (tmp_path / "t.jsonl").write_text('{"id": 1, "e": [0.5, 0.25, 1]}\n{"id": 2, "e": [0, 0, 1]}\n')
    with pytest.raises(raylite.ParameterError, match=r"list of numbers.*'VECTOR'"):
        database.load("t", tmp_path / "t.jsonl")
    database.create_vector_index("t", "e", dimensions=3)
    database.load("t", tmp_path / "t.jsonl")
    assert rows(database) == [(1, struct.pack("<3f", 0.5, 0.25, 1)), (2, struct.pack("<3f", 0, 0, 1))]
    database.drop_vector_index("t", "e")


@pytest.mark.parametrize(("name", "text"), [("t.jsonl", '{"e": [0.5]}\n'), ("t.json", '[{"e": [0.5]}]')])
def test_failed_load_closes_its_file(database, tmp_path, name, text):
    database.exec("CREATE TABLE t (e BLOB)")
    (tmp_path / name).write_text(text)
    with pytest.raises(raylite.ParameterError, match="list of numbers") as _kept_traceback:
        database.load("t", tmp_path / name)
    assert str(tmp_path / name) not in [one.path for one in psutil.Process().open_files()]


def test_dataset_with_float64_embeddings_gets_one_note(database, monkeypatch):
    from raylite.integrations.ray_data.datasink import StagingTableDatasink

    monkeypatch.setattr(connecting, "connect", lambda name: database)
    staging = StagingTable(database, "t")
    sink, block = StagingTableDatasink("shop", staging), pa.table({"e": [[0.5, 1.0]]})
    returned = [sink.write([one], None) for one in (block, block.to_pandas())]
    sink.on_write_complete(SimpleNamespace(write_returns=returned))
    [note] = staging.commit_to_target_table(database, sink.staged_rows_receipts, 60).notes
    assert note.startswith("Column 'e' ")
    assert 'astype("float32")' in note


def test_staged_rows_are_converted_to_the_types_of_their_columns(database):
    staging = StagingTable(database, "t", TableLoadOptions(types={"n": "INTEGER"}))
    with pytest.raises(raylite.ParameterError, match="column 'n' is INTEGER"):
        staging.stage_batches(database, batches(["many"]))
    loaded = staging.commit_to_target_table(
        database, [staging.stage_batches(database, batches([one])) for one in ("07", "NA")], 60
    )
    assert rows(database) == [(7,), (None,)]
    assert ["NULL in place of" in note for note in loaded.notes] == [True]
