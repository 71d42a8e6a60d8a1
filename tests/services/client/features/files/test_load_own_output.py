"""A load reads what `raylite execute`, the shell and `export` write, and applies defaults to missing JSON keys."""

import json

import pytest
from tests.support.local_cli import cli, refusal

import raylite
from raylite.files.tables import batches

COLUMNS = "(id INTEGER, price REAL, name TEXT, data BLOB, done BOOLEAN, amount DECIMAL(10, 2))"
ROWS = [
    (1, 1.234, 'a,b;"c"|\td\r\ne', b"\x89P", 1, 12.5),
    (2**63 - 1, float("inf"), "", b"", 0, 3),
    (-3, None, "1.10", None, None, None),
    (4, 1e16, None, bytes(range(256)), 1, 0.125),
    (5, 0.1 + 0.2, " X'00' 東京", b"\0" * 6, 0, 1),
]


@pytest.fixture(scope="module")
def shop():
    with raylite.local():
        database = raylite.connect("shop", create=True)
        database.exec(f"CREATE TABLE t {COLUMNS}")
        database.executemany("INSERT INTO t VALUES (?, ?, ?, ?, ?, ?)", ROWS)
        yield database


def loaded(shop, path, columns=COLUMNS, *options):
    shop.exec(f"DROP TABLE IF EXISTS copy; CREATE TABLE copy {columns}")
    cli("import", "shop", "--file", path, "--table", "copy", *options)
    return shop.with_session("first-primary").execute("SELECT * FROM copy").rows


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        *[f"{one} --mode {mode}" for one in ("execute", "shell") for mode in ("csv", "tsv", "json", "jsonl")],
        "execute --json",
        "execute --mode csv --no-header",
    ],
)
def test_printed_rows_load_unchanged(shop, tmp_path, command):
    name, *options = command.split()
    (tmp_path / "out").write_bytes(cli(name, "shop", "SELECT * FROM t", *options).stdout_bytes)
    assert loaded(shop, tmp_path / "out", COLUMNS, *{"--no-header"} & {*options}) == ROWS


@pytest.mark.slow
@pytest.mark.parametrize("name", ["t.csv", "t.tsv", "t.json", "t.jsonl"])
def test_exported_rows_load_unchanged(shop, tmp_path, name):
    cli("export", "shop", "--table", "t", "--output", tmp_path / name)
    assert loaded(shop, tmp_path / name) == ROWS


def test_list_mode_loads_without_quoting(shop, tmp_path):
    printed = cli("execute", "shop", """SELECT '"a' AS name, x'00' AS data""", "--mode", "list")
    (tmp_path / "out").write_text(printed.stdout)
    assert loaded(shop, tmp_path / "out", "(name TEXT, data BLOB)", "--no-quotes") == [('"a', b"\0")]


@pytest.mark.parametrize("mode", ["table", "markdown", "line"])
@pytest.mark.parametrize("columns", ["id", "id, price"])
def test_mode_for_reading_is_refused(shop, tmp_path, mode, columns):
    (tmp_path / "out").write_text(cli("execute", "shop", f"SELECT {columns} FROM t", "--mode", mode).stdout)
    assert "--mode csv" in refusal("import", "shop", "--file", tmp_path / "out", "--table", "new")


def test_key_option_chooses_the_rows(shop, tmp_path):
    (tmp_path / "t.json").write_text('{"a": [{"n": 1}], "b": [{"n": 2}]}')
    assert loaded(shop, tmp_path / "t.json", "(n)", "--key", "b") == [(2,)]


@pytest.mark.parametrize(("chunk_bytes", "several"), [(1 << 20, False), (100, True)])
def test_missing_keys_get_defaults_without_a_chunk_for_each(
    shop, tmp_path, monkeypatch, chunk_bytes, several
):
    chunks, chunk = [], batches.RowChunk
    monkeypatch.setattr(batches, "RowChunk", lambda *fields: chunks.append(1) or chunk(*fields))
    monkeypatch.setattr(batches, "_MAX_ENCODED_CHUNK_BYTES", chunk_bytes)
    path = tmp_path / "t.json"
    path.write_text(json.dumps([{"a": "1", "b": None}, {"b": "x"}, {"a": 2}, {"g": 0}] * 25))
    found = loaded(shop, path, "(a INTEGER DEFAULT (3 + 4), b DEFAULT 'n', g AS (1))")
    assert found == [(1, None, 1), (7, "x", 1), (2, "n", 1), (7, "n", 1)] * 25
    assert (len(chunks) > 1) == several
    shop.exec("DROP TABLE copy; CREATE TABLE copy (a UNIQUE DEFAULT 7, b, g)")
    with pytest.raises(raylite.ConstraintError, match="row 4: UNIQUE"):
        shop.load("copy", path)
