"""The commands for backups, on mocks of the providers' buckets."""

import pytest
from tests.releases.stored import rows_of
from tests.support.local_cli import cli, refusal
from tests.support.mock_bucket import NOT_IMPLEMENTED, PROTECTIONS, mock_bucket

import raylite
from raylite.actors.cluster import ray_calls
from raylite.actors.cold.folder_store import open_store
from raylite.client.process import process

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", PROTECTIONS)
def test_repeated_backup_to_a_protected_bucket(kind, tmp_path, monkeypatch):
    monkeypatch.setenv("RAYLITE_COLD_KEY", "0a" * 32)
    with mock_bucket(monkeypatch, *PROTECTIONS[kind]) as bucket, raylite.local(tmp_path / "data"):
        monkeypatch.setattr(ray_calls, "call", process.peers.call)
        shop = raylite.connect("shop", create=True)
        shop.exec("CREATE TABLE t (id)")
        command = ("backup", bucket.url, "--data", tmp_path / "data", "--retention", "30")
        assert "Warning" not in cli(*command).stderr
        shop.exec("INSERT INTO t VALUES (1)")
        open_store(bucket.url).put("deleted/purged", b"")  # retention deletes this record
        assert "complete, but keeps its expired history" in cli(*command).stderr
        cli("cold", "extract", bucket.url, "shop", tmp_path / "shop")
    assert rows_of(path=tmp_path / "shop") == [[1]]


def test_data_can_leave_a_store_that_rejects_conditional_writes_but_not_enter_it(tmp_path, monkeypatch):
    with mock_bucket(monkeypatch, "s3") as bucket, raylite.local(tmp_path / "data"):
        monkeypatch.setattr(ray_calls, "call", process.peers.call)
        command = ("backup", bucket.url, "--data", tmp_path / "data")
        cli(*command)
        bucket.refusals["PUT"] = NOT_IMPLEMENTED
        message = refusal(*command)
        assert "rejects conditional writes" in message
        assert "Try again" not in message
        cli("cold", "copy", bucket.url, tmp_path / "rescued")
