"""Real Ray nodes are drained under load, by the command and by Ray's own notice, and are then killed."""

from __future__ import annotations

import asyncio
import shutil
import socket
import subprocess
import time
from itertools import count
from pathlib import Path

import pytest
from tests.support.several_nodes import NODES, SeveralNodes
from tests.support.waiting import wait_until

import raylite
from raylite.actors.cluster import gateways, nodes, ray_actors, ray_calls, ray_node
from raylite.actors.cluster.gateways import GatewayOptions
from raylite.actors.registry.repair.audit import member_follower_names
from raylite.client import lifecycle
from raylite.client.admin.by_registry import RegistryAdmin
from raylite.client.lifecycle import joined_runtime
from raylite.protocol.operations import CreateDatabase
from raylite.router.background import background
from raylite.runtime.ports.registry import LookUp, RegistryClient


class Load:
    """Writes to databases, each 20 times a second, and records every failure."""

    def __init__(self) -> None:
        self.written: dict[str, int] = {}
        self.failures: list[Exception] = []
        self.longest_seconds = 0.0
        self._tasks: list[asyncio.Task[None]] = []
        self._is_stopping = False

    async def add(self, name: str, region: str, placement: str, *, is_busy: bool = True) -> None:
        await RegistryAdmin(joined_runtime).send(
            CreateDatabase(name, location_hint=region, replication=region, placement=placement)
        )
        database = await raylite.connect_async(name)
        await database.exec("CREATE TABLE t (n INTEGER); INSERT INTO t VALUES (0)")
        self.written[name] = 1
        if is_busy:
            self._tasks.append(asyncio.create_task(self._write(name, database)))

    async def stop(self) -> None:
        self._is_stopping = True
        await asyncio.gather(*self._tasks)

    def check(self) -> None:
        assert not self.failures
        for name, rows in self.written.items():
            found = raylite.connect(name).prepare("SELECT n FROM t ORDER BY n").raw()
            assert [row[0] for row in found] == [*range(rows)], name

    async def _write(self, name: str, database: raylite.AsyncDatabase) -> None:
        for number in count(1):
            began = time.monotonic()
            try:
                await database.prepare("INSERT INTO t VALUES (?)").bind(number).run()
            except raylite.Error as error:
                self.failures.append(error)
            self.written[name] = number + 1
            self.longest_seconds = max(self.longest_seconds, time.monotonic() - began)
            if self._is_stopping:
                return
            await asyncio.sleep(0.05)


def registry(operation):
    return background.run(RegistryClient(ray_calls.call).perform(operation, 30))


def actors_on(node: str) -> list[str]:
    found = {name: ray_actors.find_actor_handle(name) for name in ray_actors.list_actor_names("")}
    return [
        name
        for name, handle in found.items()
        if handle is not None and nodes.node_id_of_actor(handle) == node
    ]


def fill_the_node_of_the_registry(cluster: SeveralNodes, load: Load) -> tuple[str, str]:
    """Give that node a dedicated, a hosted and a hibernating database. Return its name and its id."""
    name, node = cluster.where("registry"), nodes.node_id_of_actor(ray_actors.find_actor_handle("registry"))
    assert name != "a", "the test cannot kill the head"
    background.run(load.add(f"idle-{name}", NODES[name], "shared", is_busy=False))
    background.run(load.add(f"guest-{name}", NODES[name], "shared"))
    background.run(load.add(f"own-{name}", NODES[name], "dedicated"))
    wait_until(lambda: registry(LookUp(f"idle-{name}")).is_hibernating, 90)
    wait_until(lambda: f"replica:own-{name}:{NODES[name]}" in actors_on(node), 90)
    there = actors_on(node)
    assert {"registry", f"primary:own-{name}", registry(LookUp(f"guest-{name}")).primary_process} <= {*there}
    assert {*member_follower_names(registry(LookUp(f"idle-{name}")).members)} & {*there}
    return name, node


def kill_and_check(cluster: SeveralNodes, load: Load, name: str, followers: set[str]) -> None:
    for database in load.written:
        assert not followers & {*member_follower_names(registry(LookUp(database)).members)}
    assert not followers & {*member_follower_names(nodes.load_registry_start_args().members)}
    cluster.lose(name)
    before = dict(load.written)
    wait_until(
        lambda: all(load.written[one] > rows + 20 for one, rows in before.items() if "idle" not in one), 90
    )
    assert not load.failures


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


@pytest.mark.timeout(480)
def test_nodes_are_drained_under_load_and_the_system_restarts_without_them(tmp_path: Path) -> None:
    cluster, load = SeveralNodes(tmp_path, "ace", hibernate=3), Load()
    try:
        name, node = fill_the_node_of_the_registry(cluster, load)
        listen = GatewayOptions(
            "0.0.0.0", free_port(), NODES[name]
        )  # a gateway on loopback would only be stopped
        background.run(gateways.start_gateway(node, listen, lifecycle.settings()))
        followers, began = {one for one in actors_on(node) if one.startswith("follower:")}, time.monotonic()
        assert cluster.command("drain", node[:8], "--timeout", "0")["state"] == "draining"
        assert raylite.drain_node(node, timeout=120).done
        print(f"drained by the command in {time.monotonic() - began:.1f} s")
        assert actors_on(node) == []
        (successor,) = background.run(gateways.list_gateway_names())
        assert background.run(ray_calls.call(successor, "status")).state == "serving"
        background.run(gateways.drain_and_kill_gateway(successor))
        status = cluster.command("status")
        assert (status["missing"], [one["node"] for one in status["drains"]]) == ([], [node])
        raylite.undrain_node(node)
        wait_until(lambda: followers <= {*actors_on(node)}, 90)  # the actors of its region return too
        assert cluster.command("drain", node)["state"] == "drained"
        kill_and_check(cluster, load, name, followers)

        name, node = fill_the_node_of_the_registry(cluster, load)
        followers, began = {one for one in actors_on(node) if one.startswith("follower:")}, time.monotonic()
        notice = ["--address", nodes.address(), "--node-id", node, "--deadline-remaining-seconds", "120"]
        reason = ["--reason", "DRAIN_NODE_REASON_PREEMPTION", "--reason-message", "spot"]
        subprocess.run([*ray_node.RAY_COMMAND, "drain-node", *notice, *reason], check=True, timeout=60)
        assert raylite.drain_node(node, timeout=120).done  # the notice alone may keep the followers
        wait_until(lambda: not actors_on(node), 120)
        print(f"drained by Ray's notice in {time.monotonic() - began:.1f} s")
        kill_and_check(cluster, load, name, followers)
        with pytest.raises(raylite.NotAllowed, match="no other node"):
            raylite.drain_node(nodes.own_node_id())
        background.run(load.stop())
        print(f"{sum(load.written.values())} writes, the longest in {load.longest_seconds:.1f} s")
        load.check()
    finally:
        cluster.stop()

    cluster = SeveralNodes(tmp_path, "a")
    try:
        load.check()
    finally:
        cluster.stop()


@pytest.mark.timeout(300)
def test_follower_survives_a_restart_and_an_empty_disk_is_refilled(tmp_path: Path) -> None:
    cluster, load = SeveralNodes(tmp_path, "ace", hibernate=3), Load()

    def is_healthy() -> bool:
        status = cluster.command("status")
        problems = [text for one in status["actors"] for text in one["problems"]]
        print(status["tolerated_nodes"], status["missing"], status["drains"], problems)
        return status["tolerated_nodes"] == 1 and not status["missing"] and not problems

    try:
        background.run(load.add("idle", "enam", "shared", is_busy=False))
        background.run(load.add("busy", "enam", "shared"))
        wait_until(lambda: registry(LookUp("idle")).is_hibernating, 90)
        before, name = registry(LookUp("idle")).members, cluster.where("registry")
        node = nodes.node_id_of_actor(ray_actors.find_actor_handle("registry"))
        followers = {one for one in actors_on(node) if one.startswith("follower:")}
        notice = ["--address", nodes.address(), "--node-id", node, "--deadline-remaining-seconds", "120"]
        reason = ["--reason", "DRAIN_NODE_REASON_PREEMPTION", "--reason-message", "restart"]
        subprocess.run([*ray_node.RAY_COMMAND, "drain-node", *notice, *reason], check=True, timeout=60)
        wait_until(lambda: {*actors_on(node)} == followers, 90)
        wait_until(is_healthy, 90)
        cluster.lose(name)
        cluster.add(name)
        wait_until(lambda: {cluster.where(one) for one in followers} == {name}, 90)
        wait_until(is_healthy, 90)
        assert registry(LookUp("idle")).members == before

        cluster.lose(name)
        shutil.rmtree(cluster.disk(name))
        cluster.add(name)
        wait_until(is_healthy, 90)
        assert followers.isdisjoint(member_follower_names(registry(LookUp("idle")).members))
        assert cluster.command("rebalance") == cluster.command("replace-follower", min(followers)) == []
        background.run(load.stop())
        load.check()
    finally:
        cluster.stop()
