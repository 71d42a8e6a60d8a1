"""The gateways of `serve --every-node` return on real Ray nodes."""

import json
import os
import shutil
import signal
import subprocess
import sys

import pytest
from tests.support.http_server import call, unassigned_port
from tests.support.several_nodes import SeveralNodes
from tests.support.waiting import wait_until

from raylite.actors.cluster import local_clusters, nodes, processes, ray_actors, system
from raylite.client.process import process
from raylite.protocol.gateways import GatewayOptions, gateway_name
from raylite.router.background import background
from raylite.runtime.ports.registry import KeepGateways


@pytest.mark.timeout(300)
def test_gateways_return_after_down_and_up(tmp_path):
    def run(*arguments, check=True):
        line = [sys.executable, "-m", "raylite.cli.main", *arguments, "--json", "--data", str(tmp_path)]
        done = subprocess.run(line, capture_output=True, text=True, timeout=120, check=False)
        assert not (check and done.returncode), done.stdout + done.stderr
        return json.loads(done.stdout) if check else done

    def gateways():
        return [
            one["actor"].rpartition(":")[2] for one in run("status")["actors"] if one["role"] == "gateway"
        ]

    port = str(unassigned_port())
    try:
        run("up", "--no-dashboard", "--http", str(unassigned_port()))
        (url,) = run("serve", "--every-node", "--port", port)["serving"]
        token = run("token", "create", "app", "--scope", "read")["token"]
        run("down")
        run("up", "--no-dashboard")
        wait_until(lambda: local_clusters.is_listening(f"127.0.0.1:{port}"), 60)
        assert [call(f"{url}/metrics", one, method="GET")[0] for one in ("", token)] == [401, 200]
        assert gateways() == [port]
        assert run("serve", "--every-node", "--port", port, "--rate", "100")["serving"] == [url]
        assert len(run("serve", "--stop", "--port", port)["ended"]) == 1
        assert gateways() == []

        started = system.read_cluster_file(tmp_path).live_processes()
        (head,) = (pid for pid in started if processes.command_line_contains(pid, "--gcs_server_port"))
        os.kill(head, signal.SIGSTOP)
        try:
            silent = run("status", check=False)
        finally:
            os.kill(head, signal.SIGCONT)
        assert (silent.returncode, "no response within" in silent.stderr) == (1, True)
    finally:
        run("down", check=False)


@pytest.mark.timeout(300)
def test_gateway_returns_with_a_node_whose_disk_is_empty(tmp_path):
    """The nodes share this machine's port, so only one gateway listens. The others run, and wait for the port."""
    options = GatewayOptions("127.0.0.1", unassigned_port(), "")

    def has_one_gateway_on_each_node():
        wanted = {gateway_name(one.id, options.port) for one in nodes.live_nodes()}
        named = {*ray_actors.running_or_restarting_actor_names("gateway:")}
        return len(wanted) == 3 and wanted == named and wanted <= nodes.actor_locations().keys()

    cluster = SeveralNodes(tmp_path, "ace")
    try:
        background.run(process.peers.registry.perform(KeepGateways(options.port, options)))
        wait_until(has_one_gateway_on_each_node, 60)
        cluster.lose("e")
        wait_until(lambda: len(nodes.live_nodes()) == 2, 60)
        shutil.rmtree(cluster.disk("e"))
        cluster.add("e")
        wait_until(has_one_gateway_on_each_node, 60)
    finally:
        cluster.stop()
