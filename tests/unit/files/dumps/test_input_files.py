"""Compressed, converted and foreign input files."""

import asyncio
import gzip
import shutil
import tarfile
from contextlib import closing

import apsw
import pytest

from raylite.files.dumps.input_files import prepare_import_file, read_sql
from raylite.files.dumps.sqlite_files import copy_database_for_import
from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded, ParameterError
from raylite.runtime.platform.stop import CancellationToken

SQL = "-- Zoë\r\nINSERT INTO t VALUES ('😀\r\n');\r\n"


def prepared(tmp_path, data, name="input"):
    (tmp_path / name).write_bytes(data)
    (tmp_path / "converted").unlink(missing_ok=True)
    return prepare_import_file(tmp_path / name, name, tmp_path, lambda: None)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_every_unicode_encoding_gives_the_same_sql(tmp_path, encoding):
    for data in (SQL.encode(encoding), gzip.compress(SQL.encode(encoding))):
        assert prepared(tmp_path, data).path.read_bytes().decode("utf-8-sig") == SQL
        assert read_sql(tmp_path / "input") == SQL


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (gzip.compress(SQL.encode())[:-5], "truncated gzip"),
        (gzip.compress(SQL.encode())[:-8] + bytes(8), "CRC"),
        (SQL.encode("utf-16")[:-1], "line 3 of input is not valid UTF-16"),
        (SQL.encode("utf-16-le"), "no byte order mark.*--encoding"),
        (b"begin,end\n1,2\n", "looks like CSV.*--table"),
        ("id\tname\n1\ta\n".encode("utf-16"), "looks like TSV"),
        (b"id;name\r\n1;a\r\n", "looks like CSV"),
        (gzip.compress(b' [{"id": 1}]'), "looks like JSON"),
        (b"PAR1\x15\x04\xff", "is a Parquet file"),
        (b"PK\3\4\x14\0", "ZIP archive"),
        (gzip.compress(tarfile.TarInfo("a.sql").tobuf() + SQL.encode()), "is a tar archive, not SQL.*Unpack"),
        (b"\n<!doctype html>\n<title>Not found, sorry</title>", "is XML or HTML, not SQL"),
        (b"PGDMP\x01\x0e\0", "a binary file"),
    ],
    ids=range(13),
)
def test_unusable_input_is_refused_with_its_cause(tmp_path, data, cause):
    with pytest.raises(ParameterError, match=cause):
        prepared(tmp_path, data)


@pytest.mark.parametrize("sql", ["", "-- a, b\nINSRT 1, 2", "insert into t values (1, 2)", "\ufeffSELECT\t1"])
def test_sql_is_not_mistaken_for_a_table(tmp_path, sql):
    assert prepared(tmp_path, sql.encode()).path == tmp_path / "input"


def test_limit_applies_to_the_decompressed_size(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "TRANSFER_BYTES", 1000)
    monkeypatch.setattr(limits, "SCRIPT_BYTES", 1000)
    with pytest.raises(LimitExceeded):
        prepared(tmp_path, gzip.compress(b"SELECT 1;" * 1000))
    with pytest.raises(ParameterError, match="raylite import"):
        read_sql(tmp_path / "input")


def copy(source, target):
    async def main():
        copy_database_for_import(source, "shop.db", target, CancellationToken(60))

    asyncio.run(main())


@pytest.mark.parametrize("page_size", [1024, 4096])
def test_reserved_bytes_are_removed(tmp_path, page_size):
    source, target = tmp_path / "a?b#%41.db", tmp_path / "c?d#%41.db"
    with closing(apsw.Connection(str(source))) as connection:
        connection.execute(f"PRAGMA page_size={page_size}")
        connection.reserve_bytes(reserve=12)
        connection.execute("CREATE TABLE t (a); INSERT INTO t (rowid, a) VALUES (7, zeroblob(9000))")
    copy(source, target)
    assert (source.read_bytes()[20], target.read_bytes()[16:21]) == (12, b"\x10\0\1\1\0")
    with closing(apsw.Connection(str(target))) as connection:
        assert list(connection.execute("SELECT rowid, a FROM t")) == [(7, bytes(9000))]


def test_hot_journal_is_named(tmp_path):
    with closing(apsw.Connection(str(tmp_path / "live.db"))) as connection:
        connection.execute("PRAGMA synchronous=OFF; CREATE TABLE t (a); BEGIN; INSERT INTO t VALUES (1)")
        connection.cache_flush()
        for suffix in ("", "-journal"):
            shutil.copy(tmp_path / f"live.db{suffix}", tmp_path / f"shop.db{suffix}")
    with pytest.raises(ParameterError, match=r"shop\.db-journal"):
        copy(tmp_path / "shop.db", tmp_path / "copy.db")
