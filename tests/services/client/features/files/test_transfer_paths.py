"""Imports and exports through pipes, links and standard streams, and the format that a name implies."""

import gzip
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest.mock import patch

import click
import pytest
from tests.support.local_cli import cli, refusal

import raylite
from raylite.cli.files import INPUT_FILE_PARAM_TYPE, OUTPUT_FILE_PARAM_TYPE
from raylite.protocol import limits
from raylite.protocol.errors import Interrupted, LimitExceeded, ParameterError, Unavailable

SQL = b"CREATE TABLE t(a);\nINSERT INTO t VALUES(1);\n"


@pytest.fixture(scope="module")
def system():
    with raylite.local():
        yield raylite.connect("shop", create=True)


@pytest.fixture
def shop(system):
    system.exec("DROP TABLE IF EXISTS t")
    return system


@pytest.fixture
def fifo(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    return tmp_path / "pipe"


@contextmanager
def redirected(descriptor, file):
    saved = os.dup(descriptor)
    os.dup2(file.fileno(), descriptor)
    try:
        yield
    finally:
        os.dup2(saved, descriptor)
        os.close(saved)


@contextmanager
def standard_input(data):
    """Use a socket, as Node.js does for its children: /dev/stdin cannot be opened then."""
    reader, writer = socket.socketpair()
    with writer:
        writer.sendall(data)
    with reader, redirected(0, reader):
        yield


def rows(database):
    return database.prepare("SELECT * FROM t").raw()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sql", "sqlite"])
def test_export_and_import_through_a_named_pipe(shop, fifo, kind):
    shop.exec("CREATE TABLE t(a); INSERT INTO t VALUES (randomblob(200000))")
    copy = raylite.connect(f"copy-{kind}", create=True)
    with ThreadPoolExecutor() as pool:
        exporting = pool.submit(shop.export, fifo, kind=kind, timeout=30)
        imported = copy.import_file(fifo, timeout=30)
    assert rows(copy) == rows(shop)
    assert (imported.path, imported.size) == (str(fifo), exporting.result().size)
    assert fifo.is_fifo()


@pytest.mark.parametrize(
    ("stream", "argument"), [("stdin", INPUT_FILE_PARAM_TYPE), ("stdout", OUTPUT_FILE_PARAM_TYPE)]
)
def test_dash_is_refused_for_a_closed_stream(stream, argument):
    with patch(f"sys.{stream}", None), pytest.raises(click.BadParameter, match=f"{stream} is closed"):
        argument.convert("-", None, None)


@pytest.mark.parametrize("name", ["-", "/dev/stdin"])
def test_import_reads_standard_input(shop, name):
    with standard_input(SQL):
        cli("import", "shop", "--file", name)
    assert rows(shop) == [[1]]


def test_empty_pipe_is_refused(shop):
    with standard_input(b""):
        assert "no data" in refusal("import", "shop", "--file", "-")


def test_endless_input_is_refused(shop, monkeypatch):
    monkeypatch.setattr(limits, "TRANSFER_BYTES", 1000)
    with pytest.raises(LimitExceeded):
        shop.import_file("/dev/zero")


@pytest.mark.slow
def test_pipe_without_a_peer_times_out(shop, fifo):
    with pytest.raises(Interrupted):
        shop.import_file(fifo, timeout=0.1)
    with pytest.raises(Unavailable):
        shop.export(fifo, timeout=0.3)


def test_export_to_a_closed_pipe_fails(shop):
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb"), pytest.raises(ParameterError, match="incomplete"):
        shop.export(f"/dev/fd/{writer}")


def test_export_appends_only_the_data_to_standard_output(shop, tmp_path, monkeypatch):
    # If this regressed, a run as root would otherwise replace the real /dev/stdout.
    (tmp_path / "stdout").symlink_to("/proc/self/fd/1")
    monkeypatch.setattr("raylite.files.pipes.STDOUT_PATH", tmp_path / "stdout")
    monkeypatch.chdir(tmp_path)
    shop.exec(SQL.decode())
    cli("export", "shop", "--output", "./-")
    log = tmp_path / "log"
    log.write_bytes(b"-- earlier\n")
    with log.open("ab") as file, redirected(1, file):
        result = cli("export", "shop", "--output", "-")
    assert log.read_bytes() == b"-- earlier\n" + (tmp_path / "-").read_bytes()
    assert not result.stdout
    assert "bookmark" in result.stderr


def test_export_writes_through_a_symbolic_link(shop, tmp_path):
    link = tmp_path / "latest.sql"
    link.symlink_to("monday.sql")
    shop.export(link)
    shop.exec(SQL.decode())
    shop.export(link)
    assert link.is_symlink()
    assert "CREATE TABLE t" in (tmp_path / "monday.sql").read_text()


def test_export_refuses_a_folder_and_a_link_loop(shop, tmp_path):
    (tmp_path / "loop").symlink_to("loop")
    for path in (tmp_path, tmp_path / "loop"):
        with pytest.raises(ParameterError, match="not a regular file"):
            shop.export(path)


@pytest.mark.parametrize("name", ["x.xlsx", "x.tar.gz", "x.db.zst"])
def test_export_refuses_the_name_of_another_format(shop, tmp_path, name):
    assert "does not write" in refusal("export", "shop", "--output", tmp_path / name)
    assert "--table" in refusal("export", "shop", "--output", tmp_path / "x.CSV")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("name", "options", "start"),
    [
        ("x", "--format sqlite", b"SQLite"),
        ("x", "--format SQLITE", b"SQLite"),
        ("x.db", "--format sql", b"/* raylite"),
        ("x.db3", "", b"SQLite"),
        ("x.2026-01-31", "", b"/* raylite"),
    ],
)
def test_export_format_follows_the_option_then_the_name(shop, tmp_path, name, options, start):
    cli("export", "shop", "--output", tmp_path / name, *options.split())
    assert (tmp_path / name).read_bytes().startswith(start)


@pytest.mark.parametrize("command", ["execute", "import"])
def test_line_ends_within_values_are_kept(shop, command):
    value = "a\r\nb -- c\rd\n"
    script = f"-- it's a comment\r\nCREATE TABLE t(a); /* -- \r ' */\r\nINSERT INTO t VALUES('{value}');"
    with standard_input(script.encode("utf-8-sig")):
        cli(command, "shop", "--file", "-")
    assert rows(shop) == [[value]]


@pytest.mark.parametrize("command", ["execute", "import"])
def test_comment_hides_nothing_in_a_file_with_cr_line_ends(shop, command):
    with standard_input(b"CREATE TABLE t(a);\r-- rows\r\rINSERT INTO t VALUES(1);\r"):
        cli(command, "shop", "--file", "-")
    assert rows(shop) == [[1]]


def test_execute_names_the_line_that_is_not_utf8(shop):
    with standard_input("SELECT 1;\nSELECT 'café';".encode("cp1252")):
        assert "line 2 of standard input contains bytes" in refusal("execute", "shop", "--file", "-")


def test_execute_in_a_session_refuses_an_oversized_file_whole(shop, monkeypatch):
    monkeypatch.setattr(limits, "SCRIPT_BYTES", len(SQL) - 1)
    with standard_input(SQL):
        assert "raylite import" in refusal("execute", "shop", "--file", "-", "--session", "first-primary")


@pytest.mark.slow
@pytest.mark.parametrize(("name", "start"), [("x.sql.gz", b"/* raylite"), ("x.DB.GZ", b"SQLite")])
def test_compressed_export_imports(shop, tmp_path, name, start):
    shop.exec(SQL.decode())
    shop.export(tmp_path / name)
    assert gzip.decompress((tmp_path / name).read_bytes()).startswith(start)
    assert [one.name for one in tmp_path.iterdir()] == [name]
    copy = raylite.connect(f"unpacked-{len(name)}", create=True)
    copy.import_file(tmp_path / name)
    assert rows(copy) == [[1]]


def test_migration_in_utf16_names_itself_in_an_error(shop, tmp_path):
    (tmp_path / "1_a.sql").write_text("CREATE TABLE t(a);\n-- note\nINSRT INTO t;", encoding="utf-16")
    assert "line 3 of 1_a.sql" in refusal("migrations", "apply", "shop", "--folder", tmp_path)
