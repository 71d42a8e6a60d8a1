"""Ray's memory monitor and the restarts of actors, on a real node whose memory threshold is lowered."""

from __future__ import annotations

import sys
from pathlib import Path

import psutil
import pytest
from ray._common.utils import get_system_memory
from ray._private.utils import get_used_memory
from ray.core.generated.gcs_pb2 import ActorTableData
from tests.support.ray_processes import RayProcesses, is_alive, printed_object
from tests.support.waiting import wait_until

HEADROOM_BYTES = 5_000_000_000
"""Room for Ray, raylite and the user's actor. Ray frees up to 3 GB at a time, and the actor must exceed that."""
HOG = """
import json, time, ray, raylite
ray.init(log_to_driver=False)
shop = raylite.connect("shop")

@ray.remote
class Trainer:
    held = []
    def grow(self):
        self.held.append(b"x" * 100_000_000)

trainer, ended, writes = Trainer.remote(), "", 0
while not ended and writes < 80:
    try:
        ray.get(trainer.grow.remote())
    except ray.exceptions.RayError as error:
        ended = type(error).__name__
    shop.prepare("INSERT INTO t VALUES (1)").run()
    writes += 1
    time.sleep(0.1)
print(json.dumps({"ended": ended, "writes": writes}))
"""
GROW_PRIMARY = """
import time, ray
ray.init(namespace="raylite", log_to_driver=False)
primary = ray.get_actor("primary:shop")
def grow(actor):
    vars(actor).setdefault("held", []).append(b"x" * 100_000_000)
try:
    for _ in range(80):
        ray.get(primary.__ray_call__.remote(grow))
        time.sleep(0.1)
except ray.exceptions.RayError:
    pass
"""

pytestmark = [
    pytest.mark.timeout(400),
    pytest.mark.skipif(sys.platform != "linux", reason="Ray monitors memory only on Linux"),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    threshold = (get_used_memory() + HEADROOM_BYTES) / get_system_memory()
    if threshold > 0.8:
        pytest.skip("too little free memory")
    with RayProcesses(tmp_path_factory.mktemp("memory")) as made:
        made.start_head(RAY_memory_usage_threshold=str(threshold))
        made.raylite("up")
        made.raylite("create", "shop", "--placement", "dedicated", "--replication", "disabled")
        made.raylite("execute", "shop", "CREATE TABLE t (n)")
        yield made


def processes(cluster):
    return {one["actor"]: psutil.Process(one["pid"]) for one in cluster.healthy_status()["actors"]}


def wait_for_restart(cluster, actor, cause):
    def is_shown():
        return (actor, cause) in {
            (one["actor"], one["cause"]) for one in cluster.status().get("restarts", ())
        }

    wait_until(is_shown, what=f"status to show the restart of {actor}")
    assert any(one["text"].startswith(f"{actor}: {cause}") for one in cluster.events("restart"))


def test_ray_kills_the_users_actor_and_no_database(cluster):
    before = processes(cluster)
    routing = {*cluster.workers("head", "Routing")}
    assert routing
    scores = {Path(f"/proc/{one.pid}/oom_score_adj").read_text() for one in before.values()}
    assert scores == {Path("/proc/self/oom_score_adj").read_text()}

    result = printed_object(cluster.python("-c", HOG).stdout)

    print(result, "killed:", [name for name, process in before.items() if not is_alive(process)])
    assert result["ended"] in ("OutOfMemoryError", "ActorDiedError")
    assert all(map(is_alive, before.values()))
    # The routing actor is the one actor that Ray restarts, and so kills first. Before 2.60, Ray does not record why.
    wait_until(lambda: {*cluster.workers("head", "Routing")} - routing, what="a new routing actor")
    if "previous_incarnations" in ActorTableData.DESCRIPTOR.fields_by_name:
        wait_for_restart(cluster, "routing", "out of memory")


def test_primary_that_takes_the_memory_is_restarted_with_the_cause(cluster):
    before = processes(cluster)["primary:shop"]
    cluster.python("-c", GROW_PRIMARY)
    wait_for_restart(cluster, "primary:shop", "out of memory")
    assert processes(cluster)["primary:shop"] != before
    assert "primary:shop restarted" in cluster.raylite("status").stdout


def test_actors_return_after_all_crash_at_once(cluster):
    before = processes(cluster)
    routing = cluster.workers("head", "Routing")
    for one in (*routing, *before.values()):
        one.kill()
    # No client helps: the log is read from the disk.
    wait_until(
        lambda: (
            {f"{name}: crash" for name in before}
            <= {": ".join(one["text"].split(": ")[:2]) for one in cluster.events("restart")}
        ),
        what="all restarts",
    )
    assert processes(cluster).keys() == before.keys()
    cluster.raylite("execute", "shop", "INSERT INTO t VALUES (2)")


def test_hung_primary_is_replaced_with_the_cause(cluster):
    processes(cluster)["primary:shop"].suspend()
    wait_for_restart(cluster, "primary:shop", "replaced as hung")
    cluster.raylite("execute", "shop", "INSERT INTO t VALUES (3)")
