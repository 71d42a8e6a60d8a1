"""`raylite cold extract` on the cold storage of a stopped system."""

import json
import shutil
import sqlite3
import subprocess
import sys
import time
from contextlib import closing
from types import SimpleNamespace

import pytest
from tests.support.local_cli import cli

import raylite
from raylite.client.process import process
from raylite.protocol.system import REGISTRY_ACTOR_NAME
from raylite.router.background import background


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    folder = tmp_path_factory.mktemp("data")
    with raylite.local(folder, placement="shared"):
        former = raylite.connect("shop", create=True)
        former.exec("CREATE TABLE t AS SELECT 'former' AS v")
        found = SimpleNamespace(cold=folder / "cold", bookmark=former.verify().bookmark, time=time.time())
        raylite.delete_database("shop")
        shop = raylite.connect("shop", create=True)
        shop.exec("CREATE TABLE t AS SELECT 'first' AS v")
        found.first, found.id = time.time(), shop.info().database_id
        shop.fork("gone").exec("INSERT INTO t VALUES ('fork')")
        raylite.delete_database("gone")
        shop.exec("INSERT INTO t VALUES ('second')")
        shop.verify()
        background.run(process.peers.call(REGISTRY_ACTOR_NAME, "flush_to_cold_storage"))
    return found


def values(path):
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA journal_mode").fetchone() == ("delete",)
        return [row[0] for row in connection.execute("SELECT v FROM t")]


def test_newest_past_and_deleted_states(stored, tmp_path):
    for arguments, expected in [
        (["shop"], ["first", "second"]),
        ([stored.id, "--id"], ["first", "second"]),
        (["shop", "--timestamp", stored.first], ["first"]),
        (["shop", "--timestamp", stored.time], ["former"]),
        (["shop", "--bookmark", stored.bookmark], ["former"]),
        (["gone"], ["first", "fork"]),
    ]:
        result = cli("cold", "extract", stored.cold, *arguments, tmp_path / "out", "--json")
        assert values(tmp_path / "out") == expected, arguments
        assert json.loads(result.stdout)["size"] == (tmp_path / "out").stat().st_size


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["other"], "no database named 'other'"),
        (["../x", "--id"], "not a valid database id"),
        (["abc", "--id"], "no snapshot"),
        (["shop", "--timestamp", "2001-01-01"], "before the earliest"),
    ],
)
def test_refusals(stored, tmp_path, arguments, message):
    assert message in cli("cold", "extract", stored.cold, *arguments, tmp_path / "out", status=3).stderr
    assert (
        "no cold storage" in cli("cold", "extract", tmp_path / "x", "shop", tmp_path / "out", status=3).stderr
    )
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("is_missing", [False, True])
def test_damaged_or_missing_object_leaves_the_file_alone(stored, tmp_path, is_missing):
    cold = shutil.copytree(stored.cold, tmp_path / "cold")
    (output := tmp_path / "out").write_text("kept")
    objects = {
        one
        for one in (cold / "databases" / stored.id).rglob("*")
        if one.is_file() and "forks" not in one.parts
    }
    if is_missing:  # nothing shows that the last segment existed
        objects.remove(max(one for one in objects if one.parent.name == "log"))
    assert len(objects) >= 2
    for path in objects:
        data = path.read_bytes()
        path.unlink() if is_missing else path.write_bytes(data[:-20] + bytes(range(20)))
        result = cli("cold", "extract", cold, "shop", output, status=None)
        assert result.exit_code
        assert str(cold) in result.stderr
        assert stored.id in result.stderr
        assert ({*tmp_path.iterdir()}, output.read_text()) == ({cold, output}, "kept")
        path.write_bytes(data)


@pytest.mark.slow
def test_encrypted_store_is_only_read_and_ray_is_not_imported(stored, tmp_path, monkeypatch):
    monkeypatch.setenv("RAYLITE_COLD_KEY", "0a" * 32)
    cli("cold", "copy", stored.cold, cold := tmp_path / "cold")
    before = {one: one.stat().st_mtime_ns for one in cold.rglob("*")}
    program = "import sys; sys.modules['ray'] = None; from raylite.cli.main import main; main()"
    command = [sys.executable, "-P", "-c", program, "cold", "extract", cold, "shop", "-"]
    (tmp_path / "out").write_bytes(subprocess.check_output(command, timeout=60))
    assert values(tmp_path / "out") == ["first", "second"]
    assert {one: one.stat().st_mtime_ns for one in cold.rglob("*")} == before
