"""How a process joins, leaves and joins again. A fake stands in for Ray."""

import asyncio
import os
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import raylite
from raylite.actors.cluster import local_clusters, nodes, system
from raylite.client import handle_router, lifecycle
from raylite.client.handle_router import SystemReference
from raylite.client.process import process
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.regions import Regions
from raylite.protocol.system import Settings
from raylite.router import backends

HEAD = "10.0.0.1:6379"


class FakeRay:
    """A cluster at HEAD that runs a system. `addresses` records each connection."""

    def __init__(self):
        self.addresses, self.name, self.token = [], "", ""
        self.settings = Settings("system", "data", b"key", Regions())

    def connect(self, address, options):
        self.addresses.append(address)
        self.name = "session"

    def connect_to_recorded_cluster(self, recorded):
        self.token = recorded.token
        self.connect(recorded.address, {})

    def shutdown(self):
        self.name = ""


@pytest.fixture
def ray(monkeypatch, tmp_path):
    fake = FakeRay()
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    monkeypatch.setenv("RAYLITE_DATA", str(tmp_path / "default"))
    monkeypatch.setattr(process, "pid_that_connected_to_ray", 0)
    monkeypatch.setattr(nodes, "is_connected", lambda: bool(fake.name))
    monkeypatch.setattr(nodes, "cluster_name", lambda: fake.name)
    monkeypatch.setattr(nodes, "address", lambda: HEAD)
    monkeypatch.setattr(nodes, "connect", fake.connect)
    monkeypatch.setattr(nodes, "disconnect", fake.shutdown)
    monkeypatch.setattr(system, "RAY_NODE_ENVIRONMENT_VARIABLES", {})
    monkeypatch.setattr(system, "connect_to_recorded_cluster", fake.connect_to_recorded_cluster)
    monkeypatch.setattr(local_clusters, "is_listening", lambda address: address == HEAD)
    monkeypatch.setattr("raylite.actors.cluster.head_probe._probe", lambda at: "" if at == HEAD else "silent")
    monkeypatch.setattr(system, "running_system_settings", lambda: fake.settings)
    yield fake
    raylite.shutdown()


def test_init_joins_the_same_cluster_after_ray_shutdown(ray):
    ray.connect(HEAD, {})  # the program's own `ray.init`
    raylite.init()
    ray.shutdown()
    raylite.init()
    assert ray.addresses == [HEAD, HEAD]
    assert process.is_connected


def test_init_keeps_its_options_after_ray_shutdown(ray, tmp_path):
    raylite.init(HEAD, data_dir=tmp_path, regions=["weur"])
    before = process.init_options
    ray.shutdown()
    raylite.init()
    assert (process.init_options, ray.addresses) == (before, [HEAD, HEAD])


def test_failed_reconnection_keeps_the_options_until_shutdown(ray, tmp_path, monkeypatch):
    raylite.init(HEAD, data_dir=tmp_path)
    ray.shutdown()
    monkeypatch.setattr(
        backends.load_ray_backend(), "_start_local_ray_node", lambda _: ray.connect("embedded", {})
    )
    with monkeypatch.context() as outage:
        outage.setattr(nodes, "connect", Mock(side_effect=ConnectionError))
        with pytest.raises(raylite.Unreachable):
            raylite.init()
    raylite.init()
    assert (ray.addresses, process.init_options.data_dir) == ([HEAD, HEAD], tmp_path)
    raylite.shutdown()
    raylite.init()
    assert (ray.addresses[-1], process.init_options.data_dir) == ("embedded", None)


def test_reconnection_follows_a_cluster_that_restarted_at_another_address(ray, tmp_path, monkeypatch):
    moved = "10.0.0.1:6380"
    for address in (HEAD, HEAD, moved):
        system.write_cluster_file(tmp_path, system.ClusterFile(address, "", ()))
        monkeypatch.setattr(local_clusters, "is_listening", address.__eq__)
        raylite.init(data_dir=None if ray.addresses else tmp_path)
        ray.shutdown()
    assert ray.addresses == [HEAD, HEAD, moved]


@pytest.mark.parametrize("address", [HEAD, "http://127.0.0.1:8265", "http://localhost:8265/"])
def test_printed_addresses_join_with_the_recorded_token(ray, tmp_path, monkeypatch, address):
    system.write_cluster_file(
        tmp_path, system.ClusterFile(HEAD, "secret", (), dashboard="http://127.0.0.1:8265")
    )
    monkeypatch.setenv("RAY_ADDRESS", address)
    lifecycle.join_running_system(tmp_path)
    assert (ray.addresses, ray.token) == ([HEAD], "secret")


def test_another_cluster_does_not_get_the_recorded_token(ray, tmp_path):
    system.write_cluster_file(tmp_path, system.ClusterFile(HEAD, "secret", ()))
    raylite.init("10.0.0.2:6379", data_dir=tmp_path)
    assert (ray.addresses, ray.token) == (["10.0.0.2:6379"], "")


def test_ray_client_is_refused_by_name(ray, tmp_path, monkeypatch):
    with pytest.raises(raylite.NotAllowed, match="Ray Client"):
        raylite.init("ray://head:10001")
    client = SimpleNamespace(ray=SimpleNamespace(is_connected=lambda: True))
    monkeypatch.setitem(sys.modules, "ray.util.client", client)
    for call in (raylite.connect, lifecycle.join_running_system):
        with pytest.raises(raylite.NotAllowed, match="Ray Client"):
            call("shop")
    assert (ray.addresses, os.listdir(tmp_path)) == ([], [])


def test_unpickled_handle_joins_from_a_task_and_starts_nothing(ray, tmp_path):
    reference = SystemReference("system", str(tmp_path), DEFAULT_CONFIG, "local")
    with pytest.raises(raylite.Unreachable, match="raylite is not running"):
        asyncio.run(handle_router.client_runtime_for_system(reference))
    assert not ray.addresses
    ray.name = "session"  # a worker is connected from its start
    assert asyncio.run(handle_router.client_runtime_for_system(reference)).settings is ray.settings
    assert not ray.addresses


def test_fork_after_shutdown_may_not_reuse_ray(ray, monkeypatch):
    raylite.init(HEAD)
    raylite.shutdown()
    monkeypatch.setattr(os, "getpid", lambda: -1)
    assert not process.is_forked, "`raylite.local()` works in the child"
    with pytest.raises(raylite.NotAllowed, match="forked"):
        raylite.init(HEAD)


def test_importing_raylite_imports_neither_ray_nor_fastapi():
    program = (
        "import sys, raylite; raylite.policies.routing.Candidate; raylite.errors.Error; "
        "print(sorted({'ray', 'fastapi'} & sys.modules.keys()))"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60) == "[]\n"
    assert all(hasattr(raylite, name) for name in raylite.__all__)


@pytest.mark.parametrize(
    ("uses_ray", "options", "running_in", "addresses"),
    [
        (True, {}, "default", [HEAD]),
        (True, {}, "another", [HEAD, "embedded"]),
        (True, {"regions": "enam"}, "default", ["embedded"]),
        (False, {}, "default", ["embedded"]),
    ],
)
def test_only_a_ray_program_without_options_joins_the_default_cluster(
    ray, monkeypatch, tmp_path, uses_ray, options, running_in, addresses
):
    local_clusters.make_default(HEAD)
    ray.settings = Settings("system", str(tmp_path / running_in), b"key", Regions())
    monkeypatch.setattr(backends, "does_program_use_ray", lambda: uses_ray)
    monkeypatch.setattr(
        backends.load_ray_backend(), "_start_local_ray_node", lambda _: ray.connect("embedded", {})
    )
    raylite.init(**options)
    assert ray.addresses == addresses
