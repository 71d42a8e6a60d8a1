"""`raylite time-travel log`, `diff` and `undo`, on the local system and by URL."""

import json

import pytest
from tests.support.http_server import local_gateway
from tests.support.local_cli import cli

import raylite
from raylite.cli.printing import output

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def system():
    with local_gateway() as made:
        yield made


@pytest.fixture(params=["local", "by URL"])
def run(request, system, db, monkeypatch):
    monkeypatch.setenv("RAYLITE_TOKEN", system[1]["admin"])
    target = [db.name, *(["--url", system[0]] if request.param == "by URL" else [])]
    return lambda command, *words, **options: cli("time-travel", command, *target, *words, **options)


@pytest.fixture
def mistake(db):
    db.exec(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, v); INSERT INTO t VALUES (1, '[red]' || char(27)), (2, x'00')"
    )
    db.batch(["DELETE FROM t WHERE id = 1", "UPDATE t SET v = NULL"])
    db.execute("INSERT INTO t VALUES (3, 'later')")
    return db.commits()[1]


def ids(db):
    return [row[0] for row in db.execute("SELECT id FROM t").rows]


def test_mistake_is_found_and_undone(run, db, mistake):
    listed = json.loads(run("log", "--json").stdout)
    assert [one["bookmark"] for one in listed] == [one.bookmark for one in db.commits()]
    assert db.at(listed[1]["time"]).bookmark == mistake.bookmark
    page = run("log", "--limit", 2)
    assert mistake.bookmark in page.stdout
    assert f"--until {mistake.previous}" in page.stderr
    assert run("diff", "--commit", mistake.bookmark).stdout.splitlines() == [
        "t: 1 row deleted, 1 updated",
        r"  - id=1, v='[red]\x1b'",
        """  ~ id=2: v="X'00'" -> NULL""",
    ]
    assert json.loads(run("diff", "--from", mistake.previous, "--json").stdout)["tables"][0]["inserted"] == 1
    assert "Nothing was changed" in run("undo", "--commit", mistake.bookmark, "--dry-run").stderr
    assert run("undo", "--commit", mistake.bookmark, "--exclude", "t").stdout == "No differences.\n"
    assert ids(db) == [2, 3]
    done = json.loads(run("undo", "--from", mistake.previous, "--to", listed[1]["time"], "--json").stdout)
    assert (done["bookmark"], ids(db)) == (db.span().newest, [1, 2, 3])
    assert "UndoConflict: cannot undo" in run("undo", "--commit", mistake.bookmark, status=3).stderr


def test_terminal_gets_a_preview_and_a_question(run, db, mistake, monkeypatch):
    monkeypatch.setattr(output, "is_at_terminal", lambda: True)
    declined = run("undo", "--commit", mistake.bookmark, stdin="n\n", status=None)
    assert declined.exit_code
    assert ("t: 1 row updated, 1 inserted" in declined.stderr, ids(db)) == (True, [2, 3])
    assert db.span().newest not in declined.stdout
    assert run("undo", "--commit", mistake.bookmark, stdin="y\n").stdout.endswith(f"{db.span().newest}\n")
    assert ids(db) == [1, 2, 3]


def test_incomplete_range_is_rejected(run, db, mistake):
    for words in ([], ["--from", mistake.previous], ["--commit", mistake.bookmark, "--to", mistake.bookmark]):
        run("undo", *words, status=2)
    assert "names no commit" in run("undo", "--commit", db.span().oldest, status=3).stderr
    assert ids(db) == [2, 3]


def test_history_needs_the_admin_scope(system, db, mistake):
    handle = raylite.connect(f"{system[0]}/db/{db.name}", token=system[1]["write"])
    for call in (handle.commits, handle.diff, handle.undo):
        with pytest.raises(raylite.Unauthorized, match="403"):
            call(mistake.previous, mistake.bookmark)
