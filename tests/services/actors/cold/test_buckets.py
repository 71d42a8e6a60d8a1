"""raylite refuses a store that ignores conditional writes, and a copy of a store onto itself."""

import pytest
from tests.support.local_cli import cli, refusal
from tests.support.marked_rows import filled
from tests.support.s3_server import Server

import raylite
from raylite.actors.cluster import ray_calls
from raylite.actors.cluster.recovery import begin_recovery_from_cold_storage
from raylite.actors.cold.node_check import probe_cold_storage
from raylite.actors.startup.data_directory import DataDirectory
from raylite.client import lifecycle
from raylite.client.process import process
from raylite.protocol.errors import NotAllowed

pytestmark = pytest.mark.slow

IGNORES = "ignores conditional writes"


@pytest.fixture
def server(monkeypatch):
    with Server() as running:
        running.open(monkeypatch)
        yield running


def in_jurisdiction(url):
    return {"jurisdictions": f"eu=local@{url}"}


@pytest.mark.parametrize("role", ["cold storage", "jurisdiction"])
def test_start_refuses_a_store_that_ignores_conditional_writes(server, tmp_path, role):
    url = f"s3://{(bucket := server.make_bucket())}"
    settings = in_jurisdiction(url) if role == "jurisdiction" else None
    if role == "cold storage":
        with raylite.local(tmp_path):
            pass
        cli("cold", "copy", tmp_path / "cold", url)
        DataDirectory(tmp_path).set_cold_storage_address(url)
    before, server.ignores_conditional_writes = server.objects(bucket), True
    with pytest.raises(NotAllowed, match=IGNORES):
        raylite.local(tmp_path, settings=settings)
    assert server.objects(bucket) == before
    server.ignores_conditional_writes = False
    with raylite.local(tmp_path, settings=settings):
        running = lifecycle.settings()
        assert probe_cold_storage(running)
    server.ignores_conditional_writes = True
    for attempt in (lambda: probe_cold_storage(running), lambda: raylite.local(tmp_path)):
        with pytest.raises(NotAllowed, match=IGNORES):
            attempt()


def test_data_can_leave_such_a_store_but_not_enter_it_or_be_recovered_there(server, tmp_path, monkeypatch):
    used, empty = server.make_bucket(), server.make_bucket()
    with raylite.local(tmp_path / "data"):
        monkeypatch.setattr(ray_calls, "call", process.peers.call)
        filled("shop")
        cli("backup", f"s3://{used}", "--data", tmp_path / "data")
        server.ignores_conditional_writes = True
        assert IGNORES in refusal("backup", f"s3://{empty}", "--data", tmp_path / "data")
    assert IGNORES in refusal("cold", "copy", tmp_path / "data/cold", f"s3://{empty}")
    assert IGNORES in refusal(
        "restore", tmp_path / "data/cold", "--cold", f"s3://{empty}", "--data", tmp_path / "new"
    )
    assert not server.objects(empty)
    (tmp_path / "recovered").mkdir()
    directory = DataDirectory(tmp_path / "recovered")
    with pytest.raises(NotAllowed, match=IGNORES):
        begin_recovery_from_cold_storage(directory, f"s3://{used}", ())
    assert directory.read_contents().system_record is None
    cli("cold", "copy", f"s3://{used}", tmp_path / "rescued")
    assert begin_recovery_from_cold_storage(directory, str(tmp_path / "rescued"), ()).rebuilt


def test_a_store_is_not_copied_onto_itself_under_another_url(server, tmp_path):
    with raylite.local(tmp_path / "data"):
        filled("shop")
    url = f"s3://{(bucket := server.make_bucket())}/a"
    cli("cold", "copy", tmp_path / "data/cold", url)
    before = server.objects(bucket)
    for alias in (url, f"{url}/", f"{url}?endpoint={server.endpoint}&region=eu-west-1"):
        assert "both the original and the copy" in refusal("cold", "copy", url, alias)
        assert "both the original and the copy" in refusal(
            "restore", url, "--cold", alias, "--retention", "30", "--data", tmp_path / "new"
        )
    assert server.objects(bucket) == before
