"""A Ray node in each region of a `Network`, and raylite on all of them."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.wan.network import Network

from raylite.actors.cluster.nodes import REGION_LABEL
from raylite.actors.cluster.ray_node import RAY_COMMAND

PORT = 6379


class Nodes:
    """The first region's is the head. Each has a disk of its own below `folder`; programs run on these machines."""

    def __init__(self, network: Network, folder: Path, *up_options: str) -> None:
        self.network, self._folder = network, folder
        self.head, *others = network.addresses
        self._environment = os.environ | {
            "RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32), "RAY_worker_niceness": "0",
            "RAY_USAGE_STATS_ENABLED": "0", "RAY_ADDRESS": f"{network.addresses[self.head]}:{PORT}",
        }  # fmt: skip
        self._start(
            self.head, "--head", f"--port={PORT}", "--include-dashboard=false", f"--temp-dir={folder}/ray"
        )
        for region in others:
            self._start(region, f"--address={self._environment['RAY_ADDRESS']}")
        self.raylite("up", *up_options)

    def run(self, region: str, command: Sequence[str], seconds: float = 120) -> str:
        """What it prints, once it has ended well."""
        begun = self.begin(region, command)
        printed, _ = begun.communicate(timeout=seconds)
        assert begun.returncode == 0, printed
        return printed

    def begin(self, region: str, command: Sequence[str]) -> subprocess.Popen[str]:
        """Begins it on that machine."""
        environment = self._environment | {"RAYLITE_DATA": str(self._folder / region)}
        return subprocess.Popen(
            self.network.inside(region, command), env=environment, stdout=subprocess.PIPE, text=True
        )

    def raylite(self, *arguments: str) -> Any:
        """What a command prints as JSON on the head."""
        command = [sys.executable, "-m", "raylite.cli.main", *arguments, "--json"]
        return json.loads(self.run(self.head, command))

    def _start(self, region: str, *arguments: str) -> None:
        command = [*RAY_COMMAND, "start", *arguments, "--num-cpus=2"]
        command += [f"--node-ip-address={self.network.addresses[region]}", "--object-store-memory=80000000"]
        self.run(region, [*command, f"--labels={REGION_LABEL}={region}"])
