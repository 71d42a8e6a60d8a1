"""`raylite upgrade`: joins the Ray cluster, says what will change, and runs the handover."""

from __future__ import annotations

import contextlib
import io
import os
import sys
import time
from collections.abc import Mapping
from pathlib import Path

import click

from raylite.actors.cluster import compatibility, nodes, system
from raylite.actors.cluster.upgrade.handover import Handover
from raylite.actors.startup import data_format
from raylite.actors.startup.data_directory import DataDirectory
from raylite.cli.lifecycle import cluster
from raylite.cli.printing import output
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.system import checked_hibernation_idle_seconds, retention_days_to_seconds
from raylite.protocol.versions import DATA_FORMAT_VERSION
from raylite.runtime.platform.paths import data_directory


def upgrade_system(
    data_dir: Path | None,
    overrides: Mapping[str, float | str] | None,
    hibernate: float | None,
    retention: float,
    *,
    only_check: bool,
    is_confirmed: bool,
) -> dict[str, object]:
    """Hand the running system over to this process's release, and return the facts to print."""
    hibernate_seconds = None if hibernate is None else checked_hibernation_idle_seconds(hibernate)
    retention_seconds = retention_days_to_seconds(retention)
    path = data_directory(data_dir)
    data_format.check_stored_format_versions(path)
    found = cluster.find_running_cluster(path)
    if (address := os.environ.get("RAY_ADDRESS", "local")) != "local" and not (found and found.pids):
        found = system.ClusterFile(address, "", ())
    if found is None:
        raise Unreachable(f"raylite in {path}", "it is not running", "Start it with `raylite up`.")
    began = time.monotonic()

    def report(step: str) -> None:
        output.print_note(f"{time.monotonic() - began:5.1f} s  {step}")

    def work(directory: DataDirectory) -> dict[str, object]:
        with nodes.cluster_lock("the start of the system", limits.BOOTSTRAP_WAIT_SECONDS):
            report("checking the nodes")
            handover = Handover(directory, overrides, hibernate_seconds, retention_seconds)
            handover.check()
            stored_format = directory.read_format_version()
            if raises_format := stored_format != DATA_FORMAT_VERSION:
                output.print_note(
                    f"This upgrade raises the data format from {stored_format} to {DATA_FORMAT_VERSION}. "
                    "There is no way back: the old release cannot open the data afterwards."
                )
            if not only_check:
                if raises_format and not is_confirmed and sys.stdin.isatty():
                    click.confirm("Continue?", abort=True, err=True)
                report("starting the new processes")
                handover.prepare()
                handover.switch(report)
                report("finished")
            return {
                "from": handover.before.version,
                "to": compatibility.RAYLITE_VERSION_STRING,
                "nodes": len(handover.nodes),
                "raises_format": raises_format,
                "upgraded": not only_check,
            }

    # Ray prints a warning about the number of idle workers to standard output.
    with cluster.defer_python_warnings(), contextlib.redirect_stdout(io.StringIO()):
        return cluster.run_while_connected_to_ray(path, lambda: found, work)[1]
