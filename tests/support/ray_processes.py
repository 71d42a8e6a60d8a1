"""Ray nodes that `ray start` runs here. The test's own process never joins them, so it outlives every node."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
from ray.util import get_node_ip_address
from tests.support.waiting import wait_until

from raylite.actors.cluster import ray_node
from raylite.actors.cluster.local_clusters import is_listening
from raylite.cli.lifecycle.cluster import find_free_ports
from raylite.protocol.limits import MIN_OBJECT_STORE_BYTES

ROOT = Path(__file__).parents[2]
START_SECONDS = 120


def printed_lines(output):
    """Return a driver's lines without the warnings that Ray can print between them at any time."""
    return [line for line in output.splitlines() if "(raylet)" not in line]


def printed_object(output):
    """Return the one JSON object that a driver printed. Ray's warnings can have several lines."""
    (line,) = (line for line in output.splitlines() if line.startswith("{"))
    return json.loads(line)


def is_alive(process):
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


class RayProcesses:
    """Starts nodes, commands and programs with the same token and variables, and ends all that it has started."""

    def __init__(self, folder, **variables):
        host = get_node_ip_address()  # Ray lets no worker join a node that listens on loopback only
        self.folder, self.port = folder, find_free_ports(1, host)[0]
        self.address = f"{host}:{self.port}"
        self._temp = tempfile.mkdtemp(prefix="ray-")  # socket paths must be short
        self._started, self._families = {}, {}
        self._environment = {
            **os.environ,
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN": secrets.token_hex(32),
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_worker_niceness": "0",
            "RAYLITE_DATA": str(folder / "head"),
            **variables,
        }

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill(*self._started)
        shutil.rmtree(self._temp, ignore_errors=True)

    def spawn(self, name, command, **variables):
        with self.output(name).open("w") as output:
            self._started[name] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, cwd=ROOT,
                env=self._environment | variables,
            )  # fmt: skip
        return self._started[name]

    def output(self, name):
        return self.folder / f"{name}.log"

    def temp_dir(self, node):
        """Return Ray's directory for a node. A driver that is given the directory joins that node."""
        return os.path.join(self._temp, node)

    def start_redis(self):
        """Start a Redis server that keeps nothing on disk, and return its address."""
        port = find_free_ports(1)[0]
        options = [
            "--bind",
            ray_node.LOOPBACK_IP,
            "--port",
            str(port),
            "--save",
            "",
            "--dir",
            str(self.folder),
        ]
        self.spawn("redis", ["redis-server", *options])
        wait_until(lambda: is_listening(f"{ray_node.LOOPBACK_IP}:{port}"), what="Redis")
        return f"{ray_node.LOOPBACK_IP}:{port}"

    def start_head(self, **variables):
        # Ray would take a killed head's file, and the workers on this machine, for a running head.
        Path(self.temp_dir("head"), "ray_current_cluster").unlink(missing_ok=True)
        options = ["--head", f"--port={self.port}", "--include-dashboard=false"]
        self._start_node("head", [*options, f"--ray-client-server-port={find_free_ports(1)[0]}"], variables)
        self._wait_for_node("head")

    def start_workers(self, *names):
        for name in names:
            self._start_node(name, [f"--address={self.address}"], {})
        for name in names:
            self._wait_for_node(name)

    def _start_node(self, name, options, variables):
        command = [
            *ray_node.RAY_COMMAND, "start", "--block", *options,
            "--num-cpus=1", f"--object-store-memory={MIN_OBJECT_STORE_BYTES}", "--min-worker-port=0",
            "--max-worker-port=0", "--dashboard-agent-listen-port=0", "--disable-usage-stats",
            f"--temp-dir={self.temp_dir(name)}",
        ]  # fmt: skip
        self.spawn(name, command, RAYLITE_DATA=str(self.folder / name), PYTHONUNBUFFERED="1", **variables)

    def _wait_for_node(self, name):
        def has_started():
            assert self._started[name].poll() is None, self.output(name).read_text()
            return "Ray runtime started" in self.output(name).read_text()

        wait_until(has_started, what=f"node {name}")

    def processes(self, name):
        """Return the live processes of a node or program. Those seen by an earlier call count even as orphans."""
        family = self._families.setdefault(name, set())
        if self._started[name].poll() is None:
            with contextlib.suppress(psutil.NoSuchProcess):
                root = psutil.Process(self._started[name].pid)
                family |= {root, *root.children(recursive=True)}
        return [one for one in family if is_alive(one)]

    def workers(self, node, title=""):
        """Return a node's Ray workers whose title starts with `title`."""
        found = []
        for one in self.processes(node):
            with contextlib.suppress(psutil.NoSuchProcess):
                if one.name().startswith(f"ray::{title}"):
                    found.append(one)
        return found

    def kill(self, *names):
        """End every process of these nodes or programs at once, as a power failure would."""
        doomed = [one for name in names for one in self.processes(name)]
        for one in doomed:
            with contextlib.suppress(psutil.NoSuchProcess):
                one.kill()
        for name in names:
            self._started.pop(name).wait()
        wait_until(lambda: not any(map(is_alive, doomed)), what="killed processes to exit")

    def python(self, *arguments, check=True):
        done = subprocess.run(
            [sys.executable, *arguments], capture_output=True, text=True, timeout=START_SECONDS, check=False,
            cwd=ROOT, env=self._environment | {"RAY_ADDRESS": self.address},
        )  # fmt: skip
        assert done.returncode == 0 or not check, done.stdout + done.stderr
        return done

    def raylite(self, *arguments, check=True):
        return self.python("-m", "raylite.cli.main", *arguments, check=check)

    def status(self):
        """Return `raylite status --json` with the exit status as `exit`, or {} if the command printed nothing."""
        done = self.raylite("status", "--json", check=False)
        return json.loads(done.stdout) | {"exit": done.returncode} if done.stdout else {}

    def healthy_status(self):
        return wait_until(
            lambda: (found := self.status()).get("exit") == 0 and found, what="a healthy status"
        )

    def events(self, kind):
        """Return the lines of all nodes' logs that have this `event`."""
        logs = self.folder.glob("*/logs/raylite.jsonl")
        lines = [json.loads(line) for log in logs for line in log.read_text().splitlines()]
        return [one for one in lines if one.get("event") == kind]
