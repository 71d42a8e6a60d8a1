"""Ray's real autoscaler, with its provider of local nodes: raylite keeps only the workers that it was given."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import socket
import subprocess
import sys
import time

import psutil
import pytest
import ray
from ray.autoscaler._private.fake_multi_node.node_provider import FAKE_HEAD_NODE_ID as HEAD
from tests.support.waiting import wait_until

import raylite
from raylite.actors.cluster import nodes, ray_actors, ray_node, ray_private, system
from raylite.protocol.limits import MIN_OBJECT_STORE_BYTES
from raylite.protocol.system import STORAGE_NODE_LABEL

IDLE_SECONDS = 6
SCRIPTS = (
    "initialization_commands setup_commands head_setup_commands worker_setup_commands head_start_ray_commands "
    "worker_start_ray_commands cluster_synced_files rsync_exclude rsync_filter"
)


def configuration(address):
    def worker(name, **labels):
        resources = {"CPU": 1, name: 1, "object_store_memory": MIN_OBJECT_STORE_BYTES}
        return {
            "resources": resources,
            "labels": labels,
            "node_config": {},
            "min_workers": 0,
            "max_workers": 1,
        }

    return {
        "cluster_name": "test",
        "max_workers": 2,
        "idle_timeout_minutes": IDLE_SECONDS / 60,
        "upscaling_speed": 1.0,
        "provider": {
            "type": "external",
            "module": "ray.autoscaler._private.fake_multi_node.node_provider.FakeMultiNodeProvider",
            "use_node_id_as_ip": True,
            "disable_node_updaters": True,
            "disable_launch_config_check": True,
            "launch_multiple": True,
            "head_node_id": HEAD,
            "gcs_address": address,
        },
        "head_node_type": "ray.head.default",
        "available_node_types": {
            "ray.head.default": {"resources": {"CPU": 2}, "node_config": {}, "max_workers": 0},
            "compute": worker("compute", **{nodes.REGION_LABEL: "weur"}),
            "storage": worker("storage", **{STORAGE_NODE_LABEL: "true"}),
        },
        "auth": {},
        "docker": {},
        "file_mounts": {},
        "file_mounts_sync_continuously": False,
        **{name: [] for name in SCRIPTS.split()},
    }


@pytest.fixture
def address(tmp_path):
    """The address of a head with an autoscaler."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    address, log = f"{ray.util.get_node_ip_address()}:{port}", tmp_path / "head.log"
    (tmp_path / "cluster.json").write_text(json.dumps(configuration(address)))
    command = [
        *ray_node.RAY_COMMAND, "start", "--head", "--block", f"--port={port}", "--num-cpus=2",
        "--include-dashboard=false", "--min-worker-port=0", "--max-worker-port=0", "--dashboard-agent-listen-port=0",
        f"--object-store-memory={MIN_OBJECT_STORE_BYTES}", f"--autoscaling-config={tmp_path / 'cluster.json'}",
    ]  # fmt: skip
    with pytest.MonkeyPatch.context() as patch, log.open("w") as output:
        shared = {
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN": secrets.token_hex(32),
            **system.RAY_NODE_ENVIRONMENT_VARIABLES,
        }
        for name, value in shared.items():
            patch.setenv(name, value)
        ray_private.reread_auth_token()
        environment = {
            **os.environ,
            "AUTOSCALER_UPDATE_INTERVAL_S": "1",
            "RAY_FAKE_CLUSTER": "1",
            "RAY_enable_autoscaler_v2": "1",
            "RAY_CLOUD_INSTANCE_ID": HEAD,
            "RAY_OVERRIDE_NODE_ID_FOR_TESTING": HEAD,
        }
        head = subprocess.Popen(command, stdout=output, stderr=subprocess.STDOUT, env=environment)
        try:
            wait_until(lambda: "Ray runtime started" in log.read_text() or head.poll() is not None, 90)
            assert head.poll() is None, log.read_text()
            yield address
        finally:
            raylite.shutdown()
            with contextlib.suppress(psutil.NoSuchProcess):
                for process in psutil.Process(head.pid).children(recursive=True):
                    with contextlib.suppress(psutil.NoSuchProcess):
                        process.kill()
            head.kill()
            head.wait()
    ray_private.reread_auth_token()


def is_alive(node):
    return node in {one.id for one in nodes.live_nodes()}


def status(address, data, *options):
    command = [sys.executable, "-m", "raylite.cli.main", "status", "--data", str(data), *options]
    environment = os.environ | {"RAY_ADDRESS": address}
    return subprocess.run(
        command, capture_output=True, text=True, timeout=60, check=False, env=environment
    ).stdout


def restart(name):
    """Kill an actor's process, and wait until the actor runs again."""

    def pid():
        records = ray_private.actor_records()
        return next((one["Pid"] for one in records if (one["Name"], one["State"]) == (name, "ALIVE")), None)

    before = wait_until(pid, 90)
    psutil.Process(before).kill()
    wait_until(lambda: pid() not in (None, before), 90)


@pytest.mark.timeout(400)
def test_worker_that_came_for_a_task_is_removed_while_a_database_is_in_use(address, tmp_path):
    @ray.remote(resources={"compute": 1})
    class Client:
        """Keeps the worker busy while it lives."""

        def use(self):
            raylite.connect("shop").with_session().prepare("SELECT count(*) FROM t").raw()
            raylite.connect("hosted", create=True, placement="shared").exec("CREATE TABLE t (n)")
            return ray.get_runtime_context().get_node_id()

    @ray.remote(resources={"storage": 1})
    def on_storage_node():
        return ray.get_runtime_context().get_node_id()

    data = tmp_path / "data"
    raylite.init(address, data_dir=data)
    shop = raylite.connect("shop", create=True)
    shop.exec("CREATE TABLE t (n)")
    written = []

    def write():
        shop.prepare("INSERT INTO t VALUES (?)").bind(len(written)).run()
        written.append(len(written))
        return True

    client = Client.remote()
    worker = ray.get(client.use.remote(), timeout=120)
    assert set(nodes.actors_by_node()) == {HEAD}
    for name in ("routing", "primary:shop", *ray_actors.list_actor_names("host:"), "registry"):
        restart(name)
    write()
    assert is_alive(worker)
    assert set(nodes.actors_by_node()) == {HEAD}

    ray.kill(client)
    idle_since = time.monotonic()
    wait_until(lambda: write() and not is_alive(worker), 60)
    print(f"the worker was removed {time.monotonic() - idle_since:.0f} s after its task")

    storage = ray.get(on_storage_node.remote(), timeout=90)
    wait_until(lambda: storage in nodes.actors_by_node(), 90)
    time.sleep(2 * IDLE_SECONDS)  # the autoscaler would remove an idle node meanwhile
    held = json.loads(status(address, data, "--json"))["nodes"]["held"]
    assert {one["id"]: one["reason"] for one in held} == {HEAD: "journal", storage: "label"}
    assert {one.id for one in raylite.held_nodes().held} == {HEAD, storage}
    assert [n for (n,) in shop.prepare("SELECT n FROM t").raw()] == written
