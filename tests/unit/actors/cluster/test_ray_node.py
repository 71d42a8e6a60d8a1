"""The settings of the Ray nodes that raylite starts. No test here starts Ray or sends a request."""

import json
import os
import subprocess
import sys

import pytest
from ray._private import ray_constants, services

from raylite.actors.cluster import local_clusters, nodes, ray_node, ray_private, system
from raylite.protocol.errors import ParameterError

OUTWARD = "192.0.2.10"

# Stands in for Ray's dashboard.py. It runs Ray's usage task alone, with a mock as the HTTP client.
DASHBOARD = """
import asyncio, json, sys
from unittest import mock

def forbid_network(event, args):
    if event in ("socket.connect", "socket.getaddrinfo"):
        raise SystemExit(f"the mock was bypassed: {args}")

sys.addaudithook(forbid_network)
from ray._common.usage import usage_lib
from ray.dashboard.modules.usage_stats.usage_stats_head import UsageStatsHead

usage_lib.requests = http = mock.Mock()
usage_lib.is_ray_init_cluster = lambda _: False
UsageStatsHead.gcs_client = None
module = object.__new__(UsageStatsHead)
module.usage_stats_enabled, module.client = False, usage_lib.UsageReportClient()
asyncio.run(module.run())
print(json.dumps({"metadata": http.get.call_count, "reports": http.request.call_count, "argv": sys.argv[1:]}))
"""


@pytest.fixture(autouse=True)
def machine(monkeypatch):
    monkeypatch.setattr(os, "environ", os.environ.copy())
    monkeypatch.delenv(ray_node.NODE_IP_ENV_VAR, raising=False)
    monkeypatch.setattr(ray_constants, "ENABLE_RAY_CLUSTER", True)
    monkeypatch.setattr(services, "node_ip_address_from_perspective", lambda _: OUTWARD)


@pytest.mark.slow
def test_dashboard_of_an_embedded_node_sends_no_request(tmp_path, monkeypatch):
    script = tmp_path / "dashboard.py"
    script.write_text(DASHBOARD)
    runs = []

    def run(command, _process_type):
        printed = subprocess.check_output(command, env=os.environ | {"HOME": str(tmp_path)}, timeout=100)
        runs.append(json.loads(printed))

    def start_dashboard(*_):
        command = [sys.executable, str(script), "--port=1"]
        services.start_ray_process(command, ray_constants.PROCESS_TYPE_DASHBOARD)

    monkeypatch.setattr(services, "start_ray_process", run)
    monkeypatch.setattr(nodes, "connect", start_dashboard)
    system.connect_or_start_ray("local")
    assert runs.pop() == {"metadata": 0, "reports": 0, "argv": ["--port=1"]}
    assert list(tmp_path.iterdir()) == [script]
    start_dashboard()
    assert runs.pop() == {"metadata": 3, "reports": 1, "argv": ["--port=1"]}, "Ray alone calls the mock"


@pytest.mark.parametrize(
    ("host", "tls", "shown"),
    [("127.0.0.1", "0", "127.0.0.01"), ("127.0.0.1", "1", "127.0.0.1"), (OUTWARD, "0", OUTWARD)],
)
def test_raylet_shows_an_address_that_drivers_can_join(monkeypatch, host, tls, shown):
    def command(host):
        return ["raylet", f"--gcs-address={host}:1", f"--worker=python --gcs-address={host}:1 --ip=127.0.0.1"]

    monkeypatch.setenv("RAY_USE_TLS", tls)
    monkeypatch.setattr(services, "start_ray_process", lambda command, _: command)
    with ray_node.patch_ray_process_commands():
        assert services.start_ray_process(command(host), ray_constants.PROCESS_TYPE_RAYLET) == command(shown)


def test_loopback_applies_only_while_the_embedded_node_starts(monkeypatch):
    monkeypatch.delenv(ray_constants.ENABLE_RAY_CLUSTERS_ENV_VAR, raising=False)
    seen = []

    def observe(*_):
        inherited = os.environ.get(ray_constants.ENABLE_RAY_CLUSTERS_ENV_VAR)
        seen.append((services.get_node_ip_address(), inherited))

    monkeypatch.setattr(nodes, "connect", observe)
    system.connect_or_start_ray("local")
    system.connect_or_start_ray("auto")
    assert seen == [("127.0.0.1", "0"), (OUTWARD, None)]


@pytest.mark.parametrize(
    ("given", "listening", "joined"),
    [
        ("127.0.0.1:6379", {"127.0.0.1:6379"}, "127.0.0.1:6379"),
        ("localhost:6379", {"localhost:6379"}, "127.0.0.1:6379"),
        ("127.0.0.1:6379", {"127.0.0.1:6379", f"{OUTWARD}:6379"}, f"{OUTWARD}:6379"),
        ("127.0.0.1:6379", {f"{OUTWARD}:6379"}, f"{OUTWARD}:6379"),
        (ray_node.zero_pad_loopback_ip("127.0.0.1:6379"), set(), "127.0.0.1:6379"),
        ("192.0.2.11:6379", set(), "192.0.2.11:6379"),
    ],
)
def test_driver_connects_where_the_cluster_listens(monkeypatch, given, listening, joined):
    seen = []
    monkeypatch.setattr(local_clusters, "is_listening", listening.__contains__)
    monkeypatch.setattr(
        nodes, "connect", lambda address, _: seen.append(ray_private.resolve_address(address))
    )
    system.connect_or_start_ray(given)
    assert seen == [joined]


@pytest.mark.parametrize("given", ["0.0.0.0", "eth0", "::1", "127.0.0.1:80", "224.0.0.1", "203.0.113.1"])
def test_node_ip_must_belong_to_this_machine(monkeypatch, given):
    monkeypatch.setenv(ray_node.NODE_IP_ENV_VAR, given)
    with pytest.raises(ParameterError, match="not an IPv4 address of this machine"):
        ray_node.node_ip()


@pytest.mark.parametrize(("grpc_port", "added"), [(20001, ["--dashboard_agent_listen_port=20002"]), (0, [])])
def test_raylet_need_not_wait_for_an_agent_with_fixed_ports(grpc_port, added):
    command = [
        "raylet",
        f"--metrics-agent-port={grpc_port}",
        "--dashboard_agent_command=a --listen-port=20002",
    ]
    assert ray_node._add_dashboard_agent_port_flag(command) == command + added
