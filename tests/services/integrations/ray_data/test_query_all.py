"""`raylite.query_all` against `raylite.local()`. A fake executor runs the read tasks in this process."""

import cloudpickle
import pyarrow as pa
import pytest
import ray.data

import raylite
from raylite.client import lifecycle
from raylite.client.process import process
from raylite.integrations.ray_data import fan_out
from raylite.protocol import limits
from raylite.protocol.operations import DeleteDatabase
from raylite.router.background import background
from raylite.router.query.router import Router

VALUES = {"tenant-a": None, "tenant-b": 2, "tenant-c": 2.5, "tenant-d": "text"}


class FakeDataset:
    def __init__(self, blocks):
        self.blocks = list(blocks)

    def materialize(self):
        return self

    def map_batches(self, convert, **options):
        results = map(cloudpickle.loads(cloudpickle.dumps(convert)), self.blocks)
        return FakeDataset(
            one for result in results for one in ([result] if isinstance(result, pa.Table) else result)
        )

    def iter_rows(self):
        return self.table.to_pylist()

    @property
    def table(self):
        return pa.concat_tables(self.blocks)  # fails unless all blocks have the same schema


def read_datasource(source, override_num_blocks):
    tasks = [
        cloudpickle.loads(cloudpickle.dumps(task.read_fn))
        for task in source.get_read_tasks(override_num_blocks)
    ]
    return FakeDataset(block for task in tasks for block in task())


@pytest.fixture(scope="module")
def system():
    with raylite.local():
        for name, value in VALUES.items():
            database = raylite.connect(name, create=True)
            database.exec("CREATE TABLE t (v)")
            database.prepare("INSERT INTO t VALUES (?)").bind(value).run()
        raylite.connect("tenant-b").exec("ALTER TABLE t ADD extra DEFAULT x'00'")
        raylite.connect("tenant-e", create=True)
        yield


@pytest.fixture(autouse=True)
def without_ray(system, monkeypatch):
    monkeypatch.setattr(ray.data, "read_datasource", read_datasource)
    monkeypatch.setattr(ray.data, "from_arrow", lambda table: FakeDataset([table]))
    monkeypatch.setattr(lifecycle, "uses_in_process_system", lambda: False)
    monkeypatch.setattr(fan_out, "MIN_DATABASES_PER_TASK", 1)


def query(*arguments, **options):
    table = raylite.query_all(*arguments, **options).table
    return table.take(
        sorted(range(len(table)), key=table[0].to_pylist().__getitem__) or pa.array([], pa.int64())
    )


@pytest.mark.slow
@pytest.mark.parametrize("parallelism", [1, 2, 64])
def test_each_database_is_read_once(parallelism):
    assert len(background.run(fan_out.split_among_tasks("tenant-*", parallelism))) == min(parallelism, 5)
    found = query("tenant-*", "SELECT ? AS n", [7], parallelism=parallelism)
    assert found.to_pydict() == {"database": [*VALUES, "tenant-e"], "n": [7] * 5}


@pytest.mark.slow
def test_columns_get_one_type():
    found = query("tenant-[a-c]", "SELECT * FROM t")
    assert found.schema.types == [pa.string(), pa.float64(), pa.binary()]
    assert found.drop_columns("database").to_pydict() == {"v": [None, 2.0, 2.5], "extra": [None, b"\0", None]}
    assert query("tenant-[ab]", "SELECT v FROM t").schema.types == [pa.string(), pa.int64()]
    with pytest.raises(raylite.ParameterError, match="integer in 'tenant-b', text in 'tenant-d'"):
        query("tenant-[abd]", "SELECT v FROM t")
    with pytest.raises(raylite.ParameterError, match="too large to convert"):
        query("tenant-[bc]", "SELECT v << 60 AS v FROM t UNION ALL SELECT v FROM t")


def test_empty_result_keeps_its_columns():
    assert query("tenant-[a-d]", "SELECT v FROM t WHERE 0").to_pydict() == {"database": [], "v": []}


def test_column_names_must_be_distinct():
    with pytest.raises(raylite.ParameterError, match="database_column"):
        query("tenant-a", "SELECT 1 AS database")
    found = query("tenant-a", "SELECT 1 AS database", database_column="tenant")
    assert found.to_pylist() == [{"tenant": "tenant-a", "database": 1}]
    with pytest.raises(raylite.ParameterError, match="several columns named 'v'"):
        query("tenant-a", "SELECT v, v FROM t")


@pytest.mark.parametrize(
    "arguments",
    [
        {"pattern": "none-*"},
        {"pattern": ""},
        {"pattern": None},
        {"parallelism": 0},
        {"timeout": 0},
        {"params": [[]]},
    ],
)
def test_invalid_arguments_are_rejected(arguments):
    with pytest.raises(raylite.ParameterError):
        raylite.query_all(**{"pattern": "*", "sql": "SELECT 1"} | arguments)


def test_local_system_is_refused(monkeypatch):
    monkeypatch.undo()
    monkeypatch.setattr(ray.data, "read_datasource", None)
    with pytest.raises(raylite.NotAllowed, match=r"raylite\.local"):
        raylite.query_all("*", "SELECT 1")


@pytest.mark.parametrize(
    "sql", ["DELETE FROM t", "WITH x AS (SELECT 1) DELETE FROM t RETURNING v", "SELECT 1; DROP TABLE t"]
)
def test_query_cannot_write(sql):
    with pytest.raises(raylite.Invalid):
        query("tenant-b", sql)
    assert raylite.connect("tenant-b").prepare("SELECT v FROM t").raw() == [[2]]


@pytest.mark.slow
def test_failure_names_the_database_or_is_skipped():
    with pytest.raises(raylite.StatementError, match=r"no such table: t.*database 'tenant-e'"):
        query("tenant-*", "SELECT 1 FROM t")
    with pytest.warns(RuntimeWarning, match="tenant-e: no such table") as caught:
        assert query("tenant-*", "SELECT 1 FROM t", skip_failed=True)["database"].to_pylist() == list(VALUES)
    assert list(caught.pop(RuntimeWarning).message.errors) == ["tenant-e"]
    with pytest.raises(raylite.StatementError, match="syntax error"):
        query("tenant-*", "SELEC 1", skip_failed=True)


def test_deleted_database_is_left_out(monkeypatch):
    raylite.connect("tenant-gone", create=True)
    open_match = fan_out.open_match

    async def open_and_delete(match, token):
        database = await open_match(match, token)
        if match.name == "tenant-gone":
            await process.peers.registry.perform(DeleteDatabase(database=match.name))
        return database

    monkeypatch.setattr(fan_out, "open_match", open_and_delete)
    monkeypatch.setattr(limits, "CONFIRM_SECONDS", 0.01)
    assert query("tenant-[ag]*", "SELECT 1")["database"].to_pylist() == ["tenant-a"]


def test_reads_go_to_the_primary_and_are_retried(monkeypatch):
    queries, ask = [], Router.run_query

    async def overloaded_once(router, sent):
        queries.append(sent)
        if len(queries) == 1:
            raise raylite.Overloaded("the host is full", 1)
        return await ask(router, sent)

    monkeypatch.setattr(Router, "run_query", overloaded_once)
    assert len(query("tenant-a", "SELECT 1")) == 1
    assert [one.primary for one in queries] == [True, True]


def test_blocks_are_bounded(monkeypatch):
    monkeypatch.setattr(fan_out, "MAX_RESULT_CHUNK_BYTES", 1000)
    sql = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 50) SELECT i, zeroblob(100) FROM n"
    found = raylite.query_all("tenant-[ab]", sql, parallelism=1)
    assert max(map(len, found.blocks)) < 10
    assert found.table["i"].to_pylist() == [*range(1, 51)] * 2
