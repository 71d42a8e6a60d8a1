"""raylite finds the dead nodes of a real Ray cluster whose head leaves that to it."""

import psutil
import pytest
from tests.support.ray_processes import RayProcesses, printed_object
from tests.support.waiting import wait_until

from raylite.protocol.head import HEALTH_CHECK_ADVICE

pytestmark = pytest.mark.timeout(400)

CHECK_NODES = """
import json, time, ray
from raylite.actors.cluster import dead_nodes, node_probe, ray_private

ray.init()
raylets = ray_private.live_raylets()
head, frozen, killed, healthy = sorted(raylets, key=lambda node: raylets[node].started_ms)
names = {frozen: "frozen", killed: "killed"}
seen = {names[node]: miss for node, miss in node_probe.find_missing(raylets).items()}
seen |= node_probe.find_missing({"predecessor": raylets[healthy]})
# Each question differs, because the head must not repeat its first answer.
asked = [[*dead_nodes._ask_head(raylets, [node], 2.0).values()] for node in (frozen, healthy, killed)]
dead_nodes.DeadNodeRemover().check(lost=[frozen, killed, healthy])
print(json.dumps({"seen": seen, "asked": asked, "kept": {*ray_private.live_raylets()} == {head, healthy}}))
"""


def test_only_dead_raylets_are_removed_and_down_warns(tmp_path):
    with RayProcesses(tmp_path) as cluster:
        cluster.start_head(**dict([HEALTH_CHECK_ADVICE.split("=")]))
        for name in "frozen", "killed", "healthy":
            cluster.start_workers(name)
        (raylet,) = (one for one in cluster.processes("frozen") if one.name() == "raylet")
        raylet.suspend()
        wait_until(lambda: raylet.status() == psutil.STATUS_STOPPED, what="the raylet to stop")
        cluster.kill("killed")
        assert printed_object(cluster.python("-c", CHECK_NODES).stdout) == {
            "seen": {"frozen": "silent", "killed": "refuses", "predecessor": "refuses"},
            "asked": [["silent"], [], ["refuses"]],
            "kept": True,
        }
        assert "at least 24 h to notice a dead node" in cluster.raylite("down").stderr
