"""A real Prometheus, configured by `raylite prometheus`, answers Grafana's queries and alerts on a full disk."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
import yaml
from tests.support.computer import new_computer
from tests.support.small_mount import SmallMount, small_mount
from tests.support.waiting import wait_until
from tests.support.writers import send

import raylite
from raylite.cli.lifecycle.backup import back_up
from raylite.cli.lifecycle.cluster import find_free_ports
from raylite.router.background import background

MONITORING = Path(__file__).parents[3] / "docs" / "monitoring"


class Prometheus:
    """One that watches the system of this configuration, oftener than a user's, so that alerts need no minutes."""

    def __init__(self, settings: str, folder: Path) -> None:
        program = shutil.which("prometheus")
        if program is None:
            pytest.skip("there is no prometheus on the path")
        rules = Path(yaml.safe_load(settings)["rule_files"][0])
        (folder / "prometheus.yml").write_text(
            settings.replace("10s", "1s").replace(str(rules), "alerts.yml")
        )
        (folder / "alerts.yml").write_text(re.sub(r"for: \d+m", "for: 0s", rules.read_text()))
        (port,) = find_free_ports(1)
        self._url = f"http://127.0.0.1:{port}/api/v1"
        self.process = subprocess.Popen(
            [program, "--config.file=prometheus.yml", f"--web.listen-address=127.0.0.1:{port}"],
            cwd=folder,
            stderr=subprocess.DEVNULL,
        )

    def get(self, path: str, **asked: str) -> Any:
        """What it answers."""
        with urllib.request.urlopen(
            f"{self._url}/{path}?{urllib.parse.urlencode(asked)}", timeout=10
        ) as answer:
            return json.load(answer)["data"]

    def firing(self) -> set[tuple[str, str]]:
        """Names of alerts, each with the actor or database that it is about."""
        labels = [one["labels"] for one in self.get("alerts")["alerts"] if one["state"] == "firing"]
        return {(one["alertname"], one.get("actor", one.get("database", ""))) for one in labels}


def command(name, data, *options, **variables):
    """Runs `raylite NAME` for this directory."""
    line = [sys.executable, "-m", "raylite.cli.main", name, "--data", data, *options]
    return subprocess.check_output(line, env=os.environ | variables, text=True, timeout=120)


@pytest.fixture
def watched(tmp_path: Path) -> Iterator[tuple[Prometheus, SmallMount]]:
    """A system whose follower 0 has a small disk, and a Prometheus that has watched it since before a restart."""
    data = tmp_path / "data"
    with ExitStack() as stack:
        disk = stack.enter_context(small_mount(data / "followers" / "0", 160 << 20))
        command("up", data)
        stack.callback(command, "down", data)
        (tmp_path / "prometheus").mkdir()
        prometheus = Prometheus(command("prometheus", data), tmp_path / "prometheus")
        stack.callback(prometheus.process.wait, 30)
        stack.callback(prometheus.process.terminate)
        wait_until(
            lambda: prometheus.get("query", query="ray_raylite_problems")["result"], 90, ignoring=[OSError]
        )
        command("down", data)
        wait_until(lambda: ("RayliteSilent", "") in prometheus.firing(), 60, ignoring=[OSError])
        wait_until(lambda: prometheus.get("targets")["activeTargets"] == [], 60, ignoring=[OSError])
        command("up", data, "--no-dashboard", RAY_AUTH_TOKEN=b"another token".hex())
        raylite.init(data_dir=data)
        stack.callback(raylite.shutdown)
        yield prometheus, disk


@pytest.mark.timeout(400)  # its own waits may add up to more than the default
def test_the_dashboard_has_answers_and_a_full_disk_an_alert(
    watched: tuple[Prometheus, SmallMount], tmp_path
) -> None:
    prometheus, disk = watched
    shop = raylite.connect("shop", create=True)
    shop.exec("CREATE TABLE t (a)")
    raylite.create_database("tenant", placement="shared")
    raylite.connect("tenant").exec("CREATE TABLE t (a)")
    assert not any(one.problem for one in back_up(str(tmp_path / "backup"), tmp_path))
    panels = json.loads((MONITORING / "grafana.json").read_text())["panels"]
    asked = [
        one["expr"].replace("$database", ".*").replace("$__rate_interval", "1m")
        for panel in panels
        for one in panel["targets"]
    ]

    def unanswered() -> list[str]:
        shop.prepare("INSERT INTO t VALUES (1)").run()
        with suppress(raylite.Error):
            shop.prepare("SELECT * FROM missing").all()
        return [one for one in asked if not prometheus.get("query", query=one)["result"]]

    quiet = {one for one in asked if one.endswith("> 0")}
    wait_until(lambda: set(unanswered()) <= quiet, 90, ignoring=[OSError])
    assert ("RayliteProblem", "follower:0") not in prometheus.firing()
    disk.fill()
    background.run(send("follower:0", signal.SIGKILL))  # the next one finds what room there is
    wait_until(lambda: ("RayliteProblem", "follower:0") in prometheus.firing(), 60, ignoring=[OSError])
    assert unanswered() == []
    disk.free()
    wait_until(lambda: ("RayliteProblem", "follower:0") not in prometheus.firing(), 60, ignoring=[OSError])


def test_prometheus_finds_the_nodes_of_a_cluster_that_the_user_started(tmp_path):
    with new_computer() as computer:
        computer.ray_start()
        computer.run("raylite", "up", RAY_ADDRESS="auto")
        settings = computer.run("raylite", "prometheus", "--folder", "shared files").stdout
        prometheus = Prometheus(settings, tmp_path)
        with prometheus.process, ExitStack() as stack:
            stack.callback(prometheus.process.terminate)
            wait_until(
                lambda: prometheus.get("query", query="ray_raylite_problems")["result"],
                90,
                ignoring=[OSError],
            )
