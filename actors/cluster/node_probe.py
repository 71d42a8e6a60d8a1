"""Finds out whether Ray nodes still run, without waiting for Ray's health checks.

A GCS that restarts from stored state lists the nodes of its previous run as alive, until their checks have failed.
"""

from __future__ import annotations

import socket
from collections.abc import Collection
from concurrent.futures import as_completed
from typing import Any, Final

import ray as _ray

from raylite.protocol import limits
from raylite.runtime.platform.executor import DaemonThreadPoolExecutor

ray: Any = _ray  # Ray leaves parts of its API untyped
_probe_executor: Final = DaemonThreadPoolExecutor(limits.FOLLOWER_NODES, "raylite-probe")


def is_any_node_reachable(node_ids: Collection[str]) -> bool:
    """Return whether the raylet of one of these nodes accepts a connection. Blocks."""
    raylets = {
        one["NodeID"]: (one["NodeManagerAddress"], one["NodeManagerPort"])
        for one in ray.nodes()
        if one["Alive"]
    }
    # With `--node-manager-port`, a restarted node listens where its predecessor did.
    reused = {address for node, address in raylets.items() if node not in node_ids}
    probes = [_probe_executor.submit(_accepts_connection, one) for one in {*raylets.values()} - reused]
    return any(probe.result() for probe in as_completed(probes))


def _accepts_connection(address: tuple[str, int]) -> bool:
    try:
        with socket.create_connection(address, timeout=limits.LIVENESS_CHECK_TIMEOUT_SECONDS):
            return True
    except OSError:
        return False
