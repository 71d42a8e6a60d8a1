"""Vector search as Python programs use it, on `raylite.local()`."""

import asyncio
import pickle
import sqlite3
from contextlib import closing

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import sqlalchemy
from sqlalchemy.dialects import registry
from tests.support.vector_data import DIMENSIONS, nearest, vectors

import raylite
from raylite.cli.shell import completion, dot_commands
from raylite.client.features.vectors.search import build_search_statement
from raylite.files.tables.arrow_batches import batches_from_arrow
from raylite.gateway.http import database_routes
from raylite.protocol import limits
from raylite.protocol.query import Mode, Query, Statement
from raylite.router.background import background
from raylite.ui import table_sql

ROWS = 1200
STORED = dict(enumerate(vectors(ROWS), 1))
QUERY = vectors(1, seed=1)[0]
CREATE = "CREATE TABLE docs (id INTEGER PRIMARY KEY, kind INTEGER, e BLOB)"


@pytest.fixture(scope="module")
def indexed():
    with pytest.MonkeyPatch.context() as patch, raylite.local():
        patch.setattr(limits, "VECTOR_EXACT_ROWS", 1000)
        database = raylite.connect("docs", create=True, placement="dedicated")
        database.exec(CREATE)
        rows = [(id_, id_ % 100, one) for id_, one in STORED.items()]
        database.executemany("INSERT INTO docs VALUES (?, ?, ?)", rows)
        database.create_vector_index("docs", "e")
        yield database


@pytest.fixture(scope="module")
def small(indexed):
    database = raylite.connect("small", create=True)
    database.exec(CREATE)
    database.executemany("INSERT INTO docs VALUES (?, 0, ?)", [(id_, STORED[id_]) for id_ in range(1, 51)])
    return database


def ids(result):
    return [row["id"] for row in result]


def uses_index(queries):
    sql = "SELECT raylite_vector_candidates('docs', 'e', ?, 10) NOT NULL"
    return queries.execute(sql, [QUERY]).rows == [(1,)]


def check(queries, stored=STORED):
    assert uses_index(queries)
    assert len({*ids(queries.vector_search("docs", "e", QUERY))} & {*nearest(stored, QUERY)}) >= 9


@pytest.mark.slow
def test_search_returns_rows_with_exact_distances(indexed):
    [index] = indexed.vector_indexes()
    assert (index.metric, index.dimensions, index.trained_rows, index.building) == ("cosine", 16, ROWS, False)
    assert index.recall >= 0.95
    assert pickle.loads(pickle.dumps(index)) == indexed.create_vector_index("DOCS", "E")
    result = indexed.vector_search("docs", "e", STORED[7].tolist(), 3)
    assert result.columns == ("id", "kind", "e", "distance")
    assert result.rows[0] == (7, 7, STORED[7].tobytes(), pytest.approx(0, abs=1e-6))
    other = indexed.vector_search("docs", "e", QUERY, 5, columns=["id"], metric="l2")
    assert other.rows == [
        (id_, pytest.approx(np.linalg.norm(STORED[id_] - QUERY), rel=1e-5))
        for id_ in nearest(STORED, QUERY, 5, "l2")
    ]
    assert ids(indexed.vector_search("docs", "e", QUERY, 2000)) == nearest(STORED, QUERY, 2000)


def test_filter_takes_positional_and_named_parameters(indexed):
    best = nearest({id_: one for id_, one in STORED.items() if id_ % 100 == 3}, QUERY)
    for where, params in (("kind = ? AND id > ?", (3, 0)), ("docs.kind IN (:kind, :kind)", {"kind": 3})):
        assert ids(indexed.vector_search("docs", "e", QUERY, where=where, params=params)) == best


def test_replicas_transactions_and_subprocess_readers_search(indexed):
    session = indexed.with_session("first-primary")
    for _ in range(2):
        check(session)
    with indexed.transaction() as tx:
        tx.execute("INSERT INTO docs VALUES (5000, 0, ?)", [QUERY])
        assert ids(tx.vector_search("docs", "e", QUERY, 1)) == [5000]
        tx.rollback()
    search = build_search_statement("docs", "e", STORED[9], 1, None, (), ["id"], None, 1.0, False)
    used = Statement("SELECT raylite_vector_candidates('docs', 'e', ?, 10) NOT NULL", (QUERY.tobytes(),))
    executor = indexed._inner._executor
    query = Query(executor.database_id, Mode.BATCH, (search, used), "", 60.0, primary=True, only_reads=True)
    answer = background.run(executor.router.run_query(query), 90).answer
    assert [one.rows[0][0] for one in answer.results] == [9, 1]


@pytest.mark.slow
def test_fork_in_a_host_with_time_travel_restore_vacuum_and_the_change_feed(indexed):
    fork = indexed.fork("fork", placement="shared")
    session = fork.with_session("first-primary")
    check(session)
    assert fork.info().host
    before = session.bookmark
    fork.enable_changes("docs")
    fork.execute("DELETE FROM docs WHERE id % 2 = 0")
    fork.execute("VACUUM")
    fork.create_vector_index("docs", "e")
    check(fork, {id_: one for id_, one in STORED.items() if id_ % 2})
    assert fork.drop_vector_index("docs", "e")
    assert not fork.drop_vector_index("docs", "e")
    assert fork.vector_indexes() == []
    check(fork.at(before))
    fork.restore(before)
    check(fork.with_session("first-primary"))
    assert fork.verify().problems == ()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["docs.db", "docs.sql"])
def test_export_works_in_plain_sqlite_and_its_import_builds_the_index(indexed, tmp_path, name):
    indexed.execute("ANALYZE")
    indexed.export(path := tmp_path / name)
    target = raylite.connect(name.replace(".", "-"), create=True)
    target.import_file(path)
    assert [target.create_vector_index("docs", "e")] == indexed.vector_indexes()
    check(target)
    with closing(sqlite3.connect(path if name == "docs.db" else ":memory:")) as plain:
        plain.executescript("" if name == "docs.db" else path.read_text())
        assert plain.execute("DELETE FROM docs").rowcount == ROWS
        names = plain.execute("SELECT name FROM sqlite_master WHERE name GLOB '_raylite*'").fetchall()
    assert names == [("_raylite_vector_requests",)]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["checked.sql", "checked.db"])
def test_constraints_that_call_extensions_survive_export_and_import(indexed, tmp_path, name):
    source, target = (raylite.connect(name.replace(".", one), create=True) for one in ("-from-", "-to-"))
    source.exec(
        "CREATE TABLE t (name CHECK (name REGEXP '^a'), e CHECK (vec1_l2_distance(e, vec1_from_json('[0]')) < 2));"
        "INSERT INTO t VALUES ('ada', vec1_from_json('[1]'))"
    )
    source.create_vector_index("t", "e")
    source.export(tmp_path / name)
    target.import_file(tmp_path / name)
    assert target.execute("SELECT name, vec1_to_json(e) FROM t").rows == [("ada", "[1]")]
    with pytest.raises(raylite.ConstraintError):
        target.execute("UPDATE t SET e = vec1_from_json('[2]')")


@pytest.mark.parametrize("text", ["", "[1,", "5", 5, "[]", "[null]", "[[1]]"])
def test_malformed_json_vector_is_a_statement_error_that_keeps_the_transaction(small, text):
    with small.transaction() as tx:
        tx.execute("UPDATE docs SET kind = kind")
        with pytest.raises(raylite.StatementError, match="JSON array"):
            tx.execute("SELECT vec1_from_json(?) FROM docs", [text])
        assert tx.execute("SELECT vec1_from_json('[1, -2.5e0]')").rows == [(np.float32([1, -2.5]).tobytes(),)]


@pytest.mark.slow
def test_index_of_an_empty_table_is_trained_once_the_table_has_grown(indexed):
    async def main():
        db = await raylite.connect_async("growing", create=True)
        await db.execute(CREATE)
        index = await db.create_vector_index("docs", "e", dimensions=DIMENSIONS, metric="l2")
        assert (index.trained_rows, len(await db.vector_search("docs", "e", QUERY))) == (0, 0)
        with pytest.raises(raylite.ConstraintError, match=r"row 2: .*float64"):
            await db.executemany("INSERT INTO docs (e) VALUES (?)", [[QUERY], [np.ones(DIMENSIONS)]])
        await db.load("docs", pd.DataFrame({"id": list(STORED), "e": list(STORED.values())}))
        assert ids(await db.vector_search("docs", "e", QUERY)) == nearest(STORED, QUERY, metric="l2")
        index = await db.create_vector_index("docs", "e")
        assert (index.trained_rows, index.metric) == (ROWS, "l2")
        assert ids(await db.with_session("first-primary").vector_search("docs", "e", STORED[4], 1)) == [4]
        with pytest.raises(raylite.NotAllowed):
            await db.load("_raylite_vector_2_pending", pd.DataFrame({"id": [1]}))

    asyncio.run(main())


def test_internal_tables_stay_out_of_table_lists(indexed):
    registry.register("raylite", "raylite.integrations.dbapi.sqlalchemy_dialect", "RayliteDialect")
    engine = sqlalchemy.create_engine("raylite:///docs")
    inspector = sqlalchemy.inspect(engine)
    assert (inspector.get_table_names(), inspector.get_indexes("docs")) == (["docs"], [])
    engine.dispose()
    for listing in (
        completion._TABLE_AND_VIEW_NAMES_SQL,
        table_sql._LIST_TABLES_SQL,
        f"SELECT name FROM sqlite_schema WHERE {dot_commands._USER_SCHEMA_OBJECTS_FILTER_SQL}",
    ):
        assert [row[0] for row in indexed.execute(listing) if not row[0].startswith("sqlite_")] == ["docs"]
    assert indexed.execute(database_routes._COUNT_TABLES_SQL).rows == [(1,)]


def test_arrow_lists_and_tensors_of_float32_load_as_vectors():
    matrix = vectors(3)
    lists = pa.array([*matrix[:2], None], pa.list_(pa.float32()))
    table = pa.table({"tensor": pa.FixedShapeTensorArray.from_numpy_ndarray(matrix), "list": lists})
    [batch] = batches_from_arrow(table.slice(1))
    assert batch["tensor"].values == [matrix[1].tobytes(), matrix[2].tobytes()]
    assert batch["list"].values == [matrix[1].tobytes(), None]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"vector": np.ones(3)}, "3 float32 values, but must have 16|3 dimensions"),
        ({"vector": [float("nan")] * 16}, "NaN"),
        ({"vector": "text"}, "real numbers"),
        ({"vector": np.ones((2, 16))}, "shape"),
        ({"vector": [[1], [1, 2]]}, "not a vector"),
        ({"k": 0}, "positive integer"),
        ({"metric": "dot"}, "metric"),
        ({"effort": 0}, "effort"),
        ({"columns": "id"}, "list of column names"),
        ({"where": "kind = ?"}, "1 parameters, but `params` has 0"),
    ],
)
def test_invalid_search_is_explained(indexed, small, arguments, message):
    for database in (indexed, small):
        with pytest.raises(raylite.ParameterError, match=message):
            database.vector_search("docs", "e", **{"vector": QUERY} | arguments)


def test_invalid_index_is_explained(small):
    small.exec(
        """CREATE TABLE keyed (k PRIMARY KEY, e) WITHOUT ROWID; CREATE TABLE empty (e);
        CREATE TABLE mixed (e); INSERT INTO mixed VALUES (zeroblob(8)), (NULL), (x'0000c07f0000c07f')"""
    )
    for table, column, message in (
        ("missing", "e", "no table"),
        ("docs", "missing", "no column"),
        ("keyed", "e", "cannot have a vector index"),
        ("empty", "e", "pass `dimensions`"),
        ("mixed", "e", "rowid 3 of mixed.e contains NaN"),
    ):
        with pytest.raises(raylite.ParameterError, match=message):
            small.create_vector_index(table, column)
    with pytest.raises(raylite.ParameterError, match="WITHOUT ROWID"):
        small.vector_search("keyed", "e", QUERY)
    assert small.vector_indexes() == []


def test_table_rebuild_cannot_change_the_metric(indexed):
    database = raylite.connect("places", create=True)
    database.exec(CREATE)
    database.create_vector_index("docs", "e", dimensions=2, metric="l2")
    points = [(1, np.float32([1, 0.2])), (2, np.float32([100, 0]))]
    database.executemany("INSERT INTO docs VALUES (?, 0, ?)", points)
    rebuild = "CREATE TABLE copy AS SELECT * FROM docs; DROP TABLE [Docs]; ALTER TABLE copy RENAME TO docs"
    for run in (lambda: database.batch(rebuild.split(";")), lambda: database.exec("DROP TABLE docs")):
        with pytest.raises(raylite.errors.NotAllowed, match="drop_vector_index"):
            run()
    assert ids(database.vector_search("docs", "e", [1, 0], k=1)) == [1]
    database.drop_vector_index("docs", "e")
    database.create_vector_index("docs", "e")
    database.exec(rebuild)
    assert ids(database.vector_search("docs", "e", [1, 0], k=1)) == [2]
