"""`raylite tail`, on `raylite.local()`."""

import _thread
import io
import json
import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.support.local_cli import cli, refusal

import raylite
from raylite.cli.printing.progress import console
from raylite.cli.tail import print_change_feed


@pytest.fixture(scope="module")
def db():
    with raylite.local():
        database = raylite.connect("shop", create=True)
        database.exec("CREATE TABLE t (id INTEGER PRIMARY KEY, v); CREATE TABLE u (id INTEGER PRIMARY KEY)")
        assert "raylite tail shop --table TABLE --enable" in refusal("tail", "shop", "--after", "now")
        cli("tail", "shop", "--table", "t", "--table", "u", "--enable", "--no-follow")
        yield database


@pytest.fixture
def print_to():
    yield lambda file: setattr(console, "file", file)
    console.file = None


class Terminal(io.StringIO):
    def isatty(self):
        return True


def tail(*options):
    return [json.loads(line) for line in cli("tail", "shop", "--no-follow", *options).stdout.splitlines()]


@pytest.mark.slow
def test_pipe_gets_exact_json_lines_of_the_chosen_tables(db):
    start = db.change_feed().cursor
    db.batch(["INSERT INTO t VALUES (1, x'00ff'), (2, 9e999)", "INSERT INTO u VALUES (1)"])
    db.exec("ALTER TABLE u RENAME TO w; ALTER TABLE w RENAME TO u")
    first, second = tail("--after", start, "--table", "T")
    assert (first["op"], first["old"], first["new"]) == ("insert", None, {"id": 1, "v": "AP8="})
    assert second["new"]["v"] == float("inf")
    assert (first["ends_transaction"], second["ends_transaction"]) == (False, True)
    assert [one["table"] for one in tail("--after", first["cursor"])] == ["t", "u", "w", "u"]
    assert [one["table"] for one in tail("--after", start, "--table", "u")] == ["u", "w", "u"]
    assert tail()[-1] == tail("--after", start)[-1]
    assert tail("--after", "now") == []


def test_terminal_gets_escaped_text(db, print_to):
    start = db.change_feed().cursor
    db.execute("INSERT INTO t VALUES (10, 1)")
    db.execute("UPDATE t SET v = ? WHERE id = 10", ["\x1b[2J\n[bold]"])
    db.execute("DELETE FROM t WHERE id = 10")
    print_to(terminal := Terminal())
    print_change_feed(db, (), start, follow=False, as_json=False)
    assert [line.split("  ", 1)[1] for line in terminal.getvalue().splitlines()] == [
        "insert  t  id=10, v=1",
        r"update  t  id=10, v=1 -> \x1b[2J\n[bold]",
        r"delete  t  id=10, v=\x1b[2J\n[bold]",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("end", ["closed pipe", "interrupt"])
def test_following_ends_quietly(db, print_to, capsys, end):
    start, (reading, writing) = db.change_feed().cursor, os.pipe()

    def read_one(lines):
        db.execute("INSERT INTO u VALUES (NULL)")
        change = json.loads(lines.readline())
        lines.close() if end == "closed pipe" else _thread.interrupt_main()
        return change

    with open(reading) as lines, open(writing, "w") as pipe, ThreadPoolExecutor() as pool:
        print_to(pipe)
        reader = pool.submit(read_one, lines)
        print_change_feed(db, (), start, follow=True, as_json=False)
        assert reader.result(60)["table"] == "u"
    assert ("To continue, run the command with --after" in capsys.readouterr().err) == (end == "interrupt")


def test_mistakes_are_reported(db):
    assert "malformed" in refusal("tail", "shop", "--after", "junk")
    assert "no database named" in refusal("tail", "nope")
    assert "--table" in cli("tail", "shop", "--enable", status=2).stderr
    assert "does not record the table 'x'" in cli("tail", "shop", "--no-follow", "--table", "x").stderr
