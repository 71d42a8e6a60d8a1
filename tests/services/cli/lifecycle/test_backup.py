"""`raylite backup` against real services."""

import json

import pytest
from tests.support.cold_reading import cold_rows
from tests.support.local_cli import cli, refusal
from tests.support.registry import request_name
from tests.support.s3_server import Server

import raylite
from raylite.actors.cluster import ray_calls
from raylite.actors.cold import marker
from raylite.actors.cold.object_store import STORE_OPENERS_BY_SCHEME
from raylite.actors.startup import data_format
from raylite.cli.lifecycle import cluster
from raylite.client.process import process

KEY = "0a" * 32


def test_backup_holds_the_catalogue_and_writes_that_were_not_uploaded_yet(tmp_path, monkeypatch):
    data, copy = tmp_path / "data", tmp_path / "copy"
    with raylite.local(data, settings={"upload_seconds": 3600}):
        monkeypatch.setattr(ray_calls, "call", process.peers.call)
        for name in ("dedicated", "shared"):
            database = raylite.connect(name, create=True, placement=name)
            database.exec("CREATE TABLE t (n)")
            database.verify()
            database.exec("INSERT INTO t VALUES (1)")
        rows = json.loads(cli("backup", copy / "cold", "--data", data, "--json").stdout)
    assert [(row["name"], row["problem"]) for row in rows] == [
        ("_registry", ""),
        ("dedicated", ""),
        ("shared", ""),
    ]
    assert cold_rows(copy) == {"dedicated": [1], "shared": [1]}


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["s3", "gs", "az"])
def test_backup_to_a_bucket(scheme, tmp_path, monkeypatch):
    with Server() as server, raylite.local(tmp_path):
        bucket = server.open(monkeypatch)
        if scheme != "s3":  # the server speaks only S3
            monkeypatch.setitem(STORE_OPENERS_BY_SCHEME, scheme, lambda *_: bucket)
        monkeypatch.setattr(ray_calls, "call", process.peers.call)
        raylite.connect("shop", create=True).exec("CREATE TABLE t (n)")
        url = bucket.path_or_url.replace("s3", scheme, 1)
        rows = json.loads(cli("backup", url, "--data", tmp_path, "--json").stdout)
        assert {row["name"]: row["problem"] for row in rows} == {"_registry": "", "shop": ""}
        assert marker.find_store_owner(bucket)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("written_with", "restored_with", "message"),
    [("", KEY, "raylite cold copy"), (KEY, "", "without its key"), (KEY, "1b" * 32, "without its key")],
    ids=["plain", "no key", "wrong key"],
)
def test_restore_refuses_a_backup_that_does_not_fit_the_key(
    written_with, restored_with, message, tmp_path, monkeypatch
):
    monkeypatch.setenv("RAYLITE_COLD_KEY", written_with)
    with raylite.local(tmp_path / "data"):
        raylite.connect("shop", create=True).verify()
    monkeypatch.setenv("RAYLITE_COLD_KEY", restored_with)
    monkeypatch.setattr(cluster, "start_system_from_cold_storage", lambda *_, **__: pytest.fail("started"))
    assert message in refusal("restore", tmp_path / "data/cold", "--data", tmp_path / "restored")
    # The early check passes if the backup is unreachable at that moment.
    monkeypatch.setattr(data_format, "check_stored_format_versions", lambda *_: None)
    assert message in refusal("restore", tmp_path / "data/cold", "--data", tmp_path / "restored")
    assert not (tmp_path / "restored/cold").exists()


def test_stale_full_text_index_gets_a_warning_and_the_backup_is_recorded(tmp_path, monkeypatch):
    with raylite.local(tmp_path / "data"):
        methods = []

        def call(actor, method, *arguments, **options):
            methods.append(request_name(method, arguments))
            return process.peers.call(actor, method, *arguments, **options)

        monkeypatch.setattr(ray_calls, "call", call)
        database = raylite.connect("wiki", create=True)
        database.exec("""CREATE TABLE page (body); CREATE VIRTUAL TABLE words USING fts4(content='page', body);
            INSERT INTO page VALUES ('not indexed yet')""")
        warning = cli("backup", tmp_path / "copy", "--data", tmp_path / "data").stderr
        assert "record_backup" in methods
        assert "Warning: in wiki" in warning
        database.execute(warning.partition("Run: ")[2])
        assert database.verify().warnings == ()


@pytest.mark.slow
def test_backup_to_a_bucket_that_denies_deletion_and_has_object_lock(tmp_path, monkeypatch):
    with Server() as server, raylite.local(tmp_path):
        bucket = server.open(monkeypatch)
        server.is_protected = True
        monkeypatch.setattr(ray_calls, "call", process.peers.call)
        raylite.connect("shop", create=True).exec("CREATE TABLE t (n)")
        command = ("backup", bucket.path_or_url, "--data", tmp_path, "--retention", "30")
        assert "Warning" not in cli(*command).stderr
        bucket.put("deleted/purged", b"")
        assert "complete, but keeps its expired history" in cli(*command).stderr


def test_backup_replaces_an_object_that_it_has_lost(tmp_path, monkeypatch):
    with raylite.local(tmp_path / "data"):
        monkeypatch.setattr(ray_calls, "call", process.peers.call)
        raylite.connect("shop", create=True).exec("CREATE TABLE t (n)")
        raylite.create_database("unused")
        cli("backup", tmp_path / "copy", "--data", tmp_path / "data")
        (lost := next(tmp_path.glob("copy/databases/*/log/*"))).unlink()
        cli("backup", tmp_path / "copy", "--data", tmp_path / "data")
        assert lost.exists()
