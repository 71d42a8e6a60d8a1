"""When raylite tells Ray that a node is dead. tests/cluster/test_dead_nodes.py covers Ray's side."""

import asyncio
import json
import re
import subprocess
import sys
import threading
from functools import partial
from unittest.mock import AsyncMock, Mock

import cloudpickle
import pytest
from click.testing import CliRunner
from ray.exceptions import ActorDiedError, ActorUnavailableError, GetTimeoutError

from raylite.actors.cluster import (
    dead_nodes,
    final_upload,
    head_status,
    launch,
    nodes,
    ray_calls,
    ray_private,
)
from raylite.actors.cluster.final_upload import UploadOutcome, UploadReport
from raylite.actors.cluster.nodes import run_on_head
from raylite.actors.cluster.ray_private import Raylet
from raylite.actors.registry.supervision import liveness, registry_failure
from raylite.cli.main import main
from raylite.client.monitoring.wording import describe_head_node_loss
from raylite.protocol.errors import Unreachable
from raylite.protocol.head import HEALTH_CHECK_ADVICE, build_head_node_status, node_timeout_seconds
from raylite.protocol.system import Node
from raylite.runtime.ports.cluster import ActorProcessState


class Cluster:
    """`here` and `at_head` say how each node fails the checks of the remover's process and of the head."""

    def __init__(self, monkeypatch):
        self.raylets = {"head": Raylet("a", 1, 0, True), "worker": Raylet("b", 1, 0)}
        self.here, self.at_head, self.now, self.timeout = {}, {}, 0, 86_400
        self.latency, self.head_runs_tasks, self.head_tasks, self._view = 0, True, 0, self.here
        self.before_check = lambda _: None
        self.remover = dead_nodes.DeadNodeRemover()
        for module, name, value in [
            (ray_private, "live_raylets", self.raylets.copy),
            (ray_private, "unregister_node", lambda node, _: self.raylets.pop(node)),
            (ray_private, "make_raylet_health_check", lambda seconds: partial(self._check, seconds)),
            (nodes, "run_on_head", self._run_on_head),
            (nodes, "load_registry_start_args", lambda: None),
            (head_status, "read_node_timeout_seconds", lambda: self.timeout),
            (dead_nodes, "boottime", lambda: self.now),
        ]:
            monkeypatch.setattr(module, name, value)

    def _check(self, seconds, node, _host, _port):
        self.before_check(node)
        return "silent" if node != "head" and self.latency > seconds else self._view.get(node)

    def _run_on_head(self, function, _seconds):
        self._view, self.head_tasks = self.at_head, self.head_tasks + 1
        try:
            return function() if self.head_runs_tasks else None
        finally:
            self._view = self.here

    def fail(self, node, here, at_head):
        self.here[node], self.at_head[node] = here, at_head

    def seconds_until_removal(self, limit=300, *, has_quorum=True):
        for seconds in range(0, limit, 5):
            if self.remover.check(has_quorum=has_quorum):
                assert "worker" not in self.raylets
                return seconds
            self.now += 5
        return None


@pytest.fixture
def cluster(monkeypatch):
    return Cluster(monkeypatch)


@pytest.mark.parametrize(
    ("here", "at_head", "seconds"),
    [
        (None, "refuses", None),
        (None, "silent", None),
        ("refuses", None, None),
        ("silent", None, None),
        ("refuses", "refuses", 5),
        ("refuses", "silent", 120),
        ("silent", "refuses", 120),
        ("silent", "silent", 120),
    ],
)
def test_node_is_removed_only_if_a_quorum_and_the_head_miss_it(cluster, here, at_head, seconds):
    cluster.fail("worker", here, at_head)
    assert cluster.seconds_until_removal(has_quorum=False) is None
    assert cluster.head_tasks == 0
    assert cluster.seconds_until_removal() == seconds


@pytest.mark.parametrize(("miss", "seconds"), [("refuses", 5), ("silent", 120)])
def test_time_in_which_the_head_reaches_a_node_does_not_count(cluster, miss, seconds):
    for _ in range(3):
        cluster.fail("worker", miss, None)
        assert cluster.seconds_until_removal(10) is None
        cluster.fail("worker", miss, miss)
        assert cluster.seconds_until_removal(seconds) is None


def test_silence_does_not_count_as_refusal(cluster):
    for _ in range(2):
        cluster.fail("worker", "silent", "silent")
        assert cluster.seconds_until_removal(30) is None
        cluster.fail("worker", "refuses", "refuses")
        assert cluster.seconds_until_removal(5) is None


def test_time_without_the_head_does_not_count(cluster):
    cluster.fail("worker", "silent", "silent")
    assert cluster.seconds_until_removal(100) is None
    cluster.now += 600
    assert cluster.seconds_until_removal() == 120


@pytest.mark.parametrize("timeouts", [0, 1])
def test_busy_head_still_condemns_a_silent_node(cluster, monkeypatch, timeouts):
    """The last check waits twice for 10 s, after Ray has started a worker for it."""
    start_seconds = [15, *[1000] * timeouts]

    def get(function, timeout):
        seconds = start_seconds.pop() + 20
        cluster.now += min(seconds, timeout)
        if seconds > timeout:
            raise GetTimeoutError
        return function()

    cluster.fail("worker", "silent", "silent")
    assert cluster.seconds_until_removal(120) is None
    monkeypatch.setattr(nodes, "run_on_head", run_on_head)
    monkeypatch.setattr(nodes, "live_nodes", lambda: [Node("a" * 56, "", head=True)])
    monkeypatch.setattr(nodes, "_make_remote_task", lambda *_, **__: Mock(remote=lambda function: function))
    monkeypatch.setattr(nodes.ray, "get", get)
    for _ in range(timeouts):
        with pytest.raises(Unreachable, match="could not check"):
            cluster.remover.check(has_quorum=True)
        cluster.now += 10
    assert cluster.remover.check(has_quorum=True)


def test_slow_node_that_ray_would_keep_stays(cluster):
    cluster.latency = 9
    assert cluster.seconds_until_removal() is None
    assert not cluster.remover.check(lost=["worker"])


def test_node_stays_if_ray_declares_nodes_dead_itself(cluster):
    cluster.fail("worker", "refuses", "refuses")
    cluster.timeout = 15
    assert cluster.seconds_until_removal() is None


@pytest.mark.parametrize("runs_tasks", [False, True])
def test_head_that_cannot_check_is_an_error_and_condemns_no_node(cluster, runs_tasks):
    cluster.fail("worker", "silent", "silent")
    cluster.head_runs_tasks, cluster.at_head["head"] = runs_tasks, "silent"
    with pytest.raises(Unreachable, match="could not check"):
        cluster.remover.check(lost=["worker"])
    assert "worker" in cluster.raylets


def test_head_is_never_removed(cluster):
    cluster.fail("head", "refuses", "refuses")
    assert cluster.seconds_until_removal() is None


@pytest.mark.parametrize(("at_head", "seconds"), [("refuses", 0), ("silent", None), (None, None)])
def test_rebooted_node_needs_the_head_but_no_quorum(cluster, at_head, seconds):
    cluster.raylets["rebooted"] = Raylet("b", 2, 1)
    cluster.fail("worker", "refuses", at_head)
    assert cluster.seconds_until_removal(has_quorum=False) == seconds
    assert "rebooted" in cluster.raylets


@pytest.mark.parametrize(("at_head", "seconds"), [("silent", 0), (None, None)])
def test_node_whose_journal_has_moved_needs_the_head_but_no_quorum(cluster, monkeypatch, at_head, seconds):
    cluster.raylets["new"] = Raylet("c", 1, 1)
    cluster.fail("worker", "silent", at_head)
    plan = Mock(sites=[Mock(node="worker", follower="follower:3")], settings=Mock(system_id="system"))
    disk = Mock(journals=[Mock(system_id="system", follower_number=3)])
    monkeypatch.setattr(nodes, "load_registry_start_args", lambda: plan)
    monkeypatch.setattr(nodes, "live_nodes", lambda: [Node(one, "enam") for one in ("worker", "new")])
    monkeypatch.setattr(nodes, "scan_data_directories", lambda there, *_: {one.id: disk for one in there})
    assert cluster.seconds_until_removal(has_quorum=False) == seconds


def test_many_nodes_are_checked_at_once_here_and_in_one_task_on_the_head(cluster):
    lost = [f"spot-{number}" for number in range(50)]
    together = threading.Barrier(len(lost), timeout=10)
    cluster.before_check = lambda node: node in lost and together.wait()
    for node in lost:
        cluster.raylets[node] = Raylet(node, 1, 0)
        cluster.fail(node, "silent", "silent")
    assert cluster.remover.check(lost=lost)
    assert ([*cluster.raylets], cluster.head_tasks) == (["head", "worker"], 1)


def test_task_for_the_head_needs_no_raylite(monkeypatch):
    tasks = []
    monkeypatch.setattr(nodes, "run_on_head", lambda task, _: tasks.append(cloudpickle.dumps(task)) or {})
    dead_nodes._ask_head({"worker": Raylet("b", 1, 0)}, ["worker"], 1.0)
    program = "import pickle, sys; sys.modules['raylite'] = None; pickle.load(sys.stdin.buffer)"
    subprocess.run([sys.executable, "-c", program], input=tasks[0], check=True, timeout=60)


@pytest.mark.parametrize(
    ("environment", "config", "is_default"),
    [
        ({}, {}, True),
        ({"RAY_health_check_failure_threshold": "x"}, {}, True),
        (dict([HEALTH_CHECK_ADVICE.split("=")]), {}, False),
        ({}, {"health_check_failure_threshold": 1000}, False),
    ],
)
def test_status_says_what_the_threshold_means_for_other_workloads(environment, config, is_default):
    head = build_head_node_status("rocksdb", [], [86_400], node_timeout_seconds(environment, config))
    _, line = describe_head_node_loss(head, 2)
    assert (HEALTH_CHECK_ADVICE in line) == is_default
    assert re.search(r"ther workloads.* 2 min.* while raylite is stopped", line)


def test_status_names_the_threshold_if_only_other_workloads_use_the_workers(cluster, monkeypatch):
    monkeypatch.setattr(nodes, "live_nodes", lambda: [Node("head", "", head=True), Node("worker", "")])
    monkeypatch.setattr(nodes, "actors_by_node", lambda: {"head": ["registry"]})
    monkeypatch.setattr(ray_private, "gcs_storage_type", lambda: "memory")
    assert "at least 24 h" in describe_head_node_loss(head_status.read_head_status(), 0)[1]


@pytest.mark.parametrize(("seconds", "warns"), [(0, False), (15, False), (86_400, True)])
def test_down_warns_that_ray_no_longer_finds_dead_nodes(monkeypatch, tmp_path, seconds, warns):
    report = UploadReport(UploadOutcome.COMPLETE, has_stopped_actors=True, node_timeout_seconds=seconds)
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    monkeypatch.setattr(final_upload, "upload_in_subprocess", lambda *_, **__: report)
    result = CliRunner().invoke(main, ["down", "--json", "--data", str(tmp_path)])
    assert json.loads(result.stdout)["upload"] == "complete"
    assert ("at least 24 h to notice a dead node" in result.stderr) == warns


@pytest.mark.parametrize(
    ("error", "has_quorum", "is_replaced", "is_removed"),
    [
        (ActorUnavailableError("refused", None), True, True, False),
        (ActorUnavailableError("refused", None), False, False, True),
        (ActorDiedError(), True, False, False),
        (None, True, False, False),
    ],
)
def test_caller_recovers_a_registry_whose_dead_node_ray_still_lists(
    cluster, monkeypatch, error, has_quorum, is_replaced, is_removed
):
    cluster.raylets["rebooted"] = Raylet("b", 1, 1)
    cluster.fail("worker", "refuses", "refuses")
    plan = Mock(sites=[Mock(node=one, follower=one) for one in ("head", "worker")])
    followers = {"head": AsyncMock(), "worker": AsyncMock()}
    followers["worker"].check_event_loop_health.side_effect = Unreachable("worker", "refused")
    actors = Mock(actor_proxy=lambda _, name, seconds: followers[name])
    actors.actor_process_state = AsyncMock(return_value=ActorProcessState(node="worker", pid=1))
    for module, name, value in [
        (nodes, "load_registry_start_args", lambda: plan),
        (nodes, "actor_process_state", Mock()),
        (launch, "RayCluster", lambda *_: actors),
        (launch, "start_registry", Mock()),
        (liveness, "_LIVENESS_CHECK_PAUSE_SECONDS", 0.001),
        (registry_failure, "has_primary_lease_expired", AsyncMock(return_value=has_quorum)),
        (ray_calls, "_dead_node_remover", cluster.remover),
    ]:
        monkeypatch.setattr(module, name, value)
    asyncio.run(ray_calls._replace_registry_if_hung(Mock(status=Mock(remote=AsyncMock(side_effect=error)))))
    assert (launch.start_registry.called, "worker" not in cluster.raylets) == (is_replaced, is_removed)
