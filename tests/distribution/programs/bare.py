"""Tests that run inside an environment with only `raylite-client` and pytest."""

import array
import asyncio
import json
import os
import pickle
import re
import secrets
import shlex
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest
from click.testing import CliRunner

import raylite
import raylite.dbapi
import raylite.migrations
from raylite.cli.main import main

GATEWAY = os.environ["GATEWAY"]


def commands(group=main, prefix=""):
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from commands(command, f"{name} ")
        else:
            yield prefix + name, command


WITH_URL = {name for name, command in commands() if any(one.name == "url" for one in command.params)}


def new_database():
    return raylite.connect(f"{GATEWAY}/db/shop-{secrets.token_hex(4)}", create=True)


@pytest.fixture
def db(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("migrations").mkdir()
    Path("migrations/0001_notes.sql").write_text("CREATE TABLE notes (body TEXT);")
    created = new_database()
    created.exec("CREATE TABLE orders (id INTEGER PRIMARY KEY, item); INSERT INTO orders VALUES (1, 'tea')")
    return created


def items(db):
    return [item for (item,) in db.execute("SELECT item FROM orders ORDER BY id")]


def test_the_servers_packages_are_absent():
    assert not any(map(find_spec, ("ray", "numpy", "botocore", "fastapi", "psutil", "uvloop", "zstandard")))


def test_every_public_name_imports():
    assert all(getattr(raylite, name) for name in raylite.__all__)


def test_queries(db):
    with db.transaction() as tx:
        tx.execute("INSERT INTO orders VALUES (2, ?)", ["jam"])
    db.batch([db.prepare("INSERT INTO orders VALUES (3, ?)").bind(b"\0")])
    assert (
        items(db.with_session("first-primary"))
        == items(pickle.loads(pickle.dumps(db)))
        == ["tea", "jam", b"\0"]
    )
    assert sum(map(len, db.prepare("SELECT * FROM orders").stream())) == 3
    with pytest.raises(raylite.ConstraintError):
        db.executemany("INSERT INTO orders VALUES (?, 0)", [[4], [1]])


def test_asyncio(db):
    async def read():
        return await (await raylite.connect_async(db.url)).prepare("SELECT item FROM orders").first("item")

    assert asyncio.run(read()) == "tea"


@pytest.mark.skipif("WINDOWS_LACKS" in os.environ, reason="Windows cannot fork")
def test_forked_worker_and_exit_handler(db):
    """A host name makes the event loop use its executor, which must outlive the main thread."""
    program = """
import atexit, gc, os, sys, raylite
db = raylite.connect(sys.argv[1])
if os.fork():
    os.wait()
gc.collect()
db.execute("INSERT INTO orders (item) VALUES ('jam')")
url = db.url.replace("127.0.0.1", "localhost")
atexit.register(lambda: print(len(raylite.connect(url).execute("SELECT * FROM orders").rows)))
"""
    done = subprocess.run(
        [sys.executable, "-c", program, db.url], capture_output=True, text=True, timeout=60, check=True
    )
    assert done.stdout.split() == ["2", "3"]
    assert "Traceback" not in done.stderr


def test_dbapi_and_migrations(db):
    raylite.migrations.apply(db, "migrations")
    connection = raylite.dbapi.connect(db.url)
    connection.execute("INSERT INTO notes VALUES ('a')")
    connection.commit()
    assert connection.execute("SELECT * FROM notes").fetchall() == [("a",)]
    connection.close()


def test_tokens_and_migrating_all(db):
    raylite.migrations.apply_all(f"{db.url}*")
    created = raylite.create_token(db.name, "read", db.url)
    assert raylite.connect(db.url, token=created.token).execute("SELECT * FROM notes").rows == []
    [listed] = raylite.list_tokens(db.url)
    raylite.revoke_token(listed.name, db.url)
    assert raylite.list_tokens(db.url) == []


def test_changes_and_live_queries(db):
    db.enable_changes("orders")
    with db.prepare("SELECT count(*) FROM orders").watch() as live:
        assert next(live).rows == [(1,)]
        db.execute("INSERT INTO orders VALUES (2, 'jam')")
        assert next(live).rows == [(2,)]
    assert [one.new["item"] for one in db.changes(follow=False) if one.op == "insert"] == ["jam"]


def test_vector_search(db):
    db.execute("UPDATE orders SET item = ?", [array.array("f", [3, 4]).tobytes()])
    assert db.vector_search("orders", "item", [0, 0], metric="l2", columns=["id"]).rows == [(1, 5)]


@pytest.mark.parametrize("file", ["copy.db", "copy.sql.gz"])
def test_export_and_import(db, file):
    db.export(file)
    (other := new_database()).import_file(file)
    assert items(other) == ["tea"]


def test_pipes_and_the_variable(db):
    other = new_database()
    line = f"raylite export {db.name} --output - | raylite import {other.name} - && raylite list"
    listed = subprocess.check_output(line, shell=True, text=True, env={**os.environ, "RAYLITE_URL": GATEWAY})
    assert other.name in listed
    assert items(other) == ["tea"]


def test_every_command_that_takes_a_url(db, capfd):
    session = db.with_session()
    session.execute("INSERT INTO orders VALUES (3, 'mistake')")
    mistake = session.get_bookmark()
    session.execute("INSERT INTO orders VALUES (2, 'jam')")
    (transaction := db.transaction()).execute("DELETE FROM orders")
    [running] = json.loads(CliRunner().invoke(main, ["queries", "--url", db.url, "--json"]).stdout)
    expected = {
        "queries DB": "DELETE FROM orders",
        f"cancel {running['id']}": "DELETE FROM orders",
        "time-travel log DB --json": mistake,
        f"time-travel diff DB --commit {mistake}": "mistake",
        f"time-travel undo DB --commit {mistake} --yes": "orders",
        "create DB-new": "DB-new",
        "list": "DB-new",
        "info DB": "primary",
        "status DB": "primary",
        "execute DB 'SELECT * FROM orders WHERE item > 0'": "jam",
        "shell DB .dump": "jam",
        "tail DB --table orders --enable --no-follow": "",
        "migrations list DB": "0001_notes",
        "migrations apply --pattern 'DB*'": "2 ",
        "limits DB --max-size 5MB --json": "5000000",
        "placement DB": "auto",
        "durability DB": "region",
        f"move DB {db.region}": db.region,
        "export DB --table orders --output orders.sql": "orders.sql",
        "import DB-new orders.sql": "bookmark",
        "time-travel info DB": "bookmark",
        f"time-travel restore DB --bookmark {session.get_bookmark()} --yes": "undo",
        "fork DB DB-fork": "DB-fork",
        "verify DB": "bookmark",
        "insights DB --json": "[",
        "usage DB --json": "rows_read",
        "token create DB-app --scope read --database DB": "",
        "token list": "DB-app",
        "token revoke DB-app": "DB-app",
        "delete DB-new --yes": "DB-new",
        "undelete DB-new": "DB-new",
        "rename DB-new DB-renamed": "DB-renamed",
    }
    for line, text in expected.items():
        done = CliRunner().invoke(
            main, [*shlex.split(line.replace("DB", db.name)), "--url", GATEWAY], catch_exceptions=False
        )
        assert (done.exit_code, text.replace("DB", db.name) in done.output) == (0, True), (line, done.output)
    untried = {name for name in WITH_URL if not any(line.startswith(name) for line in expected)}
    assert untried <= {"mcp", "migrations alembic", "ui"}  # they need extras
    with pytest.raises(raylite.TransactionLost):
        transaction.commit()


def test_query_all(db):
    assert raylite.query_all(f"{db.url}*", "SELECT item FROM orders").rows == [(db.name, "tea")]


def test_following_an_errors_advice_solves_the_problem(db):
    db.set_limits(read_only=True, protected=True)
    for attempt in (
        lambda: raylite.connect(f"{db.url}-missing"),
        lambda: db.execute("DELETE FROM orders"),
        lambda: raylite.delete_database(db.url),
    ):
        with pytest.raises(raylite.Error, match="add `--url`") as raised:
            attempt()
        for command in re.findall("`raylite (.*?)`", str(raised.value)):
            assert CliRunner().invoke(main, [*command.split(), "--url", GATEWAY]).exit_code == 0
        attempt()


def test_help_and_version():
    for name in ("", *dict(commands())):
        assert "Usage:" in CliRunner().invoke(main, [*name.split(), "--help"], catch_exceptions=False).output
    assert raylite.__version__ in CliRunner().invoke(main, ["--version"]).output


@pytest.mark.parametrize("url", ["", GATEWAY])
@pytest.mark.parametrize(
    "name", sorted({*dict(commands())} - WITH_URL - {"cold new-key", "logs", "migrations create"})
)
def test_other_commands_say_what_to_install(name, url):
    arguments = ["1" for one in dict(commands())[name].params if one.required]
    done = CliRunner().invoke(
        main, [*name.split(), *arguments], env={"RAYLITE_URL": url}, catch_exceptions=False
    )
    assert (done.exit_code, "pip install" in done.output) == (3, True), done.output


@pytest.mark.parametrize(
    "use",
    [
        raylite.init,
        raylite.local,
        raylite.list_databases,
        raylite.held_nodes,
        lambda: raylite.connect("shop"),
        lambda: asyncio.run(raylite.connect_async("shop")),
        lambda: raylite.drain_node("node"),
        lambda: raylite.query_all("*", "SELECT 1"),
        lambda: import_module("raylite.http"),
        lambda: import_module("raylite.serve"),
    ],
)
def test_other_functions_say_what_to_install(use):
    with pytest.raises(raylite.MissingExtra, match=r"needs the full raylite .* pip install \.$"):
        use()


def test_the_plugins_fixture_says_what_to_install(request):
    with pytest.raises(raylite.MissingExtra, match="needs the full raylite"):
        request.getfixturevalue("raylite_db")


def test_a_missing_extra_is_that_of_the_client(db):
    with pytest.raises(raylite.MissingExtra, match=r'pip install "\./packages/client\[vectors\]"'):
        db.create_vector_index("orders", "item")
