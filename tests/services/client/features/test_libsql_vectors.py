"""libSQL's vector SQL, on `raylite.local()`."""

import sqlite3
from contextlib import closing
from itertools import count

import pytest
from tests.support.vector_data import DIMENSIONS, nearest, vectors

import raylite
from raylite.actors.features.vectors.functions import VectorSqlFunctions
from raylite.protocol import limits

CREATE_INDEX = "CREATE INDEX IF NOT EXISTS near ON note (libsql_vector_idx(e, 'max_neighbors=20'))"
BY_ANGLE, BY_DISTANCE = [3, 1, 2], [1, 2, 3]
_numbers = count()


@pytest.fixture(scope="module")
def system():
    with raylite.local():
        yield


def new_database():
    return raylite.connect(f"notes-{next(_numbers)}", create=True)


@pytest.fixture
def db(system):
    made = new_database()
    made.exec(
        f"CREATE TABLE note (id INTEGER PRIMARY KEY, e F32_BLOB(2), wide F64_BLOB(2)); {CREATE_INDEX};"
        "INSERT INTO note (e) VALUES (vector('[1,0]')), (vector32('[0,1]')), (vector('[20,10]')), (NULL)"
    )
    return made


def top(db, index="near", query="[2,1]", k=10.0):
    return [one for (one,) in db.execute("SELECT * FROM vector_top_k(?, ?, ?)", [index, query, k]).rows]


def test_functions_return_what_libsql_returns(db):
    for call, expected in {
        "vector(x'0000803f01')": b"\0\0\x80?",
        "vector_extract(vector(' [.5, +2, -0.0, 1.23456789, 1e10] '))": "[0.5,2,0,1.23457,1e+10]",
        "vector_distance_cos('[1,2]', vector('[3,1]'))": 0.2928932309150696,
        "vector_distance_cos('[1,0]', '[0,1]')": 1.0,
        "vector_distance_cos('[0,0]', '[1,1]')": None,
        "vector_distance_l2('[1,2]', '[3,1]')": 2.2360680103302,
        "vector_distance_l2('[]', '[]')": 0.0,
    }.items():
        assert db.execute(f"SELECT {call}").rows == [(expected,)], call


def test_errors_name_the_cause_and_keep_the_transaction(db):
    db.exec(
        "CREATE TABLE bad (e FLOAT32(2), big F32_BLOB(5000)); INSERT INTO bad (e) VALUES (vector('[1]'));"
        "CREATE TABLE keyed (id PRIMARY KEY, e F32_BLOB(2)) WITHOUT ROWID"
    )
    index = "CREATE INDEX other ON {} (libsql_vector_idx({}))".format
    with db.transaction() as tx:
        for sql, message in {
            "SELECT vector(NULL)": "text or a blob",
            "SELECT vector('[1,]')": "list of",
            "SELECT vector('[nan]')": "list of",
            "SELECT vector(x'0000')": "2 bytes",
            "SELECT vector8('[1]')": "vector8",
            "SELECT vector_extract(x'003c05')": "F16_BLOB",
            "SELECT vector_distance_cos('[1,2]', '[1]')": "2 != 1",
            "SELECT * FROM vector_top_k('far', '[1,2]', 1)": "no such vector index: far",
            "SELECT * FROM vector_top_k('near', '[1]', 1)": "must have 2",
            "SELECT * FROM vector_top_k('near', '[1,2]', 1e999)": "integer",
            "SELECT * FROM vector_top_k('near', '[1,2]')": "three arguments",
            "CREATE VIRTUAL TABLE other USING vector_top_k": "no such module",
            "INSERT INTO note (e) VALUES (vector('[1,2,3]'))": "must have 2",
            index("note", "wide"): "F64_BLOB",
            index("note", "e, 'metric=dot'"): "metric=dot",
            index("note", "e + 1"): "has the form",
            index("note", '"missing"'): "no such column",
            index("note", "e") + " WHERE id IN (SELECT 1)": "subqueries",
            index("bad", "e"): "rowid 1",
            index("bad", "big"): "dimensions",
            index("keyed", "e"): "WITHOUT ROWID",
            index("_raylite_vector_builds", "id"): "reserved",
        }.items():
            with pytest.raises(raylite.Error, match=message):
                tx.execute(sql)
    assert db.execute("SELECT * FROM sqlite_schema WHERE name = 'other'").rows == []
    assert len(db.vector_indexes()) == 1


def test_join_keeps_the_order_and_can_supply_the_query(db):
    db.execute("ANALYZE")
    join = "SELECT n.id FROM note n JOIN vector_top_k('near', '[2,1]', 3) v ON v.rowid = n.id AND n.id < 9"
    assert db.execute(join).rows == [(one,) for one in BY_ANGLE]
    each = "SELECT n.id, v.id FROM vector_top_k('near', n.e, 1) v, note n WHERE n.id < 3"
    assert db.execute(each).rows == [(1, 1), (2, 2)]
    assert top(db, k=0) == []


def test_names_follow_renames_and_the_last_one_drops_the_index(db):
    db.execute(CREATE_INDEX)
    db.execute("CREATE INDEX l2 ON NOTE (libsql_vector_idx(E, 'metric=L2')) WHERE id = 2 OR id = 3")
    db.exec(
        "ALTER TABLE note RENAME TO `a b`; ALTER TABLE `a b` ALTER COLUMN e TO v F32_BLOB(2) DEFAULT NULL"
    )
    assert (top(db), top(db, "main.l2")) == (BY_ANGLE, BY_DISTANCE[1:])
    db.execute("DROP INDEX near")
    assert [(one.table, one.column) for one in db.vector_indexes()] == [("a b", "v")]
    db.exec("DROP INDEX IF EXISTS l2; ALTER TABLE `a b` DROP COLUMN v")
    assert db.vector_indexes() == []


def test_index_belongs_to_its_transaction(db):
    with db.transaction() as tx:
        tx.execute("INSERT INTO note (id) VALUES (77)")
        tx.execute("DROP INDEX near")
        tx.execute("CREATE INDEX near ON note (libsql_vector_idx(e, 'metric=l2'))")
        assert (top(tx), tx.execute("SELECT last_insert_rowid()").rows) == (BY_DISTANCE, [(77,)])
        tx.rollback()
    assert (top(db), db.vector_indexes()[0].metric) == (BY_ANGLE, "cosine")


@pytest.mark.slow
def test_search_uses_a_trained_index_and_sees_later_writes(system, monkeypatch):
    monkeypatch.setattr(limits, "VECTOR_EXACT_ROWS", 1000)
    db, stored, query = new_database(), dict(enumerate(vectors(1200), 1)), vectors(1, seed=1)[0]
    db.exec(f"CREATE TABLE note (id INTEGER PRIMARY KEY, e F32_BLOB({DIMENSIONS})); {CREATE_INDEX}")
    db.executemany("INSERT INTO note VALUES (?, ?)", list(stored.items()))
    db.create_vector_index("note", "e")
    db.execute("CREATE INDEX second ON note (libsql_vector_idx(e))")
    db.execute("INSERT INTO note VALUES (0, ?)", [query])
    assert top(db, query=query, k=3) == [0, *nearest(stored, query, 2)]
    monkeypatch.setattr(VectorSqlFunctions, "_select_rowids", lambda *_: [5])
    assert top(db, query=query, k=1) == [5]
    assert top(db, query=query, k=2) == [0, *nearest(stored, query, 1)]  # too few candidates
    db.batch([db.prepare("DROP INDEX near"), db.prepare("DROP INDEX second")])
    assert db.vector_indexes() == []


@pytest.mark.slow
@pytest.mark.parametrize("name", ["notes.db", "notes.sql"])
def test_export_works_in_plain_sqlite_and_in_an_import(db, tmp_path, name):
    db.export(path := tmp_path / name)
    (target := new_database()).import_file(path)
    assert (top(target), len(target.vector_indexes())) == (BY_ANGLE, 1)
    with closing(sqlite3.connect(path if name == "notes.db" else ":memory:")) as plain:
        plain.executescript("" if name == "notes.db" else path.read_text())
        plain.execute("INSERT INTO note (e) SELECT e FROM note")
        assert plain.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


@pytest.mark.slow
def test_fork_time_travel_and_restore(db):
    session = db.with_session("first-primary")
    assert top(session) == top(session) == top(db.fork("vector-fork")) == BY_ANGLE
    db.execute("DROP TABLE note")
    assert top(db.at(session.bookmark)) == BY_ANGLE
    db.restore(session.bookmark)
    assert top(db) == BY_ANGLE


@pytest.mark.slow
def test_index_and_altered_column_survive_an_undelete(db):
    db.exec(
        "ALTER TABLE note ADD COLUMN tag TEXT; ALTER TABLE note ALTER COLUMN tag TO tag TEXT DEFAULT 'new'"
    )
    raylite.delete_database(db.name)
    again = raylite.connect(raylite.undelete_database(db.name).name)
    assert again.execute("INSERT INTO note (e) VALUES (vector('[-1,0]')) RETURNING tag").rows == [("new",)]
    assert top(again) == [*BY_ANGLE, 5]
