"""A client's in-process reads count in the statistics of the replica."""

import time
from pathlib import Path

import pytest

import raylite
from raylite.actors.replica.in_process import InProcessReplica


@pytest.mark.slow
def test_in_process_reads_count_as_queries_of_the_replica(monkeypatch):
    find = InProcessReplica.find_live_replica

    def find_in_local_system(place, config):
        return find(Path(*(part for part in place.parts if part != "elsewhere")), config)

    monkeypatch.setattr(InProcessReplica, "find_live_replica", find_in_local_system)
    with raylite.local(settings={"placement": "dedicated"}):
        db = raylite.connect("shop", create=True)
        db.exec("CREATE TABLE t (n); INSERT INTO t VALUES (1)")
        read = db.with_session("first-primary").prepare("SELECT n FROM t")
        deadline, by_replica, in_process = time.monotonic() + 60, 0, 0
        while in_process < 100:
            assert time.monotonic() < deadline, "the client did not read the replica's file"
            meta = read.all().meta
            by_replica += not meta.served_by_primary
            in_process += meta.total_attempts == 0
            if meta.total_attempts:
                time.sleep(0.01)
        while sum(one.work.queries for one in db.info().actors if one.role == "replica") < by_replica:
            assert time.monotonic() < deadline, "the reads were not reported"
            time.sleep(0.05)
        replica = db.info().actors[-1]
        assert replica.work.rows_read >= by_replica
        assert not replica.lag_ms
