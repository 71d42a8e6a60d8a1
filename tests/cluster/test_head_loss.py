"""Ray's head node is down for minutes and comes back, with and without GCS fault tolerance.

`RAYLITE_TEST_OUTAGE` sets the outage in seconds, from 35 on. With `-s`, each test prints what the callers saw.
"""

from __future__ import annotations

import itertools
import json
import os
import shutil
import sys
import time
from collections import Counter

import pytest
from tests.support.ray_processes import RayProcesses, printed_object
from tests.support.waiting import wait_until

from raylite.cli.lifecycle.cluster import find_free_ports
from raylite.protocol import limits
from raylite.protocol.head import GCS_RECONNECT_TIMEOUT_ENV_VAR

OUTAGE_SECONDS = float(os.environ.get("RAYLITE_TEST_OUTAGE", "180"))
HIBERNATE_SECONDS = 15
LATE_SECONDS = 10
"""The `late` caller starts this long before the head returns. Its database has been due to hibernate by then."""
WRITERS = {"dedicated": "dedicated", "hosted": "hosted", "http": "dedicated", "late": "late"}
"""The database of each caller that writes."""
CALLERS = (*WRITERS, "session")
WORKERS = ("a", "b")
SETUP = """
import raylite
for name in ("dedicated", "hosted", "late"):
    database = raylite.connect(name, create=True, placement="shared" if name == "hosted" else "dedicated")
    database.exec("CREATE TABLE t (caller, n)")
"""
DUMP = """
import json, raylite
names = ("dedicated", "hosted", "late")
print(json.dumps({name: raylite.connect(name).prepare("SELECT * FROM t").raw() for name in names}))
raylite.connect("new", create=True, placement="dedicated").exec("CREATE TABLE t (n)")
"""

pytestmark = pytest.mark.timeout(OUTAGE_SECONDS + 600)


class Scenario:
    """A head and two workers, with callers on a worker."""

    def __init__(self, cluster, **head_variables):
        self.cluster, self._head_variables = cluster, head_variables
        self._outcomes, self._trigger = cluster.folder / "outcomes.jsonl", cluster.folder / "late"
        self._outcomes.touch()
        cluster.start_head(**head_variables)
        cluster.start_workers(*WORKERS)
        self.up()
        cluster.python("-c", SETUP)
        arguments = (
            cluster.address,
            cluster.temp_dir("a"),
            self._outcomes,
            self._trigger,
            find_free_ports(1)[0],
        )
        command = [sys.executable, "-m", "tests.cluster.head_loss_callers", *map(str, arguments)]
        self.program = cluster.spawn("callers", command)
        self.wait_for_success([one for one in CALLERS if one != "late"])

    def up(self):
        cold = str(self.cluster.folder / "cold")
        self.cluster.raylite("up", "--cold", cold, "--hibernate", str(HIBERNATE_SECONDS))

    def outcomes(self, start=0.0, end=float("inf")):
        lines = self._outcomes.read_text().split("\n")[:-1]
        return [one for one in map(json.loads, lines) if start <= one["time"] <= end]

    def wait_for_success(self, callers):
        start = time.time()

        def have_succeeded():
            assert self.program.poll() is None, self.cluster.output("callers").read_text()
            return {one["caller"] for one in self.outcomes(start) if one["outcome"] == "ok"} >= set(callers)

        wait_until(have_succeeded, what="a success of each caller")

    def lose_head(self):
        """Keep the head down for the outage, check what the callers saw meanwhile, and start the head again."""
        self.cluster.raylite("execute", "late", "SELECT count(*) FROM t")  # it is awake when the head goes
        self.cluster.kill("head")
        self.lost_at = time.time()
        time.sleep(OUTAGE_SECONDS - LATE_SECONDS)
        self._trigger.touch()
        time.sleep(LATE_SECONDS)
        self.returned_at = time.time()
        assert self.program.poll() is None, self.cluster.output("callers").read_text()
        self.report("Without the head", self.lost_at, self.returned_at)
        assert not [one for one in self.outcomes(self.lost_at, self.returned_at) if one["outcome"] != "ok"]
        assert {one["caller"] for one in self.outcomes(self.returned_at - LATE_SECONDS)} == set(CALLERS)
        for worker in WORKERS:
            self.cluster.processes(worker)  # notes them, in case they become orphans
        self.cluster.start_head(**self._head_variables)

    def report(self, title, start, end):
        print(f"\n{title} ({end - start:.0f} s):")
        outcomes = self.outcomes(start, end)
        for caller in CALLERS:
            own = [one for one in outcomes if one["caller"] == caller]
            began = max(start, self._trigger.stat().st_mtime) if caller == "late" else start
            times = [began, *(one["time"] for one in own if one["outcome"] == "ok"), end]
            pause = max(later - earlier for earlier, later in itertools.pairwise(times))
            print(f"  {caller}: {dict(Counter(one['outcome'] for one in own))}, longest pause {pause:.1f} s")
        for text in {one["outcome"]: one["text"] for one in outcomes if "text" in one}.values():
            print(f"  error: {text}")

    def check_data(self):
        """Every acknowledged write is there, none is there twice, and a new database works."""
        self.cluster.kill("callers")
        rows = printed_object(self.cluster.python("-c", DUMP).stdout)
        stored = Counter((name, caller, n) for name, found in rows.items() for caller, n in found)
        acknowledged = {
            (WRITERS[one["caller"]], one["caller"], one["n"])
            for one in self.outcomes()
            if one["outcome"] == "ok" and one["caller"] in WRITERS
        }
        print(f"{len(acknowledged)} writes acknowledged, {len(acknowledged - stored.keys())} of them lost")
        assert acknowledged <= stored.keys()
        assert set(stored.values()) == {1}


@pytest.fixture
def cluster(tmp_path):
    with RayProcesses(
        tmp_path, **{GCS_RECONNECT_TIMEOUT_ENV_VAR: str(limits.HEAD_RECONNECT_SECONDS)}
    ) as made:
        yield made


def check_status(cluster, storage):
    status = cluster.healthy_status()
    head = status["head"]
    assert (head["gcs_storage"], head["gcs_fault_tolerance"]) == (storage, storage == "redis")
    assert head["outlive_seconds"] == limits.HEAD_RECONNECT_SECONDS
    assert status["tolerated_nodes"] == 1
    assert all(one.startswith(("follower:", "replica:", "host:", "standby")) for one in head["actors"]), head
    return status


@pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
def test_cluster_continues_with_gcs_fault_tolerance(cluster):
    scenario = Scenario(cluster, RAY_REDIS_ADDRESS=cluster.start_redis())
    lost = [one for one in check_status(cluster, "redis")["head"]["actors"] if one.startswith("follower:")]
    scenario.lose_head()

    wait_until(lambda: cluster.status().get("tolerated_nodes") == 1, what="the head's follower to return")
    restarts = cluster.healthy_status()["restarts"]
    scenario.wait_for_success(CALLERS)
    scenario.report("From the head's start until status is healthy", scenario.returned_at, time.time())
    assert not [one for one in scenario.outcomes(scenario.lost_at) if one["outcome"] != "ok"]
    assert {(one, "node lost") for one in lost} <= {(one["actor"], one["cause"]) for one in restarts}
    scenario.check_data()


def test_up_restores_everything_without_gcs_fault_tolerance(cluster):
    scenario = Scenario(cluster)
    check_status(cluster, "memory")
    scenario.lose_head()

    # The new head is another cluster. It rejects the workers, whose actors exit and so unlock their journals.
    wait_until(lambda: not any(map(cluster.workers, WORKERS)), what="the old cluster's actors to exit")
    print(f"\nThe old actors exited {time.time() - scenario.returned_at:.0f} s after the head's start")
    cluster.kill(*WORKERS)
    cluster.start_workers(*WORKERS)
    scenario.up()
    cluster.healthy_status()
    scenario.report("From the head's start until status is healthy", scenario.returned_at, time.time())
    assert scenario.program.poll() is None  # it belongs to the old cluster, and gets errors
    scenario.check_data()
