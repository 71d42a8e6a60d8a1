"""A user's computer: its own home directory, Ray token and default cluster."""

import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.waiting import wait_until

from raylite.actors.cluster import ray_node, ray_version
from raylite.actors.cluster.system import ClusterFile
from raylite.cli.lifecycle.cluster import find_free_ports, stop_ray_head_node


class Computer:
    def __init__(self, home, cleanup):
        self.home, self.data, self._cleanup = home, home / ".raylite", cleanup
        self.default_cluster_file = home / "ray/ray_current_cluster"
        (home / "ray_bootstrap_config.yaml").write_text("{}")  # Ray then asks no metadata service
        self.environment = {
            name: value for name, value in os.environ.items() if not name.startswith("RAY")
        } | {
            "HOME": str(home),
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "RAY_TMPDIR": str(home),
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_USAGE_STATS_REPORT_URL": "disabled",
            "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0",
            **ray_version.TOKEN_MODE_VARIABLES,
        }

    def run(self, *command, check=True, **variables):
        done = subprocess.run(
            command, env=self.environment | variables, cwd=self.home, capture_output=True, text=True, timeout=240,
            check=False,
        )  # fmt: skip
        assert done.returncode == 0 or not check, done.stdout[-2000:] + done.stderr[-3000:]
        return done

    def python(self, program, **options):
        return self.run("python", "-c", program, **options)

    def raylite_up(self, *options):
        self._cleanup.callback(self.run, "raylite", "down")
        return self.run("raylite", "up", "--json", *options).stdout

    def keep_ray_on_loopback(self):
        self.environment |= ray_node.env_vars_for_node_ip(ray_node.LOOPBACK_IP)

    def ray_start(self):
        self.keep_ray_on_loopback()
        self.run("ray", "get-auth-token", "--generate")
        command = ["ray", "start", "--head", "--block", f"--port={find_free_ports(1)[0]}"]
        process = subprocess.Popen(
            [*command, f"--temp-dir={self.home}/ray"],
            env=self.environment | {"RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": "0"},
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )
        self._cleanup.callback(process.wait, 60)
        self._cleanup.callback(
            stop_ray_head_node, ClusterFile("none", "", (process.pid,), f"{self.home}/ray")
        )
        wait_until(self.default_cluster_file.exists, what="Ray")


@contextmanager
def new_computer():
    # The paths of Ray's sockets must be short.
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as home, ExitStack() as cleanup:
        yield Computer(Path(home).resolve(), cleanup)
