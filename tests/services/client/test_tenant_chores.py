"""Renames and erasures through the Python API and the command line, by name and by URL."""

import json
from itertools import count

import pytest
from tests.support.http_server import serving_gateway
from tests.support.local_cli import cli, refusal
from tests.support.marker_search import files_with

import raylite
from raylite.actors.cluster import ray_calls
from raylite.client import catalogue
from raylite.client.process import process

_numbers = count()


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    return tmp_path_factory.mktemp("data")


@pytest.fixture(scope="module")
def gateway(data):
    with raylite.local(data, placement="shared"), serving_gateway() as url:
        yield url, raylite.create_token("operator", "admin").token


@pytest.fixture(params=["by name", pytest.param("by URL", marks=pytest.mark.slow)])
def at(request, gateway, monkeypatch):
    """Return the target for a name."""
    monkeypatch.setenv("RAYLITE_TOKEN", gateway[1])
    return (f"{gateway[0]}/db/{{}}" if request.param == "by URL" else "{}").format


@pytest.fixture
def name(gateway):
    return f"tenant{next(_numbers):03}"


def tenant(target, body="first"):
    db = raylite.connect(target, create=True)
    db.batch([db.prepare("CREATE TABLE notes (body)"), db.prepare("INSERT INTO notes VALUES (?)").bind(body)])
    return db


def notes(db):
    return [body for (body,) in db.prepare("SELECT body FROM notes").raw()]


def test_rename_keeps_the_id_the_history_and_the_tokens(at, name, gateway):
    db = tenant(at(name))
    first, database_id = db.span().newest, db.info().database_id
    token = raylite.create_token(name, "read", at(name)).token
    (session := db.with_session()).execute("INSERT INTO notes VALUES ('second')")
    assert raylite.rename_database(at(name), f"{name}-new").database_id == database_id
    renamed = raylite.connect(at(f"{name}-new"))
    assert notes(renamed.with_session(session.bookmark)) == ["first", "second"]
    assert notes(renamed.at(first)) == ["first"]
    assert notes(raylite.connect(f"{gateway[0]}/db/{name}-new", token=token)) == ["first", "second"]
    assert raylite.list_databases(at(f"{name}*")) == [f"{name}-new"]


@pytest.mark.slow
def test_open_handle_never_reaches_a_later_database_of_the_old_name(at, name):
    db = tenant(at(name))
    raylite.rename_database(at(name), f"{name}-new")
    later = tenant(at(name), "another customer")
    uses = [
        lambda: db.execute("DELETE FROM notes", timeout=0.5),
        lambda: db.with_session().execute("SELECT * FROM notes", timeout=0.5),
        lambda: db.set_limits(read_only=True),
        lambda: db.fork(f"{name}-fork"),
    ]
    for use in uses:
        with pytest.raises(raylite.DatabaseNotFound):
            use()
    assert (notes(later), later.info().limits.read_only) == (["another customer"], False)


def test_refused_rename_changes_nothing(at, name):
    db, taken = tenant(at(name)), raylite.create_database(at(f"{name}-taken"))
    with pytest.raises(raylite.DatabaseExists):
        raylite.rename_database(at(name), taken.name)
    for invalid in ("", "a/b", "_registry", taken.database_id):
        with pytest.raises(raylite.InvalidName):
            raylite.rename_database(at(name), invalid)
    with pytest.raises(raylite.DatabaseNotFound):
        raylite.rename_database(at(f"{name}-missing"), "any")
    assert raylite.rename_database(at(name), name).name == name
    assert notes(db) == ["first"]


def test_erasure_removes_every_incarnation_and_spares_the_forks(at, name, data):
    db, marker = tenant(at(name)), f"secret-of-{name}"
    child = db.fork(f"{name}-child")
    child.fork(f"{name}-grandchild")
    raylite.delete_database(child.name)
    db.execute("INSERT INTO notes VALUES (?)", [marker])
    raylite.create_token(name, "read", at(name))
    raylite.delete_database(at(name))
    raylite.undelete_database(at(name), f"{name}-back")
    assert files_with(marker, data)
    report = raylite.delete_database(at(f"{name}-back"), erase=True)
    assert report.is_complete
    assert {*report.forks} == {child._inner._executor.database_id, f"{name}-grandchild"}
    assert files_with(marker, data) == []
    assert name not in [one.name for one in raylite.list_tokens()]
    for key in (name, f"{name}-back", report.database_id):
        with pytest.raises(raylite.DatabaseNotFound):
            raylite.undelete_database(at(key))
    for fork in (raylite.undelete_database(child.name).name, f"{name}-grandchild"):
        assert notes(raylite.connect(fork)) == ["first"]
        assert not raylite.connect(fork).verify().problems


@pytest.mark.slow
def test_erasure_by_name_prefers_the_existing_database(at, name, data):
    ids = []
    for _ in range(2):
        ids.append(tenant(at(name), f"former-{name}").info().database_id)
        raylite.delete_database(at(name))
    tenant(at(name))
    assert raylite.delete_database(at(name), erase=True).namesakes == tuple(sorted(ids))
    assert [one.database_id for one in raylite.list_deleted_databases(at(name))] == sorted(ids)
    for one in ids:
        with pytest.raises(raylite.NotAllowed, match="Give an id"):
            raylite.delete_database(at(name), erase=True)
        assert raylite.delete_database(at(one), erase=True).is_complete
    assert raylite.list_deleted_databases(at(name)) == files_with(f"former-{name}", data) == []
    report = raylite.delete_database(at(name), erase=True)  # no namesake is left to be spared
    assert (report.is_complete, report.namesakes) == (True, ())


@pytest.mark.slow
def test_repeated_erasure_spares_a_deleted_namesake(at, name):
    earlier = tenant(at(name)).info().database_id
    raylite.delete_database(at(name))
    raylite.create_database(at(name))
    erased = raylite.delete_database(at(name), erase=True).database_id
    with pytest.raises(raylite.NotAllowed, match=erased):
        raylite.delete_database(at(name), erase=True, missing_ok=True)
    assert erased in refusal("delete", at(name), "--erase", "--yes")
    assert raylite.delete_database(at(erased), erase=True).namesakes == (earlier,)
    assert notes(raylite.connect(at(raylite.undelete_database(at(name)).name))) == ["first"]


def test_protected_or_unknown_database_is_not_erased(at, name):
    (db := tenant(at(name))).set_limits(protected=True)
    with pytest.raises(raylite.NotAllowed):
        raylite.delete_database(at(name), erase=True)
    assert notes(db) == ["first"]
    with pytest.raises(raylite.DatabaseNotFound):
        raylite.delete_database(at(f"{name}-missing"), erase=True)
    assert raylite.delete_database(at(f"{name}-missing"), erase=True, missing_ok=True) is None


@pytest.mark.slow
def test_commands(at, name):
    tenant(at(name)).fork(f"{name}-copy")
    assert f"{name}-new" in cli("rename", at(name), f"{name}-new").stdout
    assert "already exists" in refusal("rename", at(f"{name}-new"), f"{name}-copy")
    cli("delete", at(f"{name}-new"), "--yes")
    cli("delete", at(f"{name}-copy"), "--yes", "--force")
    copy, deleted = json.loads(cli("list", at(f"{name}*"), "--deleted", "--json").stdout)
    assert (deleted["name"], deleted["erasing"]) == (f"{name}-new", False)
    assert deleted["undelete_until"] > deleted["deleted"]
    assert f"--after {name}-copy" in cli("list", at(f"{name}*"), "--deleted", "--limit", 1).stderr
    cli("delete", at(deleted["id"]), "--erase", stdin="n\n", status=1)
    printed = cli("delete", at(deleted["id"]), "--erase", stdin="y\n").stdout
    assert f"Erased {name}-new" in printed
    assert copy["id"] in printed
    assert json.loads(cli("list", at(f"{name}*"), "--deleted", "--json").stdout) == [copy]


def test_incomplete_erasure_exits_with_1(name, monkeypatch):
    report = raylite.Erasure(name, "0" * 32, is_complete=False, absent_nodes=("node-7",))
    monkeypatch.setattr(catalogue, "delete_database", lambda *_, **__: report)
    assert "node-7" in cli("delete", name, "--erase", "--yes", status=1).stdout


@pytest.mark.slow
def test_backup_after_an_erasure_has_the_fork_and_not_the_rows(name, data, tmp_path, monkeypatch):
    db, marker = tenant(name), f"secret-of-{name}"
    (session := db.with_session()).execute("INSERT INTO notes VALUES ('inherited')")
    db.execute("INSERT INTO notes VALUES (?)", [marker])
    db.fork(f"{name}-fork", session.bookmark)
    assert raylite.delete_database(name, erase=True).last_backup_us is None
    monkeypatch.setattr(ray_calls, "call", process.peers.call)
    cli("backup", tmp_path / "backup", "--data", data)
    cli("cold", "extract", tmp_path / "backup", f"{name}-fork", tmp_path / "fork.db")
    assert files_with("inherited", tmp_path) != files_with(marker, tmp_path) == []
    assert raylite.delete_database(name, erase=True).last_backup_us
