"""A SQL export that was cut is refused on every path, and files without marks still import."""

import gzip
import io
import sqlite3
from contextlib import closing

import pytest
from tests.support.local_cli import cli, refusal

import raylite
from raylite.protocol.sql.splitting import EXPORT_END_MARK, EXPORT_START_MARK, read_sql_file_statements

SCHEMA = f"""
CREATE TABLE t (a INTEGER PRIMARY KEY AUTOINCREMENT, b
{EXPORT_END_MARK}
{EXPORT_START_MARK}
);
CREATE TRIGGER tr AFTER DELETE ON t BEGIN SELECT 1; END;
INSERT INTO t VALUES (1, 'Zoë; 😀'), (2, '{EXPORT_END_MARK}');
"""
ROWS = [(1, "Zoë; 😀"), (2, EXPORT_END_MARK)]


@pytest.fixture(scope="module")
def export(tmp_path_factory):
    with raylite.local():
        source, path = raylite.connect("source", create=True), tmp_path_factory.mktemp("export") / "a.sql"
        source.exec(SCHEMA)
        source.export(path)
        yield path.read_bytes()


@pytest.fixture
def copy(export):
    database = raylite.connect("copy", create=True)
    database.exec("DROP TABLE IF EXISTS t; DROP TABLE IF EXISTS d1_migrations")
    return database


def is_empty(database):
    return not database.execute("SELECT 1 FROM sqlite_schema WHERE name = 't'").rows


def without_last_row(export):
    return export[: export.rindex(b'INSERT INTO "t"')]


@pytest.mark.slow
def test_cut_at_any_byte_is_reported_as_truncation(export):
    for size in range(1, len(export.rstrip())):
        with pytest.raises(raylite.StatementError, match=r"a\.sql is truncated"):
            list(read_sql_file_statements(io.BytesIO(export[:size]), "a.sql"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "saved",
    [bytes, gzip.compress, lambda data: data.decode().replace("\n", "\r\n").encode("utf-16")],
    ids=["plain", "gzip", "windows"],
)
def test_import_applies_nothing_of_a_cut_file(export, copy, tmp_path, saved):
    path = tmp_path / "a.sql"
    path.write_bytes(saved(without_last_row(export)))
    with pytest.raises(raylite.StatementError, match="is truncated"):
        copy.import_file(path)
    assert is_empty(copy)
    path.write_bytes(saved(export))
    copy.import_file(path)
    assert copy.execute("SELECT * FROM t").rows == ROWS


def test_commands_refuse_a_cut_file(export, copy, tmp_path):
    path = tmp_path / "0001_a.sql"
    path.write_bytes(without_last_row(export))
    for command in (
        ["import", "copy", "--file", str(path)],
        ["execute", "copy", "--file", str(path)],
        ["execute", "copy", "--file", str(path), "--session", "first-primary"],
        ["migrations", "apply", "copy", "--folder", str(tmp_path)],
    ):
        assert "is truncated" in refusal(*command)
        assert is_empty(copy)
    path.write_bytes(export)
    cli("migrations", "apply", "copy", "--folder", str(tmp_path))
    assert copy.execute("SELECT * FROM t").rows == ROWS


def test_each_of_several_exports_needs_its_end_mark(export, copy, tmp_path):
    path, drop = tmp_path / "a.sql", b"DROP TABLE t;\n"
    path.write_bytes(without_last_row(export) + drop + export)
    with pytest.raises(raylite.StatementError, match="is truncated"):
        copy.import_file(path)
    path.write_bytes(export + drop + export + b"DELETE FROM t WHERE a = 2")
    copy.import_file(path)
    assert copy.execute("SELECT * FROM t").rows == ROWS[:1]


def test_export_without_marks_imports(export, copy, tmp_path):
    (tmp_path / "a.sql").write_bytes(b"".join(export.splitlines(keepends=True)[1:-1]))
    copy.import_file(tmp_path / "a.sql")
    assert copy.execute("SELECT * FROM t").rows == ROWS


def test_sqlite_reads_an_export(export):
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript(export.decode())
        assert connection.execute("SELECT * FROM t").fetchall() == ROWS
