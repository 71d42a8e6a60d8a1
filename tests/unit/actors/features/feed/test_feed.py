"""The change feed on the writer alone, read by the client's decoder."""

import asyncio
import random
import tempfile
import tracemalloc
from contextlib import closing
from types import SimpleNamespace

import msgspec
import pytest
from tests.support.feed_mirror import Mirror

from raylite.actors.features.extensions import WRITE_CONNECTION_EXTENSIONS
from raylite.actors.features.feed.buffer import ChangeFeedBuffer
from raylite.actors.features.feed.recorder import ChangeFeedRecorder
from raylite.actors.features.files.load import apply_uploaded_file
from raylite.actors.features.files.load_state import FileLoadState
from raylite.actors.features.vectors.extension import VectorExtension
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.execution import GroupCommitRolledBack
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT
from raylite.client.execution.results import TimedQueryResponse
from raylite.client.features.feed.settings import read_feed_info
from raylite.client.features.feed.snapshot import take_snapshot
from raylite.client.features.feed.streams import AsyncChanges
from raylite.files.tables.upload import append_table_metadata_trailer
from raylite.protocol import limits
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.errors import (
    ChangeCursorError,
    ConstraintError,
    Interrupted,
    LimitExceeded,
    NoQuorum,
    NotAllowed,
    ParameterError,
    PartlyApplied,
    StatementError,
    StorageFull,
)
from raylite.protocol.features.feed import ALTER_FEED_SQL, CHANGES_TABLE, SETTINGS_TABLE, FeedSettingsChange
from raylite.protocol.features.table_load import (
    CHUNK_LENGTH_FIELD_BYTES,
    STAGING_TABLE_COLUMNS_SQL,
    BulkLoadTarget,
    RowChunk,
    StagingTableRowChunks,
)
from raylite.protocol.features.transfer import TransferFormat
from raylite.protocol.features.vectors import INDEX_DDL_REQUESTS_SCHEMA_SQL
from raylite.protocol.query import Answer, Dialect, Mode, Query, Statement
from raylite.runtime.platform import machine

SECONDS = 60.0


def query(*sql, mode=None, params=(), rows=(), **fields):
    mode = mode or (Mode.RUN if len(sql) == 1 else Mode.BATCH)
    return Query("id", mode, tuple(Statement(one, params, rows) for one in sql), "", SECONDS, **fields)


def count_to(last):
    return f"WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < {last})"


class Writer:
    """An engine whose table t is in the feed. It is also the client's `QueryExecutor`."""

    database_id, config, router = "id", DEFAULT_CONFIG, SimpleNamespace(name="shop")

    def __init__(self, folder):
        self.folder, self.commits, self.steps = folder, 0, 0
        (folder / "db").write_bytes(EMPTY_DATABASE_FILE_CONTENT)
        self.open()
        self.run("CREATE TABLE t (id INTEGER PRIMARY KEY, a UNIQUE)")
        self.alter(tables_to_enable=("t",))

    def open(self):
        self.engine = Engine.open_writer(
            str(self.folder / "db"), self._committed, extensions=WRITE_CONNECTION_EXTENSIONS
        )

    def _committed(self, frames, executions):
        self.commits += 1

    def run(self, *sql, **options):
        execution = self.engine.execute(query(*sql, **options), SECONDS)
        if execution.error is not None:
            raise execution.error
        return execution.results

    def script(self, sql):
        return self.run(sql, mode=Mode.SCRIPT)

    def step(self, sql, mode=Mode.RUN):
        step, self.steps = self.steps, 0 if mode in (Mode.COMMIT, Mode.ROLLBACK) else self.steps + 1
        return self.run(sql, mode=mode, transaction=b"tx", step=step)

    def alter(self, **fields):
        self.run(ALTER_FEED_SQL, params=(msgspec.json.encode(FeedSettingsChange(**fields)).decode(),))

    def load(self, sql):
        (self.folder / "file.sql").write_text(sql)
        load = FileLoadState(self.folder / "file.sql", TransferFormat.SQL, lambda: None)
        return load, apply_uploaded_file(self.engine, load, SECONDS).error

    async def run_query(self, mode, statements, seconds, permit=None):
        execution = self.engine.execute(Query("id", mode, statements, "", SECONDS), SECONDS)
        if execution.error is not None:
            raise execution.error
        return TimedQueryResponse(
            Answer(execution.results, "", "primary", "", primary=True, wrote=False), 1, 0.0
        )

    def changes(self, after=None):
        async def read():
            return [change async for change in AsyncChanges(self, after, follow=False)]

        return asyncio.run(read())

    def summary(self, after=None):
        """Return the operation and the first value of each change. A semicolon ends a transaction."""
        return " ".join(
            f"{one.op}:{next(iter((one.new or one.old or {}).values()), one.table)}{';' * one.ends_transaction}"
            for one in self.changes(after)
        )

    def info(self):
        return asyncio.run(read_feed_info(self))

    def mirror(self):
        async def take():
            return await Mirror.of_async(await take_snapshot(self, (), None))

        return asyncio.run(take())

    def check(self, mirror):
        for change in self.changes(mirror.cursor):
            mirror.apply(change)
        assert sorted(mirror.columns) == sorted(self.info().tables)
        for table in mirror.columns:
            [found] = self.run(f'SELECT * FROM "{table}"')
            mirror.check(table, [dict(zip(found.columns, row, strict=True)) for row in found.rows])


@pytest.fixture
def db(tmp_path):
    writer = Writer(tmp_path)
    yield writer
    writer.engine.close()


def test_each_kind_of_query_is_one_commit_and_one_transaction(db):
    before = db.commits
    assert db.run("INSERT INTO t VALUES (1, 'a'), (2, 'b')")[0].meta.changed_db
    db.run("UPDATE t SET a = 'c' WHERE id = 1", "DELETE FROM t WHERE id = 2")
    db.run("INSERT INTO t (id) VALUES (?)", mode=Mode.MANY, rows=((3,), (4,), (5,)))
    assert not db.run("DELETE FROM t WHERE id = 99")[0].meta.changed_db
    assert db.commits - before == 3
    assert db.summary() == "insert:1 insert:2; update:1 delete:2; insert:3 insert:4 insert:5;"
    update = db.changes()[2]
    assert (update.table, update.old, update.new) == ("t", {"id": 1, "a": "a"}, {"id": 1, "a": "c"})


def write_in_transaction(db):
    db.step("INSERT INTO t (id) VALUES (1)")
    db.step("COMMIT", Mode.COMMIT)


def write_in_calls(db):
    db.step("SELECT 1")
    for row_id in (1, 2):
        db.engine.begin_subtransaction(query("SELECT 1"))
        db.step(f"INSERT INTO t (id) VALUES ({row_id})")
        db.engine.end_subtransaction(keep=row_id == 1)
    db.step("COMMIT", Mode.COMMIT)


def write_in_table_load(db):
    chunk = msgspec.msgpack.encode(RowChunk(("id",), [1]))
    (db.folder / "rows").write_bytes(len(chunk).to_bytes(CHUNK_LENGTH_FIELD_BYTES) + chunk)
    append_table_metadata_trailer(db.folder / "rows", BulkLoadTarget("t", {"id": "INTEGER"}))
    assert (
        apply_uploaded_file(
            db.engine, FileLoadState(db.folder / "rows", TransferFormat.ROWS, lambda: None), SECONDS
        ).error
        is None
    )


def write_in_index_step(db):
    """The real indexer writes only tables that cannot join the feed."""
    vectors = db.engine.get_extension(VectorExtension)
    vectors._indexer.run_maintenance_step = lambda: (
        not db.engine.connection.execute("INSERT INTO t (id) VALUES (1)")
    )
    assert vectors.run_index_maintenance_step(SECONDS, None).error is None


WRITES = {
    "query": lambda db: db.run("INSERT INTO t (id) VALUES (1)"),
    "batch": lambda db: db.run("SELECT 1", "INSERT INTO t (id) VALUES (1)"),
    "group": lambda db: db.engine.execute_group_commit([query("INSERT INTO t (id) VALUES (1)")], SECONDS),
    "script": lambda db: db.script("INSERT INTO t (id) VALUES (1)"),
    "transaction": write_in_transaction,
    "call": write_in_calls,
    "import": lambda db: db.load("INSERT INTO t (id) VALUES (1)"),
    "table load": write_in_table_load,
    "index step": write_in_index_step,
}


@pytest.mark.parametrize("kind", WRITES)
def test_every_kind_of_write_reaches_the_feed_through_the_engines_transaction(db, kind, monkeypatch):
    """The feed has just been switched on, so a write that skips `before_write` is not recorded."""
    commit, commits, before = Engine._commit, [], db.commits
    monkeypatch.setattr(Engine, "_commit", lambda engine: commits.append(commit(engine)))
    WRITES[kind](db)
    assert (len(commits), db.commits - before) == (1, 1)
    assert db.summary() == "insert:1;"


def test_group_commit_keeps_transactions_apart_and_forgets_a_rollback(db):
    inserts = [query(f"INSERT INTO t VALUES ({n}, {n})") for n in (1, 2)]
    with pytest.raises(GroupCommitRolledBack):
        db.engine.execute_group_commit([*inserts, query("INSERT INTO t VALUES (3, 3), (4, 1)")], SECONDS)
    before = db.commits
    db.engine.execute_group_commit(inserts, SECONDS)
    assert (db.summary(), db.commits - before) == ("insert:1; insert:2;", 1)


def test_interactive_transaction_follows_savepoints_and_failed_statements(db):
    for sql in ("INSERT INTO t VALUES (1, 1)", "SAVEPOINT s", "INSERT INTO t VALUES (2, 2)", "ROLLBACK TO s"):
        db.step(sql)
    with pytest.raises(ConstraintError):
        db.step("INSERT OR FAIL INTO t VALUES (3, 3), (4, 1)")
    db.step("INSERT INTO t VALUES (5, 5)")
    db.step("COMMIT", Mode.COMMIT)
    db.step("DELETE FROM t")
    db.step("ROLLBACK", Mode.ROLLBACK)
    assert db.summary() == "insert:1 insert:5;"


@pytest.mark.parametrize("change", ["ADD COLUMN b", "RENAME TO u", "RENAME a TO b"])
def test_schema_change_that_is_rolled_back_leaves_the_old_definition(db, change):
    mirror = db.mirror()
    for sql in ("SAVEPOINT s", f"ALTER TABLE t {change}", "ROLLBACK TO s", "INSERT INTO t VALUES (1, 1)"):
        db.step(sql)
    db.step("COMMIT", Mode.COMMIT)
    with pytest.raises(StatementError):
        db.run(f"ALTER TABLE t {change}", "SELECT nothing")
    db.run("INSERT INTO t VALUES (2, 2)")
    db.check(mirror)
    assert db.summary() == "insert:1; insert:2;"


def test_script_commits_each_statement_with_its_changes(db):
    db.run("CREATE TABLE child (t REFERENCES t)")
    script = """
        INSERT INTO t VALUES (1, ';'); PRAGMA foreign_keys=OFF; INSERT INTO child VALUES (7);
        CREATE TRIGGER copy AFTER INSERT ON child BEGIN INSERT INTO t (id) VALUES (new.t); SELECT 1; END;
        INSERT INTO child VALUES (2); -- comment
        INSERT INTO t VALUES (3, 3), (4, 3); INSERT INTO t VALUES (5, 5)
    """
    with pytest.raises(PartlyApplied, match="Statement 6 failed"):
        db.script(script)
    with pytest.raises(PartlyApplied, match="Statement 2 failed"):
        db.script("INSERT INTO t VALUES (6, 6); NONSENSE")
    assert len(db.script("INSERT INTO t VALUES (7, 7);; VACUUM; /* end */")) == 2
    assert db.summary() == "insert:1; insert:2; insert:6; insert:7;"


def test_sql_file_is_one_transaction_and_reports_only_its_own_rows(db):
    assert db.load("INSERT INTO t VALUES (8, 8); INSERT INTO t VALUES (9, 8)")[1] is not None
    load, error = db.load("INSERT INTO t VALUES (1, 1); ALTER TABLE t ADD b; INSERT INTO t VALUES (2, 2, 2);")
    assert (error, load.changed_row_count, load.last_row_id) == (None, 2, 2)
    assert db.summary() == "insert:1 schema:t insert:2;"


def test_staged_load_records_the_target_and_never_the_staging_table(db):
    staging, chunk = "_raylite_staging_0", msgspec.msgpack.encode(RowChunk(("id",), [1, 2]))
    db.script(f"DROP TABLE t; CREATE TABLE {staging} {STAGING_TABLE_COLUMNS_SQL}")
    db.run(f"INSERT INTO {staging} (attempt, number, chunk) VALUES ('first', 0, ?)", params=(chunk,))
    with pytest.raises(NotAllowed, match="internal table"):
        db.alter(tables_to_enable=(staging,))
    append_table_metadata_trailer(
        db.folder / "rows",
        BulkLoadTarget("t", {"id": "INTEGER"}, StagingTableRowChunks(staging, {"first": 1})),
    )
    assert (
        apply_uploaded_file(
            db.engine, FileLoadState(db.folder / "rows", TransferFormat.ROWS, lambda: None), SECONDS
        ).error
        is None
    )
    assert db.summary() == "schema:t; schema:t insert:1 insert:2;"


def test_delete_without_where_is_recorded_although_it_was_compiled_before(db):
    db.run("CREATE TABLE u (n)")
    db.alter(tables_to_disable=("t",))
    for _ in range(2):
        db.run("DELETE FROM u")
    db.run("INSERT INTO u VALUES (1), (2)")
    db.alter(tables_to_enable=("u",))
    db.run("DELETE FROM u")
    assert db.summary() == "delete:1 delete:2;"


def test_replace_cascades_and_triggers_are_recorded_in_order(db):
    db.script("""
        CREATE TABLE child (name TEXT PRIMARY KEY, t REFERENCES t ON DELETE CASCADE) WITHOUT ROWID;
        CREATE TABLE log (what TEXT PRIMARY KEY);
        CREATE TRIGGER note AFTER DELETE ON child BEGIN INSERT INTO log VALUES (NULL); END;
        INSERT INTO t VALUES (1, 'a'); INSERT INTO child VALUES ('x', 1)
    """)
    db.alter(tables_to_enable=("child", "LOG"))
    cursor = db.info().cursor
    db.run("REPLACE INTO t VALUES (2, 'a')")
    assert db.summary(cursor) == "delete:1 delete:x insert:None insert:2;"


def test_or_fail_keeps_no_row_without_its_change(db):
    with pytest.raises(ConstraintError):
        db.run("INSERT OR FAIL INTO t VALUES (1, 1), (2, 1)")
    assert (db.run("SELECT * FROM t")[0].rows, db.summary()) == ([], "")


@pytest.mark.parametrize("dialect", Dialect)
def test_failed_commit_of_a_lone_statement_is_an_ordinary_error(db, dialect):
    db.run("CREATE TABLE child (t REFERENCES t DEFERRABLE INITIALLY DEFERRED)")
    db.alter(tables_to_enable=("child",))
    with pytest.raises(ConstraintError):
        db.run("INSERT INTO child VALUES (1)", dialect=dialect)
    assert db.summary() == ""


def test_virtual_generated_column_is_rejected_and_a_stored_one_is_recorded(db):
    db.script("CREATE TABLE v (a, b AS (a + 1)); CREATE TABLE s (a, b AS (a + 1) STORED)")
    with pytest.raises(NotAllowed, match="VIRTUAL generated column 'b'"):
        db.alter(tables_to_enable=("s", "v"))
    assert db.info().tables == ("t",)
    add = "ALTER TABLE t ADD COLUMN b AS (id + 1)"
    for run in (db.run, db.script, db.step):
        with pytest.raises(NotAllowed, match="VIRTUAL"):
            run(add)
    db.step("INSERT INTO t VALUES (1, 1)")
    db.step("COMMIT", Mode.COMMIT)
    assert isinstance(db.load(add)[1], NotAllowed)
    db.alter(tables_to_enable=("s",))
    db.run("INSERT INTO s VALUES (1)")
    assert [one.new for one in db.changes()] == [{"id": 1, "a": 1}, {"a": 1, "b": 2}]


def test_invalid_utf8_rolls_back_its_statement(db):
    for run in (db.run, db.script):
        with pytest.raises(NotAllowed, match="not valid UTF-8"):
            run("INSERT INTO t VALUES (1, 'a'), (2, CAST(x'ff' AS TEXT))")
    db.run("INSERT INTO t VALUES (3, x'ff')")
    assert (db.run("SELECT id FROM t")[0].rows, db.summary()) == ([(3,)], "insert:3;")


def test_schema_changes_let_a_consumer_rebuild_the_table(db):
    mirror = db.mirror()
    for sql in (
        "INSERT INTO t VALUES (1, 'a'), (2, 9e999)",
        "ALTER TABLE t ADD COLUMN price REAL DEFAULT 5",
        "ALTER TABLE t ADD COLUMN note",
        "UPDATE t SET note = x'00' WHERE id = 1",
        "ALTER TABLE t RENAME COLUMN note TO remark",
        "ALTER TABLE t DROP COLUMN price",
        "CREATE INDEX remarks ON t (remark)",
        "ALTER TABLE t RENAME TO u",
        "DELETE FROM u WHERE id = 2",
        "CREATE TABLE T AS SELECT id FROM u",
        "DROP TABLE u",
        "CREATE VIEW u AS SELECT 1",
    ):
        db.run(sql)
        db.check(mirror)
    rename = next(one for one in db.changes() if one.table == "u")
    assert (rename.op, rename.sql, rename.old["name"]) == ("schema", "ALTER TABLE t RENAME TO u", "t")
    assert (rename.new["columns"], rename.new["primary_key"]) == (["id", "a", "remark"], ["id"])
    assert (db.info().tables, db.info().absent) == (("T",), ("u",))


@pytest.mark.slow
@pytest.mark.parametrize("declared", ["REAL", "INTEGER", "NUMERIC", "TEXT", "BLOB"])
def test_default_of_a_copied_row_has_the_type_that_sql_reads(db, declared):
    defaults = ["7", "-7", "7.0", "7.5", "'7'", "'7.0'", "'x'", "x'07'", "TRUE", "9007199254740993"]
    columns = [f"c{number} {declared} DEFAULT {default}" for number, default in enumerate(defaults)]
    db.script("CREATE TABLE old (id); INSERT INTO old VALUES (1)")
    db.run(*(f"ALTER TABLE old ADD {column}" for column in columns))
    db.run(f"CREATE TABLE new (id, {', '.join(columns)})")
    db.alter(tables_to_enable=("new",))
    mirror = db.mirror()
    for statement in ("INSERT INTO new SELECT * FROM old", "UPDATE new SET id = 2", "DELETE FROM new"):
        db.run(statement)
        db.check(mirror)


@pytest.mark.parametrize("options", ["", "WITHOUT ROWID"])
def test_copied_row_that_predates_a_column_has_its_default(db, options):
    db.script(f"""
        CREATE TABLE old (a UNIQUE, id TEXT, PRIMARY KEY (id COLLATE NOCASE)) {options};
        INSERT INTO old VALUES (1, 'a'), (2, 'b');
        ALTER TABLE old ADD price REAL DEFAULT 7; ALTER TABLE old ADD note;
        INSERT INTO old VALUES (3, 'c', NULL, NULL);
        CREATE TABLE new (a UNIQUE, id TEXT, price REAL DEFAULT 7, note, PRIMARY KEY (id COLLATE NOCASE)) {options}
    """)
    db.alter(tables_to_enable=("new",))
    mirror, copy = db.mirror(), "INSERT INTO new SELECT * FROM old"
    with pytest.raises(StatementError):
        db.run(copy, "SELECT nothing")
    db.run(copy)
    assert [one.new["price"] for one in db.changes()] == [7.0, 7.0, None]
    db.run("REPLACE INTO new VALUES (4, 'd', NULL, NULL), (4, 'e', NULL, NULL), (5, 'E', NULL, NULL)")
    db.run("DELETE FROM old WHERE a = 3", "DELETE FROM new", copy, "ALTER TABLE new RENAME TO newer")
    db.check(mirror)


def test_vector_indexer_does_not_revive_a_definition_that_was_rolled_back(db):
    db.run(INDEX_DDL_REQUESTS_SCHEMA_SQL)  # the indexer drops this table, which is one schema change
    with pytest.raises(StatementError):
        db.run("ALTER TABLE t RENAME TO u", "SELECT nothing")
    assert db.engine.get_extension(VectorExtension).run_index_maintenance_step(SECONDS, None).error is None
    db.run("INSERT INTO t VALUES (1, 1)")
    assert db.summary() == "insert:1;"


def test_migration_that_rebuilds_a_table_does_not_end_its_feed(db):
    db.run("INSERT INTO t VALUES (1, 1)")
    db.run(
        "CREATE TABLE new_t (id, b)", "INSERT INTO new_t SELECT * FROM t", "DROP TABLE t",
        "ALTER TABLE new_t RENAME TO t", "INSERT INTO t VALUES (2, 2)",
    )  # fmt: skip
    assert db.summary() == "insert:1; schema:t schema:t insert:1 insert:2;"


def test_table_without_a_primary_key_is_rebuilt_across_vacuum(db):
    db.script("CREATE TABLE bag (n); INSERT INTO bag VALUES (1), (2), (2), (3)")
    db.alter(tables_to_enable=("bag",))
    mirror = db.mirror()
    db.script("DELETE FROM bag WHERE rowid < 3; VACUUM")
    db.run("UPDATE bag SET n = 4 WHERE n = 2")
    db.check(mirror)
    assert mirror.applied == 3


def test_counters_do_not_show_the_feeds_own_writes(db):
    counters = "SELECT changes(), total_changes(), last_insert_rowid()"
    [inserted] = db.run(f"{count_to(29)} INSERT INTO t (id) SELECT n FROM c")
    assert (inserted.meta.changes, inserted.meta.rows_written, inserted.meta.last_row_id) == (29, 29, 29)
    assert db.run(counters, dialect=Dialect.D1)[0].rows == [(29, 29, 29)]
    db.alter(keep_bytes=0)
    assert db.run(counters, dialect=Dialect.D1)[0].rows == [(29, 29, 29)]
    assert db.engine.last_rowid_and_change_counts == (29, 29, 29)
    db.run("DELETE FROM t WHERE id < 0")
    assert db.run(counters, dialect=Dialect.D1)[0].rows == [(0, 29, 29)]
    db.run("DELETE FROM t WHERE id = 1")
    assert db.run(counters, dialect=Dialect.D1)[0].rows == [(1, 30, 29)]


def test_full_text_index_stays_out_of_the_feed(db):
    db.script("""
        CREATE VIRTUAL TABLE words USING fts5(a); CREATE VIEW everything AS SELECT * FROM t;
        CREATE TRIGGER index_it AFTER INSERT ON t BEGIN INSERT INTO words VALUES (new.a); END
    """)
    for name, kind in (("words", "a virtual table"), ("words_data", "part of"), ("everything", "a view")):
        with pytest.raises(NotAllowed, match=kind):
            db.alter(tables_to_enable=(name,))
    db.run("INSERT INTO t VALUES (1, 'hello')")
    assert (db.summary(), db.run("SELECT a FROM words('hello')")[0].rows) == ("insert:1;", [("hello",)])


@pytest.mark.slow
def test_huge_update_needs_bounded_memory_and_can_be_resumed_anywhere(db):
    db.script(f"CREATE TABLE big (n, pad); {count_to(600)} INSERT INTO big SELECT n, zeroblob(10000) FROM c")
    db.alter(tables_to_enable=("big",))
    tracemalloc.start()
    try:
        db.run("UPDATE big SET n = -n")
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 8 * limits.MAX_CHANGE_FEED_ROW_BYTES < db.info().size_bytes / 5
    changes = db.changes()
    assert [one.new["n"] for one in changes] == [-n for n in range(1, 601)]
    assert [one for one in changes if one.ends_transaction] == changes[-1:]
    for index in (575, 584, 585, 599):
        assert db.changes(changes[index].cursor) == changes[index + 1 :]
    assert sorted(one.name for one in db.folder.iterdir()) == ["db", "db-shm", "db-wal"]


def test_change_that_is_larger_than_a_page_is_split(db):
    value = random.Random(1).randbytes(limits.CHANGE_FEED_BYTES_PER_READ + 1)
    db.run("CREATE TABLE big (n, pad)")
    db.alter(tables_to_enable=("big",))
    db.run("INSERT INTO big VALUES (1, 1), (2, ?1), (3, ?1), (4, 4)", params=(value,))
    changes = db.changes()
    assert [one.new["pad"] for one in changes] == [1, value, value, 4]
    assert db.changes(changes[1].cursor) == changes[2:]
    assert db.run(f"SELECT max(length(body)) FROM {CHANGES_TABLE}")[0].rows == [
        (limits.MAX_CHANGE_FEED_ROW_BYTES,)
    ]


def test_full_disk_under_the_buffer_rolls_back(db, monkeypatch):
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda dir: open("/dev/full", "r+b"))  # noqa: SIM115
    with pytest.raises(StorageFull, match="change feed"):
        db.run(f"{count_to(5)} INSERT INTO t SELECT n, randomblob(200000) FROM c")
    db.run("INSERT INTO t VALUES (9, 9)")
    assert (db.run("SELECT id FROM t")[0].rows, db.summary()) == ([(9,)], "insert:9;")


def test_feed_of_a_full_database_can_be_trimmed(db):
    db.run("INSERT INTO t VALUES (1, 0)")
    db.engine.internal_sql_runner.execute(f"PRAGMA max_page_count={db.engine.page_count + 2}")
    for write in (lambda: db.run("UPDATE t SET a = 1"), lambda: db.alter(keep_seconds=3600)):
        with pytest.raises(StorageFull):
            [write() for _ in range(1000)]
    cursor = db.info().cursor
    db.alter(keep_bytes=0)
    db.alter(keep_bytes=1000)
    db.run("DELETE FROM t")
    assert db.summary(cursor) == "delete:1;"


def test_cancellation_stops_a_long_flush(db, monkeypatch):
    parts = ChangeFeedBuffer.encoded_record_parts

    def interrupted(buffer):
        db.engine.interrupt()  # SQLite forgets this, because no statement is running
        return parts(buffer)

    monkeypatch.setattr(ChangeFeedBuffer, "encoded_record_parts", interrupted)
    with pytest.raises(Interrupted):
        db.run(f"{count_to(3)} INSERT INTO t SELECT n, randomblob(200000) FROM c")
    assert (db.run("SELECT id FROM t")[0].rows, db.summary()) == ([], "")


def test_write_path_that_does_not_flush_cannot_commit(db, monkeypatch):
    monkeypatch.setattr(ChangeFeedRecorder, "after_write", lambda self: None)
    with pytest.raises(ConstraintError):
        db.run("INSERT INTO t VALUES (1, 1)")
    assert db.run("SELECT * FROM t")[0].rows == []


def test_size_limit_trims_whole_transactions_and_rejects_their_cursors(db):
    db.alter(keep_bytes=2000)
    db.run("INSERT INTO t (id) VALUES (1), (2)")
    first = db.changes()
    for n in range(3, 100):
        db.run(f"INSERT INTO t (id) VALUES ({n})")
    kept = [one.new["id"] for one in db.changes()]
    assert kept == [*range(kept[0], 100)]
    assert 1500 < db.info().size_bytes <= 2000
    for change in first:
        with pytest.raises(ChangeCursorError, match="trimmed"):
            db.changes(change.cursor)
    db.step("INSERT INTO t VALUES (100, zeroblob(3000))")
    db.step("INSERT INTO t (id) VALUES (101)")
    db.step("COMMIT", Mode.COMMIT)
    assert db.summary() == "insert:100 insert:101;"
    db.alter(keep_bytes=1000)  # only the first row of that transaction has to go
    assert db.summary() == ""


def test_age_limit_spares_the_consumer_that_has_missed_nothing(db, monkeypatch):
    db.run("INSERT INTO t (id) VALUES (1), (2)")
    inside, last = db.changes()
    db.alter(keep_seconds=3600)
    now = machine.wall_us()
    monkeypatch.setattr(machine, "wall_us", lambda: now + 3500 * 10**6)
    db.run("INSERT INTO t (id) VALUES (3)")
    assert db.summary() == "insert:1 insert:2; insert:3;"
    monkeypatch.setattr(machine, "wall_us", lambda: now + 3700 * 10**6)
    db.run("INSERT INTO t (id) VALUES (4)")
    assert db.summary() == db.summary(last.cursor) == "insert:3; insert:4;"
    with pytest.raises(ChangeCursorError, match="trimmed"):
        db.changes(inside.cursor)


def test_small_write_trims_only_a_part_of_a_large_backlog(db, monkeypatch):
    for n in range(10):
        db.run(f"INSERT INTO t VALUES ({n}, randomblob(200000))")
    later = machine.wall_us() + int(2e6 * limits.FEED_KEEP_SECONDS)
    monkeypatch.setattr(machine, "wall_us", lambda: later)
    sizes = [db.info().size_bytes]
    for n in range(10, 16):
        db.run(f"INSERT INTO t (id) VALUES ({n})")
        sizes.append(db.info().size_bytes)
    assert 0 < sizes[0] - sizes[1] <= limits.FEED_EXTRA_TRIM_BYTES_PER_WRITE
    assert sizes[-1] < 1000


def test_disabling_keeps_the_history_and_enabling_again_marks_the_gap(db):
    db.run("INSERT INTO t (id) VALUES (1)")
    db.alter(tables_to_disable=("t",))
    db.run("INSERT INTO t (id) VALUES (2)")
    assert db.summary() == "insert:1;"
    for _ in range(2):
        db.alter(tables_to_enable=("t",))
    db.engine.close()
    db.open()
    db.run("INSERT INTO t (id) VALUES (3)")
    assert db.summary() == "insert:1; gap:t; insert:3;"


def test_feed_without_tables_runs_no_statement_of_its_own(db, monkeypatch):
    db.alter(tables_to_disable=("t",))
    db.run("INSERT INTO t (id) VALUES (1)")
    for method in ("execute", "execute_with_params"):
        monkeypatch.setattr(db.engine.internal_sql_runner, method, None)
    monkeypatch.setattr(
        db.engine.get_extension(ChangeFeedRecorder), "_correctors", None
    )  # the hook would raise
    db.run("INSERT INTO t (id) VALUES (2)")
    db.run("DELETE FROM t")


@pytest.mark.parametrize(
    "sql",
    [
        f"INSERT INTO {CHANGES_TABLE} (position) VALUES (999)",
        f"UPDATE {SETTINGS_TABLE.upper()} SET settings = ''",
        f"DELETE FROM {CHANGES_TABLE}",
        f"DROP TABLE {CHANGES_TABLE}",
        f"ALTER TABLE {SETTINGS_TABLE} RENAME TO mine",
        f"CREATE INDEX mine ON {CHANGES_TABLE} (txn)",
        f"CREATE TRIGGER mine AFTER INSERT ON {CHANGES_TABLE} BEGIN SELECT 1; END",
        "DELETE FROM trap",
    ],
)
def test_sql_cannot_change_the_feed(db, sql):
    db.script(
        f"CREATE TABLE trap (n); CREATE TRIGGER wipe AFTER DELETE ON trap BEGIN DELETE FROM {CHANGES_TABLE}; END"
    )
    with pytest.raises((NotAllowed, StatementError), match=r"not allowed|may not be|system table"):
        db.run(sql)


def test_trimming_runs_no_foreign_key_action(db):
    db.run(f"CREATE TABLE pin (position REFERENCES {CHANGES_TABLE} ON DELETE CASCADE)")
    db.run("INSERT INTO pin VALUES (0)", "INSERT INTO t (id) VALUES (1)")
    db.alter(keep_bytes=0)
    assert (db.summary(), db.run("SELECT * FROM pin")[0].rows) == ("", [(0,)])
    assert db.run("PRAGMA foreign_keys")[0].rows == [(1,)]


def test_sql_over_http_is_recorded_but_cannot_read_or_configure_the_feed(db):
    read = f"SELECT body FROM {CHANGES_TABLE}"
    db.run(read)
    db.run("INSERT INTO t (id) VALUES (1)", "CREATE VIEW peek AS " + read, dialect=Dialect.D1)
    db.run("CREATE TABLE copy (settings TEXT)")
    for sql in (read, "SELECT * FROM peek", f"INSERT INTO copy SELECT * FROM {SETTINGS_TABLE}"):
        with pytest.raises(NotAllowed, match="over HTTP"):
            db.run(sql, dialect=Dialect.D1)
    with pytest.raises(StatementError, match="syntax"):
        db.run(ALTER_FEED_SQL, params=('{"tables_to_disable": ["t"]}',), dialect=Dialect.D1)
    db.run("VACUUM")
    assert db.summary() == "insert:1;"


def test_bad_settings_change_nothing(db, monkeypatch):
    before = db.info()
    for params in ((), (None,), ('{"keep_bytes": -1}',), ('{"tables_to_enable": [1]}',)):
        with pytest.raises(ParameterError):
            db.run(ALTER_FEED_SQL, params=params)
    for fields in ({"tables_to_enable": ("nothing",)}, {"tables_to_disable": ("t", "nothing")}):
        with pytest.raises(StatementError, match="no such table: nothing"):
            db.alter(**fields)
    refusal = NoQuorum("shop", 2, 3)
    assert (
        db.engine.execute(
            query(ALTER_FEED_SQL, params=('{"tables_to_disable": ["t"]}',)), SECONDS, refusal
        ).error
        is refusal
    )
    db.run("CREATE TABLE u (n)")
    monkeypatch.setattr(limits, "FEED_TABLES", 1)
    with pytest.raises(LimitExceeded):
        db.alter(tables_to_enable=("u",))
    assert db.info() == before


def test_tables_of_a_statement_come_from_the_state_of_its_select(db):
    db.script("CREATE TABLE u (x); INSERT INTO t VALUES (1, 1); INSERT INTO u VALUES (1)")
    later = []

    def open_with_first_batch(first):
        db.run("UPDATE u SET x = 2", "UPDATE t SET a = 2")

    sink = SimpleNamespace(
        check_free_space=lambda _: None,
        raise_if_closed=lambda: None,
        open_with_first_batch=open_with_first_batch,
        store_next_batch=lambda rows, is_last: later.extend(rows),
    )
    statement = Statement("SELECT a FROM t", batch_bytes=1, tables=("t", "u"))
    with closing(Engine.open_primary_reader(str(db.folder / "db"))) as reader:
        execution = reader.execute(Query("id", Mode.RUN, (statement,), "", SECONDS), SECONDS, sink=sink)
    assert [*execution.results[0].rows, *later] == [(1,), (), (1, 1), (), (1,)]


def test_snapshot_starts_again_if_a_column_changes_meanwhile(db, monkeypatch):
    db.run("INSERT INTO t VALUES (1, 2)")
    ask, migrations = db.run_query, ["ALTER TABLE t RENAME a TO b", "ALTER TABLE t ADD c"]

    async def migrate_first(mode, statements, seconds, permit=None):
        if mode is Mode.RUN and migrations:
            db.run(migrations.pop())
        return await ask(mode, statements, seconds)

    monkeypatch.setattr(db, "run_query", migrate_first)
    mirror = db.mirror()
    assert (mirror.rows("t"), db.changes(mirror.cursor)) == ([{"id": 1, "b": 2, "c": None}], [])
