"""Vector indexes on one SQLite connection: maintenance, protection, damage and the stored format."""

import gzip
import itertools
import json
import struct
from contextlib import closing
from functools import cache
from pathlib import Path

import apsw
import msgspec
import numpy as np
import pytest
from tests.support.vector_data import DIMENSIONS, nearest, vectors

from raylite.actors.features.extensions import READ_CONNECTION_EXTENSIONS, WRITE_CONNECTION_EXTENSIONS
from raylite.actors.features.files.load import apply_uploaded_file
from raylite.actors.features.files.load_state import FileLoadState
from raylite.actors.features.vectors import catalog, schema
from raylite.actors.features.vectors.extension import VectorExtension
from raylite.actors.sqlite.engine import Engine
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT
from raylite.client.features.vectors.search import build_search_statement
from raylite.client.features.vectors.training import train_vec1_model
from raylite.protocol import limits
from raylite.protocol.errors import (
    ConstraintError,
    NoQuorum,
    NotAllowed,
    ParameterError,
    PartlyApplied,
    StatementError,
)
from raylite.protocol.features.feed import ALTER_FEED_SQL, FeedSettingsChange
from raylite.protocol.features.transfer import TransferFormat
from raylite.protocol.features.vectors import (
    INDEX_DDL_REQUESTS_SCHEMA_SQL,
    INDEX_DDL_REQUESTS_TABLE,
    VectorIndexRequest,
)
from raylite.protocol.query import Dialect, Mode, Query, Statement

FIXTURE = Path(__file__).parents[4] / "releases" / "vector-index-0.2.0.db.gz"
ROWS = 1200
VEC1 = "_raylite_vector_1"


@cache
def trained():
    return train_vec1_model(
        VectorIndexRequest("docs", "e", "cosine", DIMENSIONS), vectors(ROWS), ROWS, lambda: None
    )


class Database:
    def __init__(self, path, content=EMPTY_DATABASE_FILE_CONTENT):
        self.path = path
        path.write_bytes(content)
        self.open()

    def open(self):
        self.engine = Engine.open_writer(str(self.path), extensions=WRITE_CONNECTION_EXTENSIONS)

    def execute(self, statement, mode=Mode.RUN, engine=None, **options):
        execution = (engine or self.engine).execute(Query("d", mode, (statement,), "", 60.0, **options), 60.0)
        if execution.error is not None:
            raise execution.error
        return execution.results[-1]

    def rows(self, sql, *params, **options):
        values = tuple(one.tobytes() if isinstance(one, np.ndarray) else one for one in params)
        return self.execute(Statement(sql, values), **options).rows

    def script(self, sql):
        self.execute(Statement(sql), Mode.SCRIPT)

    def insert(self, stored, sql="INSERT INTO docs (rowid, name, e) VALUES (?1, ?1, ?2)"):
        self.execute(
            Statement(sql, (), tuple((id_, one.tobytes()) for id_, one in stored.items())), Mode.MANY
        )

    def request(self, request):
        self.rows(INDEX_DDL_REQUESTS_SCHEMA_SQL)
        self.rows(
            f"INSERT INTO {INDEX_DDL_REQUESTS_TABLE} VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
            *msgspec.structs.astuple(request),
        )

    def steps(self):
        """Yield the error of each step of the indexer."""
        for _ in range(100):
            if not self.engine.get_extension(VectorExtension).has_indexing_work:
                return
            yield self.engine.get_extension(VectorExtension).run_index_maintenance_step(60.0, None).error
        raise AssertionError("the indexer does not finish")

    def settle(self):
        assert not any(self.steps())

    def search(self, query, k=10, where=None, engine=None, table="docs", column="e"):
        statement = build_search_statement(table, column, query, k, where, (), ["_rowid_"], None, 1.0, False)
        return [row[0] for row in self.execute(statement, engine=engine).rows]

    def candidates(self, query, **options):
        [(found,)] = self.rows("SELECT raylite_vector_candidates('docs', 'e', ?, 10)", query, **options)
        return found and json.loads(found)

    def indexes(self):
        return json.loads(self.rows("SELECT raylite_vector_indexes()")[0][0])

    def indexed(self):
        return {rowid for (rowid,) in self.rows(f"SELECT id FROM {VEC1}_base")}

    def tamper(self, sql, *params):
        self.engine.close()
        with closing(apsw.Connection(str(self.path))) as connection:
            connection.execute(sql, params)
        self.open()

    def load(self, path, kind):
        if (
            error := apply_uploaded_file(self.engine, FileLoadState(path, kind, lambda: None), 60.0).error
        ) is not None:
            raise error


def filled(path, rows=ROWS):
    made = Database(path)
    made.script("CREATE TABLE docs (name TEXT UNIQUE, e BLOB)")
    made.insert(dict(enumerate(vectors(ROWS)[:rows], 1)))
    return made


def content_of(database):
    database.engine.checkpoint_passive()
    return database.path.read_bytes()


@pytest.fixture(scope="module")
def content(tmp_path_factory):
    made = filled(tmp_path_factory.mktemp("vectors") / "db")
    made.request(trained())
    made.settle()
    with closing(made.engine):
        return content_of(made)


@pytest.fixture
def db(tmp_path, content):
    made = Database(tmp_path / "db", content)
    made.settle()
    yield made
    made.engine.close()


@pytest.fixture
def stored():
    return dict(enumerate(vectors(ROWS), 1))


def recall(db, stored, **options):
    queries = vectors(10, seed=1)
    return np.mean([len({*db.search(one, **options)} & {*nearest(stored, one)}) for one in queries]) / 10


@pytest.mark.slow
def test_search_reranks_a_small_part_of_the_table_on_every_kind_of_connection(db, stored):
    query = vectors(1, seed=1)[0]
    assert len(db.candidates(query)) < ROWS / 4
    assert recall(db, stored) >= 0.9
    db.engine.checkpoint_passive()
    path = str(db.path)
    for open_reader in (
        Engine.open_replica_reader,
        Engine.open_primary_reader,
        Engine.open_reader_in_client_process,
        Engine.open_immutable_reader,
    ):
        reader = open_reader(
            db.path if open_reader == Engine.open_immutable_reader else path,
            extensions=READ_CONNECTION_EXTENSIONS,
        )
        with closing(reader):
            assert db.candidates(query, engine=reader) == db.candidates(query)
            assert db.search(query, engine=reader) == db.search(query)


def test_database_without_an_index_never_runs_the_indexer(tmp_path):
    db = filled(tmp_path / "db", 300)
    db.script("CREATE INDEX i ON docs (e); DROP INDEX i")
    assert not db.engine.get_extension(VectorExtension).has_indexing_work


def test_writes_are_found_before_and_after_the_indexer_has_run(db, stored):
    def check():
        for rowid in (5, 2001, 0, -7, 2**32 - 1, 2**63 - 1, 9000):
            assert db.search(stored[rowid], 1) == [rowid]
        assert not {*db.search(deleted)} & {6, 7, 8}
        assert recall(db, stored) >= 0.9

    ids = [0, -7, 2**32 - 1, 2**63 - 1, *range(2001, 2400)]
    added, deleted = dict(zip(ids, vectors(len(ids), seed=2), strict=True)), stored.pop(6)
    db.insert(added)
    stored |= added | {5: vectors(1, seed=3)[0], 9000: stored.pop(8)}
    del stored[7]
    db.rows("UPDATE docs SET e = ? WHERE rowid = 5", stored[5])
    db.script("DELETE FROM docs WHERE rowid = 6; UPDATE docs SET e = NULL WHERE rowid = 7")
    db.rows("UPDATE docs SET rowid = 9000 WHERE rowid = 8")
    check()
    db.settle()
    assert db.indexed() == set(stored)
    check()
    assert db.engine.integrity_check() == []


def test_rows_deleted_by_replace_leave_the_index(db):
    db.rows("UPDATE OR REPLACE docs SET name = '1000' WHERE rowid = 1001")
    db.insert(dict(enumerate(vectors(300, seed=2), 1)), "INSERT OR REPLACE INTO docs (name, e) VALUES (?, ?)")
    db.settle()
    assert db.indexed() == {rowid for (rowid,) in db.rows("SELECT rowid FROM docs")}


def test_index_does_not_change_the_last_rowid(db, stored):
    db.insert({2000 + n: stored[n] for n in range(1, 300)})
    result = db.execute(Statement("INSERT INTO docs (rowid, e) VALUES (7777, ?)", (stored[1].tobytes(),)))
    db.settle()
    assert (result.meta.last_row_id, result.meta.own_changes) == (7777, 1)
    assert db.engine.query_tracer.last_row_id == 7777


@pytest.mark.parametrize(("where", "modulus"), [("rowid % 97 = 0", 97), ("rowid % 500 = 0 -- two rows", 500)])
def test_selective_filter_returns_the_best_matching_rows(db, stored, where, modulus):
    matching = {rowid: one for rowid, one in stored.items() if rowid % modulus == 0}
    for query in vectors(5, seed=1):
        assert db.search(query, where=where) == nearest(matching, query)


def test_recent_matches_do_not_hide_better_ones_in_distant_buckets(db, stored):
    query = vectors(1, seed=1)[0]
    distant = nearest(stored, query, ROWS)[-20:]
    db.insert(dict.fromkeys(range(2001, 2101), -query))
    found = db.search(query, where=f"rowid > 2000 OR rowid IN {tuple(distant)}")
    assert found == distant[:10]


def test_build_runs_in_bounded_steps_while_writes_and_searches_continue(db, stored, monkeypatch):
    monkeypatch.setattr(limits, "VECTOR_BUILD_STEP_ROWS", 200)
    db.request(trained())
    for number, error in enumerate(db.steps()):
        assert error is None
        for rowid in (number + 1, ROWS - number):  # behind and ahead of the build
            stored[rowid] = vectors(1, seed=rowid)[0]
            db.rows("UPDATE docs SET e = ? WHERE rowid = ?", stored[rowid], rowid)
            assert db.search(stored[rowid], 1) == [rowid]
        assert db.candidates(stored[1]), "the previous build serves until the new one is complete"
        if number == 3:
            db.engine.close()
            db.open()
    assert number > ROWS / 200
    assert db.rows("SELECT id, next_rowid FROM _raylite_vector_builds") == [(2, None)]
    assert all(db.search(stored[rowid], 1) == [rowid] for rowid in (1, 2, 3, ROWS - 2, ROWS))
    assert db.engine.integrity_check() == []


def test_step_writes_nothing_while_writes_are_refused(db):
    db.request(VectorIndexRequest("docs", "e"))
    refusal = NoQuorum("d", 1, 3)
    assert db.engine.get_extension(VectorExtension).run_index_maintenance_step(60.0, refusal).error is refusal
    assert db.candidates(vectors(1)[0])


def test_step_can_be_interrupted_anywhere(db, monkeypatch):
    """vec1 frees memory twice if its write at a savepoint is interrupted."""
    monkeypatch.setattr(limits, "VECTOR_INDEX_UPDATE_THRESHOLD_ROWS", 1)
    db.rows("UPDATE docs SET e = (SELECT e FROM docs WHERE rowid = 9) WHERE rowid < 4")
    db.engine.get_extension(VectorExtension).has_indexing_work = True
    for allowed in itertools.count(0, 3):
        calls = itertools.count()

        def interrupts(allowed=allowed, calls=calls):
            return (
                next(calls) == allowed
                and not db.engine.commit_notifier.started_commit_count
                > db.engine.commit_notifier.finished_commit_count
            )

        db.engine.connection.set_progress_handler(interrupts, 1)
        if db.engine.get_extension(VectorExtension).run_index_maintenance_step(60.0, None).error is None:
            break
    db.engine.connection.set_progress_handler(None)
    assert allowed > 300
    assert db.rows(f"SELECT count(*) FROM {VEC1}_pending") == [(0,)]
    assert db.engine.integrity_check() == []


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (np.ones(8, "float32"), "docs.e has 8 float32 values, but must have 16"),
        (np.ones(16), "float64"),
        (np.full(16, np.nan, "float32"), "NaN"),
        (np.full(16, 3e38, "float32"), "too large"),
        (b"abc", "has 3 bytes"),
        ("[1, 2]", "has the type text"),
    ],
)
def test_invalid_vector_is_refused(db, value, message):
    for sql in ("INSERT OR IGNORE INTO docs (e) VALUES (?)", "UPDATE docs SET e = ?"):
        with pytest.raises(ConstraintError, match=message):
            db.rows(sql, value)
    with pytest.raises(ParameterError, match=message):
        db.candidates(value)
    assert db.rows("SELECT count(DISTINCT e) FROM docs") == [(ROWS,)]


def test_vacuum_keeps_the_rowids_of_a_table_without_a_key(tmp_path, stored):
    db = Database(tmp_path / "db")
    db.script("CREATE TABLE docs (name, e)")
    stored = {3 * rowid: one for rowid, one in stored.items()}
    db.insert(stored)
    db.request(trained())
    db.settle()
    db.rows("VACUUM")
    assert recall(db, stored) >= 0.9


def test_index_follows_a_rename_and_goes_with_its_table(db, stored):
    db.script("ALTER TABLE docs RENAME TO papers; ALTER TABLE papers RENAME e TO v")
    assert [(one["table"], one["column"]) for one in db.indexes()] == [("papers", "v")]
    assert db.rows("SELECT raylite_vector_candidates('PAPERS', 'V', ?, 10) NOT NULL", stored[1]) == [(1,)]
    db.settle()
    db.rows("DROP TABLE papers")
    assert db.indexes() == []
    db.settle()
    assert db.rows("SELECT name FROM sqlite_schema") == []


IGNORING = "CREATE TRIGGER audit AFTER {} ON docs BEGIN SELECT RAISE(IGNORE); END"
LEGACY_RENAME = ("PRAGMA legacy_alter_table = ON", "ALTER TABLE docs RENAME TO papers")


def run_as(db, way, *statements):
    """Run the statements as one query or one transaction."""
    if way == "script":
        db.script(";\n".join(statements))
    elif way == "file":
        (path := db.path.with_suffix(".sql")).write_text(";\n".join(statements) + ";")
        db.load(path, TransferFormat.SQL)
    elif way == "transaction":
        for step, sql in enumerate(statements):
            db.rows(sql, transaction=b"tx", step=step)
        commit = Query(
            "d", Mode.COMMIT, (Statement("COMMIT"),), "", 60.0, transaction=b"tx", step=len(statements)
        )
        assert db.engine.execute(commit, 60.0).error is None
    else:
        dialect = Dialect.D1 if way == "d1" else Dialect.RAYLITE
        query = Query("d", Mode.BATCH, tuple(map(Statement, statements)), "", 60.0, dialect=dialect)
        assert db.engine.execute(query, 60.0).error is None


def literal(vector):
    return f"x'{vector.tobytes().hex()}'"


WAYS = pytest.mark.parametrize("way", ["script", "file", "transaction", "batch", "d1"])


@WAYS
@pytest.mark.parametrize("has_feed", [False, True])
def test_table_is_writable_directly_after_a_legacy_rename(db, way, has_feed):
    if has_feed:
        db.rows(ALTER_FEED_SQL, msgspec.json.encode(FeedSettingsChange(tables_to_enable=("docs",))).decode())
    [new] = vectors(1, seed=5)
    run_as(
        db, way, *LEGACY_RENAME, f"REPLACE INTO papers (rowid, name, e) VALUES (5000, '7', {literal(new)})"
    )
    assert db.search(new, 1, table="papers") == [5000]
    assert db.rows(f"SELECT id FROM {VEC1}_pending") == [(7,), (5000,)]


@WAYS
def test_trigger_of_a_user_cannot_keep_a_row_from_the_index(db, way):
    inserted, updated = vectors(2, seed=5)
    run_as(
        db,
        way,
        *(IGNORING.format(event).replace("audit", f"on_{event}") for event in ("INSERT", "UPDATE", "DELETE")),
        f"INSERT INTO docs (rowid, e) VALUES (5000, {literal(inserted)})",
        f"UPDATE docs SET e = {literal(updated)} WHERE rowid = 1",
        "DELETE FROM docs WHERE rowid = 2",
    )
    assert db.rows(f"SELECT id FROM {VEC1}_pending") == [(1,), (2,), (5000,)]


@pytest.mark.parametrize("action", ["RAISE(IGNORE)", "RAISE(FAIL, 'kept')"])
@pytest.mark.parametrize("start", ["", "\ufeff; /* audit */ "])
def test_triggers_of_the_index_stay_first(db, action, start):
    def reopen():
        db.engine.close()
        db.open()

    def roll_back():
        db.rows(IGNORING.format("INSERT").replace("audit", "other"), transaction=b"tx")
        db.engine.roll_back()

    sql = f"{start}CREATE TRIGGER audit AFTER INSERT ON docs BEGIN SELECT {action}; END"
    assert db.execute(Statement(sql)).meta.changed_db
    for change in (db.settle, reopen, lambda: db.rows("VACUUM"), reopen, roll_back, db.settle):
        with pytest.raises(ConstraintError, match="has the type text"):
            db.rows("INSERT INTO docs (e) VALUES ('no vector')")
        change()
    assert db.rows("SELECT id FROM _raylite_vector_builds") == [(1,)], (
        "nothing was missed, so nothing is rebuilt"
    )


@pytest.mark.parametrize("options", [{}, {"mode": Mode.SCRIPT}, {"transaction": b"tx"}])
def test_statement_is_undone_if_the_index_cannot_follow_it(db, monkeypatch, options):
    monkeypatch.setattr(schema, "trigger_recreation_statements", lambda *_: ["SELECT no_such_column"])
    with pytest.raises(StatementError):
        db.rows(IGNORING.format("INSERT"), **options)
    assert db.rows("SELECT name FROM sqlite_schema WHERE name = 'audit'") == []


def test_script_that_changes_triggers_keeps_the_rules_of_scripts(db):
    with pytest.raises(PartlyApplied):
        db.script(f"{IGNORING.format('DELETE')}; INSERT OR FAIL INTO docs (name) VALUES ('new'), ('1')")
    assert db.rows("SELECT count(*) FROM docs WHERE name = 'new'") == [(1,)]


def test_waiting_request_gives_searches_its_metric(tmp_path):
    db = Database(tmp_path / "db")
    db.script("CREATE TABLE docs (e)")
    db.rows("INSERT INTO docs VALUES (vec1_from_json('[9, 0]')), (vec1_from_json('[1, 0.5]'))")
    assert db.search([1, 0], 1) == [1]
    db.request(VectorIndexRequest("DOCS", "E", "l2", 2))
    assert db.search([1, 0], 1) == [2]
    db.settle()
    db.request(VectorIndexRequest("docs", "e", "cosine", 2))
    assert db.search([1, 0], 1) == [2], "the previous index serves until the new one exists"


@pytest.mark.parametrize("way", ["script", "file", "transaction", "batch"])
def test_waiting_request_follows_a_rename(tmp_path, way):
    db = Database(tmp_path / "db")
    run_as(
        db,
        way,
        "CREATE TABLE docs (a, e, z)",
        INDEX_DDL_REQUESTS_SCHEMA_SQL,
        f"INSERT INTO {INDEX_DDL_REQUESTS_TABLE} VALUES ('docs', 'e', 'l2', 2, 0, 0, 0, 1, NULL)",
        "ALTER TABLE docs DROP a",
        "ALTER TABLE docs RENAME TO papers",
        "ALTER TABLE papers RENAME e TO v",
    )
    db.settle()
    assert [(one["table"], one["column"], one["metric"]) for one in db.indexes()] == [("papers", "v", "l2")]


def test_sql_cannot_reach_vec1(db):
    db.script("CREATE TABLE other (a DEFAULT (vec1_config('nthread', 128)))")
    for sql in (
        "SELECT vec1_train(e, '{nbucket:4}') FROM docs",
        "SELECT vec1_config('nprobe', 7)",
        "INSERT INTO other DEFAULT VALUES",
        "CREATE VIRTUAL TABLE v USING VEC1(e)",
        f"DELETE FROM {VEC1}_idx",
        f"UPDATE main.'{VEC1.upper()}_MODEL' SET val = x''",
        f"INSERT INTO {VEC1} (cmd, arg) VALUES ('rebuild', x'00')",
        f"SELECT 1 FROM other, '{VEC1}'(zeroblob(64), 1)",
        f"DROP TRIGGER {VEC1}_insert",
        f"DROP TABLE [{VEC1}_base]",
        f"ALTER TABLE other RENAME TO {INDEX_DDL_REQUESTS_TABLE}",
        f"CREATE TABLE {INDEX_DDL_REQUESTS_TABLE} (a)",
        f"CREATE TABLE child (a REFERENCES {VEC1}_idx ON DELETE CASCADE)",
        f"CREATE TRIGGER t AFTER INSERT ON other BEGIN DELETE FROM {VEC1}_idx; END",
        f"CREATE VIEW w AS SELECT * FROM {VEC1}",
    ):
        for run in (db.rows, db.rows, db.script):  # a statement that was refused stays compiled
            with pytest.raises(NotAllowed):
                run(sql)
    db.rows(f"INSERT INTO other VALUES ('{VEC1}')")
    assert db.rows(f"SELECT count(*) FROM other WHERE a = '{VEC1}'") == [(1,)]


@pytest.mark.parametrize("definition", ["v USING vec1(e)", "_raylite_vector_builds USING dbstat"])
def test_dump_cannot_declare_a_vec1_table_or_a_reserved_name(tmp_path, definition):
    name = definition.partition(" ")[0]
    (tmp_path / "dump.sql").write_text(
        "INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)"
        f"VALUES('table','{name}','{name}',0,'CREATE VIRTUAL TABLE {definition}');"
    )
    with pytest.raises(NotAllowed):
        Database(tmp_path / "db").load(tmp_path / "dump.sql", TransferFormat.SQL)


def test_http_dialect_can_write_and_search(db, stored):
    text = json.dumps(stored[3].tolist())
    db.rows("INSERT INTO docs (rowid, e) VALUES (5000, vec1_from_json(?))", text, dialect=Dialect.D1)
    assert {3, 5000} <= set(db.candidates(stored[3], dialect=Dialect.D1))
    with pytest.raises(NotAllowed):
        db.rows(f"DELETE FROM {VEC1}_idx", dialect=Dialect.D1)


def damaged_models():
    trained_index_model = trained().trained_index_model
    # Residuals without buckets make vec1 read a null pointer.
    yield struct.pack(">6I", 4, 5, DIMENSIONS, 8, 0, 2) + bytes(4 * 256 * DIMENSIONS)
    yield struct.pack(">I", 9000) + trained_index_model[4:]
    yield trained_index_model[:-4] + struct.pack("f", float("nan"))
    yield from (b"", trained_index_model[:-4], trained_index_model[:12] + bytes(4) + trained_index_model[16:])


def test_damaged_model_is_reported_and_never_reaches_vec1(db, stored):
    for trained_index_model in damaged_models():
        db.request(msgspec.structs.replace(trained(), trained_index_model=trained_index_model))
        db.settle()
        [index] = db.indexes()
        assert "model" in index["problem"]
        assert db.candidates(stored[1]) is None
    assert recall(db, stored) == 1


def test_malformed_requests_are_discarded(db):
    before = db.indexes()
    db.rows(INDEX_DDL_REQUESTS_SCHEMA_SQL)
    db.rows(
        f"""INSERT INTO {INDEX_DDL_REQUESTS_TABLE} VALUES (NULL, 1, 2, 3, 4, 5, 6, 7, 8),
        (CAST(x'ff' AS TEXT), 'e', 'l2', 2, 0, 0, 0, 1, 0),
        ('docs', 'e', 'l2', 1e9, 0, 0, 0, 1, NULL), ('missing', 'e', 'l2', 2, 0, 0, 0, 1, NULL),
        ('{VEC1}_base', 'vector', 'l2', 2, 0, 0, 0, 1, NULL), ('sqlite_schema', 'sql', 'l2', 2, 0, 0, 0, 1, NULL)"""
    )
    db.settle()
    assert db.indexes() == before


def test_imported_file_supplies_no_part_of_an_index(db, stored, tmp_path):
    db.tamper(
        f"UPDATE {VEC1}_model SET val = ?; UPDATE {VEC1}_base SET vector = x'00'", next(damaged_models())
    )
    db.engine.close()
    target = Database(tmp_path / "target")
    target.load(db.path, TransferFormat.SQLITE)
    target.settle()
    assert target.indexed() == set(stored)
    assert recall(target, stored) >= 0.9


@pytest.mark.parametrize(
    "sql",
    [
        f"CREATE VIEW w AS SELECT * FROM {VEC1}",
        "UPDATE _raylite_vector_builds SET dimensions = 'many'",
        "PRAGMA writable_schema=ON; "
        "INSERT INTO sqlite_schema VALUES ('table', 'v', 'v', 0, 'CREATE VIRTUAL TABLE v USING /**/ \"Vec1\"(e)')",
    ],
)
def test_imported_file_that_could_reach_vec1_is_refused(db, tmp_path, sql):
    db.tamper(sql)
    db.engine.close()
    with pytest.raises(ParameterError):
        Database(tmp_path / "target").load(db.path, TransferFormat.SQLITE)


def test_index_that_fails_during_an_update_is_built_again(db, stored):
    db.tamper(f"DELETE FROM {VEC1}_idx")
    db.rows("DELETE FROM docs WHERE rowid > 900")
    assert any(list(db.steps()))
    assert db.indexed() == set(range(1, 901))
    assert db.engine.integrity_check() == []


@pytest.fixture
def released(tmp_path):
    """400 vectors and their index, as release 0.2.0 stored them with vec1 0.8. Never regenerate the file."""
    made = Database(tmp_path / "db", gzip.decompress(FIXTURE.read_bytes()))
    yield (
        made,
        {rowid: np.frombuffer(one, "float32") for rowid, one in made.rows("SELECT rowid, e FROM docs")},
    )
    made.engine.close()


def test_stored_index_of_an_earlier_release_is_used(released):
    db, stored = released
    db.settle()
    assert db.candidates(stored[1])[0] == 1
    assert recall(db, stored) >= 0.9
    db.rows("DELETE FROM docs WHERE rowid > 100")
    db.settle()
    assert db.engine.integrity_check() == []


def test_intact_index_of_an_earlier_release_is_left_unchanged(released):
    db, _ = released
    before = content_of(db)
    db.settle()
    assert content_of(db) == before


def test_triggers_that_an_earlier_release_left_behind_in_a_rename_are_renewed(content, tmp_path):
    db, [new] = Database(tmp_path / "db", content), vectors(1, seed=5)
    db.tamper("; ".join(LEGACY_RENAME))
    with pytest.raises(StatementError, match="no such table"):
        db.rows("INSERT INTO papers (rowid, e) VALUES (5000, ?)", new)
    assert next(db.steps()) is None
    db.rows("INSERT INTO papers (rowid, e) VALUES (5000, ?)", new)
    assert db.search(new, 1, table="papers") == [5000]


def test_rows_that_a_trigger_kept_from_an_earlier_release_are_indexed(released):
    db, stored = released
    db.engine.close()
    with closing(Engine.open_writer(str(db.path), extensions=READ_CONNECTION_EXTENSIONS)) as unaware:
        # Like release 0.2.0, this writer never renews triggers.
        db.rows(IGNORING.format("INSERT"), engine=unaware)
        db.rows("INSERT INTO docs (rowid, e) VALUES (5000, ?)", -stored[1], engine=unaware)
    db.open()
    assert 5000 not in db.candidates(-stored[1])
    db.settle()
    assert db.candidates(-stored[1])[0] == 5000
    assert db.rows("SELECT id FROM _raylite_vector_builds") == [(2,)]


def test_index_in_an_unknown_format_is_searched_exactly_and_built_again(released):
    db, stored = released
    db.tamper(f"UPDATE {VEC1}_config SET val = 9000 WHERE id = 5")
    assert db.candidates(stored[1]) is None
    assert recall(db, stored) == 1
    db.rows("DELETE FROM docs WHERE rowid = 2")
    db.settle()
    assert db.candidates(stored[1])[0] == 1
    assert db.indexes()[0]["problem"] == ""


def test_index_whose_model_has_an_unknown_format_waits_for_training(released):
    db, stored = released
    db.tamper(
        f"UPDATE {VEC1}_model SET val = ?1; UPDATE _raylite_vector_models SET model = ?1",
        *[struct.pack(">6I", 9000, 1, 16, 8, 4, 2)] * 2,
    )
    db.settle()
    assert "format 9000" in db.indexes()[0]["problem"]
    assert recall(db, stored) == 1


def test_list_of_indexes_comes_from_one_snapshot(tmp_path, monkeypatch):
    """The indexer drops the table of requests, perhaps just after a reader has found that table."""
    db, has_table = Database(tmp_path / "db"), catalog.has_table
    db.rows("CREATE TABLE docs (name, e)")
    db.request(VectorIndexRequest("docs", "e", "cosine", DIMENSIONS))
    reader = Engine.open_primary_reader(str(db.path), extensions=READ_CONNECTION_EXTENSIONS)

    def build_after_the_check(connection, name):
        found = has_table(connection, name)
        if connection is reader.connection and name == INDEX_DDL_REQUESTS_TABLE:
            db.settle()
        return found

    monkeypatch.setattr(catalog, "has_table", build_after_the_check)
    with closing(db.engine), closing(reader):
        for is_building in (True, False):
            [(listed,)] = db.rows("SELECT raylite_vector_indexes()", engine=reader)
            assert [one["building"] for one in json.loads(listed)] == [is_building]
