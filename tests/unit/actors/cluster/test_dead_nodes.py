"""When raylite tells Ray that a node is dead. tests/operations covers Ray's side."""

import asyncio
import socket
from unittest.mock import AsyncMock, Mock

import pytest
from ray.exceptions import ActorDiedError, ActorUnavailableError

from raylite.actors.cluster import dead_nodes, head_status, launch, node_probe, nodes, ray_calls, ray_private
from raylite.actors.cluster.node_probe import Reply
from raylite.actors.cluster.ray_private import Raylet
from raylite.actors.registry.supervision import liveness, supervisor
from raylite.client.monitoring.wording import describe_head_node_loss
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.head import HEALTH_CHECK_ADVICE, build_head_node_status, node_timeout_seconds
from raylite.runtime.ports.cluster import ActorProcessState


class Cluster:
    def __init__(self, monkeypatch):
        self.raylets = {"head": Raylet("a", 1, 0, True), "worker": Raylet("b", 1, 0)}
        self.replies, self.now, self.timeout, self.is_silent_to_head = {}, 0, 86_400, True
        self.remover = dead_nodes.DeadNodeRemover()
        for module, name, value in [
            (ray_private, "live_raylets", self.raylets.copy),
            (ray_private, "unregister_node", lambda node, _: self.raylets.pop(node)),
            (node_probe, "_greet", lambda address: self.replies.get(address, Reply.GREETS)),
            (nodes, "run_on_head", lambda _: self.is_silent_to_head),
            (nodes, "load_registry_start_args", lambda: None),
            (head_status, "read_node_timeout_seconds", lambda: self.timeout),
            (dead_nodes, "boottime", lambda: self.now),
        ]:
            monkeypatch.setattr(module, name, value)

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
    ("reply", "seconds"), [(Reply.GREETS, None), (Reply.REFUSES, 5), (Reply.SILENT, 120)]
)
def test_only_the_time_with_a_quorum_counts(cluster, reply, seconds):
    cluster.replies["b", 1] = reply
    assert cluster.seconds_until_removal(has_quorum=False) is None
    assert cluster.seconds_until_removal() == seconds


def test_time_without_the_head_does_not_count(cluster):
    cluster.replies["b", 1] = Reply.SILENT
    assert cluster.seconds_until_removal(100) is None
    cluster.now += 600
    assert cluster.seconds_until_removal() == 120


@pytest.mark.parametrize(
    "change", [{"is_silent_to_head": False}, {"is_silent_to_head": None}, {"timeout": 15}]
)
def test_node_stays_unless_the_head_agrees(cluster, change):
    cluster.replies["b", 1] = Reply.SILENT
    vars(cluster).update(change)
    assert cluster.seconds_until_removal() is None


def test_head_is_never_removed(cluster):
    cluster.replies["a", 1] = Reply.REFUSES
    assert cluster.seconds_until_removal() is None


@pytest.mark.parametrize("port", [1, 2])
def test_rebooted_node_needs_no_quorum(cluster, port):
    cluster.raylets["rebooted"] = Raylet("b", port, 1)
    cluster.replies["b", 1] = Reply.GREETS if port == 1 else Reply.REFUSES
    assert cluster.seconds_until_removal(has_quorum=False) == 0
    assert "rebooted" in cluster.raylets


@pytest.mark.parametrize(
    ("environment", "config", "warns"),
    [
        ({}, {}, True),
        ({"RAY_health_check_failure_threshold": "x"}, {}, True),
        (dict([HEALTH_CHECK_ADVICE.split("=")]), {}, False),
        ({}, {"health_check_failure_threshold": 1000}, False),
    ],
)
def test_status_warns_of_a_head_that_would_end_the_majority(environment, config, warns):
    head = build_head_node_status("rocksdb", [], [86_400], node_timeout_seconds(environment, config))
    assert (HEALTH_CHECK_ADVICE in "".join(describe_head_node_loss(head, 2))) == warns


def test_probe_tells_a_closed_port_from_a_stopped_process(monkeypatch):
    monkeypatch.setattr(limits, "LIVENESS_CHECK_TIMEOUT_SECONDS", 0.2)
    with socket.socket() as raylet:
        raylet.bind(("127.0.0.1", 0))
        raylets = {"node": Raylet(*raylet.getsockname(), 0)}
        assert node_probe.probe(raylets, ["node"]) == {"node": Reply.REFUSES}
        raylet.listen()
        assert node_probe.probe(raylets, ["node"]) == {"node": Reply.SILENT}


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
        (supervisor, "has_primary_lease_expired", AsyncMock(return_value=has_quorum)),
        (ray_calls, "_dead_node_remover", cluster.remover),
    ]:
        monkeypatch.setattr(module, name, value)
    asyncio.run(ray_calls._replace_registry_if_hung(Mock(status=Mock(remote=AsyncMock(side_effect=error)))))
    assert (launch.start_registry.called, "worker" not in cluster.raylets) == (is_replaced, is_removed)
