"""The import of a SQLite file has the same outcome whatever the file's page size."""

import sqlite3
from contextlib import closing
from itertools import count

import pytest
from tests.services.client.features.files.unusual_states import BY_FILE, BY_SQL, TABLE, application_file

import raylite
from raylite.actors.storage.wal_format import PAGE_SIZE

VECTORS = """CREATE TABLE song (id INTEGER PRIMARY KEY, e F32_BLOB(2));
    INSERT INTO song VALUES (1, x'0000803f00000000'), (2, x'000000000000803f');
    CREATE TABLE libsql_vector_meta_shadow (name TEXT PRIMARY KEY, metadata BLOB) WITHOUT ROWID;
    INSERT INTO libsql_vector_meta_shadow VALUES ('near', x''); CREATE TABLE near_shadow (a);
    CREATE INDEX near ON song (libsql_vector_idx(e, 'metric=l2'));"""
EDIT = "PRAGMA writable_schema = ON; UPDATE sqlite_master SET sql = '{}' WHERE name = 'w'"
ACCEPTED = {
    "libSQL's vector index": VECTORS,
    "partial vector index": VECTORS.removesuffix(";") + " WHERE id > 1",
    "missing function in a default": "CREATE TABLE w (a DEFAULT (app()))",
    "missing function in a stored column": "CREATE TABLE w (a, b AS (app(a)) STORED); INSERT INTO w VALUES (1)",
    "missing function in a view": "CREATE VIEW w AS SELECT app(a) FROM t",
    "missing function in a trigger": "CREATE TRIGGER w AFTER INSERT ON t BEGIN SELECT app(1); END",
    "gaps in rowids": "INSERT INTO t (rowid, a) VALUES (7, 'y'), (90, 'z'); DELETE FROM t WHERE a = 'x'",
    "text in double quotes": 'CREATE TABLE w (a CHECK (a != "no")); CREATE INDEX i ON w (a) WHERE a = "yes"',
    "statistics": "CREATE INDEX i ON t (a); ANALYZE",
    "sequence": "CREATE TABLE w (a INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO w VALUES (9); DELETE FROM w",
    "JSON in an index": "CREATE TABLE w (a); CREATE INDEX i ON w (a ->> 'b'); INSERT INTO w VALUES ('{\"b\": 1}')",
    "orphan": "CREATE TABLE p (a PRIMARY KEY); CREATE TABLE w (a REFERENCES p); INSERT INTO w VALUES (1)",
    "reserved name": "PRAGMA writable_schema = ON; CREATE TABLE sqlite_own (a); INSERT INTO sqlite_own VALUES (1)",
    **BY_FILE,
    **BY_SQL,
}
REFUSED = {
    "missing function in an index": "CREATE INDEX i ON t (app(a))",
    "missing function in a check": "CREATE TABLE w (a CHECK (app(a))); INSERT INTO w VALUES (1)",
    "missing collation in an index": "CREATE INDEX i ON t (a COLLATE app); INSERT INTO t VALUES ('a'), ('z')",
    "missing collation in a key": """CREATE TABLE w (a COLLATE app PRIMARY KEY) WITHOUT ROWID;
        INSERT INTO w VALUES ('a'), ('b')""",
    "missing function in a virtual column": "CREATE TABLE w (a, b AS (app(a))); INSERT INTO w VALUES (1)",
    "unknown metric": VECTORS.replace("l2", "dot"),
    "NULL in a NOT NULL column": "CREATE TABLE w (a); INSERT INTO w VALUES (NULL); "
    + EDIT.format("CREATE TABLE w (a NOT NULL)"),
}
_numbers = count()


@pytest.fixture(scope="module", autouse=True)
def system():
    with raylite.local(placement="shared"):
        yield


def outcome(folder, page_size, script, replace=(b"", b"")):
    """Return the error of an import, or the imported schema, rows and vector indexes."""
    (folder := folder / str(page_size)).mkdir()
    path = application_file(folder, f"PRAGMA page_size = {page_size}; {TABLE} {script}")
    with closing(sqlite3.connect(path)) as file:
        assert file.execute("PRAGMA page_size").fetchone() == (page_size,)
    path.write_bytes(path.read_bytes().replace(*replace))
    db = raylite.connect(f"d{next(_numbers)}", create=True)
    try:
        db.import_file(path)
    except raylite.Error as error:
        return type(error), error.summary
    schema = db.execute("SELECT name, hex(sql), rootpage > 0 FROM sqlite_schema ORDER BY 1").rows
    schema = [
        one for one in schema if "_raylite_vector_" not in one[0]
    ]  # an index is built in the background
    tables = [name for name, _, is_stored in schema if is_stored and name in ("w", "song", "sqlite_sequence")]
    queries = ["PRAGMA user_version", "SELECT rowid, * FROM t", *(f"SELECT * FROM {one}" for one in tables)]
    if "song" in tables:
        queries.append("SELECT id FROM vector_top_k('near', '[0, 1]', 1)")
    return [schema, *(one.rows for one in db.batch(queries))]


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("case", ACCEPTED)
def test_file_is_imported_with_any_page_size(case, tmp_path):
    usual, small, large = (outcome(tmp_path, size, ACCEPTED[case]) for size in (PAGE_SIZE, 512, 8192))
    assert isinstance(usual, list), usual
    assert small == large == usual


@pytest.mark.slow
@pytest.mark.parametrize("case", REFUSED)
def test_file_is_refused_for_the_same_reason_with_any_page_size(case, tmp_path):
    usual, large = (outcome(tmp_path, size, REFUSED[case]) for size in (PAGE_SIZE, 8192))
    assert usual[0] is raylite.ParameterError
    assert large == usual


@pytest.mark.slow
def test_schema_in_another_encoding_is_imported_with_any_page_size(tmp_path):
    script = "CREATE TABLE w (a /* cafe */); CREATE INDEX i ON t (a /* cafe */)"
    usual, large = (outcome(tmp_path, size, script, (b"cafe", b"caf\xe9")) for size in (PAGE_SIZE, 8192))
    assert isinstance(usual, list), usual
    assert large == usual


@pytest.mark.slow
def test_missing_collation_of_invalid_text_is_explained(tmp_path):
    script = "CREATE TABLE w (a); INSERT INTO w VALUES (CAST(x'ff' AS TEXT)), ('a'); CREATE INDEX i ON w (a);"
    kind, summary = outcome(tmp_path, 8192, script + EDIT.format("CREATE TABLE w (a COLLATE app)"))
    assert kind is raylite.ParameterError
    assert "needs a collation" in summary
