"""Programs that come to a Ray cluster in which there is no system yet."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.ray_processes import printed_lines

PROGRAM = """
import sys

import ray
import raylite
from raylite.actors.cluster import nodes, ray_node
from raylite.protocol.errors import Corrupt
from ray.util.placement_group import placement_group, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy as Within

with ray_node.make_ray_accept_node_ip(ray_node.LOOPBACK_IP), ray_node.patch_ray_process_commands():
    ray.init(address="local", num_cpus=4, log_to_driver=False, include_dashboard=False)
group = placement_group([{"CPU": 4}])
here = Within(group, placement_group_capture_child_tasks=True)


@ray.remote(max_retries=0, scheduling_strategy=here)
def insert(directory, number):
    raylite.init(data_dir=directory)
    shop = raylite.connect("shop", create=True)
    shop.exec("CREATE TABLE IF NOT EXISTS t (n INTEGER PRIMARY KEY)")
    shop.prepare("INSERT INTO t VALUES (?)").bind(number).run()


ray.get([insert.remote(sys.argv[1], number) for number in range(4)])
remove_placement_group(group)
raylite.init(data_dir=sys.argv[1])
shop = raylite.connect("shop")
print([number for (number,) in shop.prepare("SELECT n FROM t ORDER BY n").raw()])
failed = {}


def look():
    raise Corrupt("a journal", "offset 0", "the checksum is wrong")


print(nodes.run_on_nodes(nodes.live_nodes(), look, failed), *failed.values())
for number in range(3):
    ray.kill(ray.get_actor(f"follower:{number}", namespace="raylite"))
for _ in range(10):
    try:  # an attempt whose outcome is unknown may have committed
        shop.prepare("INSERT OR REPLACE INTO t VALUES (4)").run()
        print("written")
        break
    except raylite.Error as error:
        print(error)
raylite.shutdown()
"""
LOCAL_FIRST = """
import sys

import ray
import raylite
from raylite import dbapi
from raylite.actors.cluster import ray_node


def add(number):
    shop = raylite.connect("shop", create=True)
    shop.exec("CREATE TABLE IF NOT EXISTS t (n)")
    with dbapi.connect("shop") as connection:  # it must not reuse a handle of the earlier system
        connection.execute("INSERT INTO t VALUES (?)", (number,))
    print([number for (number,) in shop.with_session("first-primary").prepare("SELECT n FROM t ORDER BY n").raw()])


with raylite.local(sys.argv[1]):
    add(1)
with ray_node.make_ray_accept_node_ip(ray_node.LOOPBACK_IP), ray_node.patch_ray_process_commands():
    ray.init(address="local", num_cpus=4, log_to_driver=False, include_dashboard=False)
raylite.init(data_dir=sys.argv[1])
add(2)
ray.shutdown()
with ray_node.make_ray_accept_node_ip(ray_node.LOOPBACK_IP), ray_node.patch_ray_process_commands():
    ray.init(address="local", num_cpus=4, log_to_driver=False, include_dashboard=False)
raylite.init(data_dir=sys.argv[1])  # another cluster: that of before is left by itself
add(3)
raylite.shutdown()
ray.shutdown()
with raylite.local(sys.argv[1]):
    add(4)
"""


@pytest.mark.timeout(200)
def test_the_first_of_many_tasks_starts_the_system_and_the_others_join_it(tmp_path: Path) -> None:
    """It lives on without their placement group, and its followers come back, whoever ends them."""
    command = [sys.executable, "-c", PROGRAM, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=180, check=False)
    said = done.stdout.splitlines()
    assert "[0, 1, 2, 3]" in said, done.stderr[-3000:]
    assert "{} corrupt data in a journal (offset 0): the checksum is wrong" in said, said
    assert "written" in said, said


@pytest.mark.timeout(200)
def test_a_cluster_goes_on_with_the_files_of_one_process_and_the_other_way_round(tmp_path: Path) -> None:
    command = [sys.executable, "-c", LOCAL_FIRST, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=180, check=False)
    assert printed_lines(done.stdout) == ["[1]", "[1, 2]", "[1, 2, 3]", "[1, 2, 3, 4]"], done.stderr[-3000:]
