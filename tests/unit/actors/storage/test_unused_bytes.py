"""Zeroing a file's unused bytes removes every deleted value, and changes no row."""

import re
from contextlib import closing
from random import Random

import apsw
import pytest

from raylite.actors.storage.unused_bytes import zero_unused_bytes
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT, PAGE_SIZE
from raylite.protocol.errors import Corrupt

pytestmark = pytest.mark.slow

SCHEMA = """
    CREATE TABLE plain (k INTEGER PRIMARY KEY, v);
    CREATE TABLE indexed (k INTEGER PRIMARY KEY, v);
    CREATE INDEX by_value ON indexed (v);
    CREATE TABLE keyed (k, v, PRIMARY KEY (v, k)) WITHOUT ROWID;
"""
SIZES = (1, 1, 1, 2, 5, 12, 83, 84, 338, 339, 340, 700, 1100)
"""Numbers of markers in a value. Some are at the limits above which a cell overflows."""


def connect(path):
    connection = apsw.Connection(str(path))
    connection.execute("PRAGMA journal_mode=MEMORY; PRAGMA synchronous=OFF").fetchall()
    return closing(connection)


def markers(content):
    return {*re.findall(rb"<\d{10}>", content)}


def scrubbed(content, step=7):
    pages = [content[at : at + PAGE_SIZE] for at in range(0, len(content), PAGE_SIZE)]
    for first in range(1, len(pages) + 1, step):
        numbers = range(first, min(first + step, len(pages) + 1))
        for number, page in zero_unused_bytes(lambda one: pages[one - 1], len(pages), numbers).items():
            pages[number - 1] = page
    return b"".join(pages)


def rows(connection):
    return [connection.execute(f"SELECT * FROM {one}").fetchall() for one in ("plain", "indexed", "keyed")]


def change_rows(connection, chance):
    with connection:
        for _ in range(600):
            table, key = chance.choice(("plain", "indexed", "keyed")), chance.randrange(-100, 100)
            value = f"<{chance.randrange(10**10):010}>" * chance.choice(SIZES)
            if chance.random() < 0.05:
                connection.execute(f"DELETE FROM {table} WHERE k BETWEEN ?1 AND ?1 + 20", (key,))
            elif chance.random() < 0.3:
                connection.execute(f"UPDATE OR REPLACE {table} SET v = ? WHERE k = ?", (value, key))
            else:
                connection.execute(f"REPLACE INTO {table} VALUES (?, ?)", (key, value))


@pytest.mark.parametrize("seed", range(6))
def test_deleted_values_go_and_rows_stay(tmp_path, seed):
    path, chance, removed = tmp_path / "database", Random(seed), set()
    with connect(path) as connection:
        connection.execute(f"PRAGMA auto_vacuum={seed % 3}; {SCHEMA}")
    for _ in range(3):  # SQLite also continues in a scrubbed file
        with connect(path) as connection:
            change_rows(connection, chance)
            expected = rows(connection)
        live, before = markers(repr(expected).encode()), path.read_bytes()
        removed |= markers(before) - live
        path.write_bytes(after := scrubbed(before))
        assert markers(after) == live
        assert scrubbed(after, 1000) == after
        with connect(path) as connection:
            assert rows(connection) == expected
            assert connection.pragma("integrity_check") == "ok"
    assert removed


def test_dropped_table_leaves_neither_rows_nor_name(tmp_path):
    with connect(path := tmp_path / "database") as connection:  # several trunk pages in the freelist
        connection.execute('CREATE TABLE kept (v); CREATE TABLE "<0000000001>" (v)')
        connection.execute('INSERT INTO "<0000000001>" VALUES (?)', ("<0000000002>" * 800_000,))
        connection.execute('DROP TABLE "<0000000001>"')
    assert len(markers(path.read_bytes())) == 2
    assert not markers(scrubbed(path.read_bytes(), 512))


def test_every_pointer_map_stays(tmp_path):
    with connect(path := tmp_path / "database") as connection:
        connection.execute("PRAGMA auto_vacuum=INCREMENTAL; CREATE TABLE t (v)")
        connection.executemany("INSERT INTO t VALUES (?)", [(f"<{n:010}>" * 300,) for n in range(2600)])
        connection.execute("DELETE FROM t WHERE rowid > 1700")
    path.write_bytes(scrubbed(path.read_bytes(), 512))
    assert len(markers(path.read_bytes())) == 1700
    with connect(path) as connection:
        assert connection.pragma("integrity_check") == "ok"


def test_end_of_a_last_overflow_page_is_zeroed(tmp_path):
    with connect(path := tmp_path / "database") as connection:
        connection.execute("CREATE TABLE t (v); INSERT INTO t VALUES (?)", ("x" * 4100,))
    content = path.read_bytes()
    assert scrubbed(content[:-12] + b"<0000000001>") == content


@pytest.mark.parametrize(
    ("command", "is_removed"),
    [("", False), ("(t, rank) VALUES ('secure-delete', 1)", True), ("(t) VALUES ('optimize')", True)],
)
def test_full_text_index_keeps_deleted_words_unless_told_otherwise(tmp_path, command, is_removed):
    with connect(path := tmp_path / "database") as connection:
        connection.execute(
            "CREATE VIRTUAL TABLE t USING fts5(v); INSERT INTO t VALUES ('zebrafinch'), ('ant')"
        )
        if "secure" in command:
            connection.execute(f"INSERT INTO t {command}")
        connection.execute("DELETE FROM t WHERE rowid = 1")
        if "optimize" in command:
            connection.execute(f"INSERT INTO t {command}")
    assert (b"zebrafinch" not in scrubbed(path.read_bytes())) == is_removed


def test_empty_database_is_unchanged():
    assert scrubbed(EMPTY_DATABASE_FILE_CONTENT) == EMPTY_DATABASE_FILE_CONTENT


@pytest.mark.parametrize(
    ("offset", "damage"),
    [
        (36, b"\0\0\0\x63"),  # the number of free pages
        (PAGE_SIZE + 1, b"\0\x10"),  # a freeblock before the cells
        (PAGE_SIZE + 3, b"\xff\xff"),  # the number of cells
        (PAGE_SIZE + 5, b"\x0f\xff"),  # a gap that covers a cell
        (2 * PAGE_SIZE, b"\0\0\0\0"),  # an overflow chain that ends early
    ],
)
def test_corrupt_page_is_reported_instead_of_changed(tmp_path, offset, damage):
    with connect(path := tmp_path / "database") as connection:
        connection.execute("CREATE TABLE t (v); INSERT INTO t VALUES (zeroblob(12000))")
    content = path.read_bytes()
    with pytest.raises(Corrupt):
        scrubbed(content[:offset] + damage + content[offset + len(damage) :])
