"""`raylite backup` against real services."""

import json

from tests.cluster.cold_reading import cold_rows
from tests.services.local_cli import cli

import raylite
from raylite.actors.cluster import ray_calls
from raylite.policies import limits
from raylite.router.client.process import process


def test_backup_holds_the_catalogue_and_writes_that_were_not_uploaded_yet(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "COLD_SEGMENT_SECONDS", 3600.0)
    data, copy = tmp_path / "data", tmp_path / "copy"
    with raylite.local(data):
        monkeypatch.setattr(ray_calls, "call", process.peers.call)
        for name in ("dedicated", "shared"):
            database = raylite.connect(name, create=True, placement=name)
            database.exec("CREATE TABLE t (n)")
            database.verify()
            database.exec("INSERT INTO t VALUES (1)")
        rows = json.loads(cli("backup", copy / "cold", "--data", data, "--json").stdout)
    assert {row["name"]: row["problem"] for row in rows} == {"_registry": "", "dedicated": "", "shared": ""}
    assert cold_rows(copy) == {"dedicated": [1], "shared": [1]}
