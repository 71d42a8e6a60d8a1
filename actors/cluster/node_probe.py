"""Finds out whether Ray nodes still run, without waiting for Ray's health checks. Every function here blocks.

Ray lists a node as alive until its checks have failed, which takes a day in the supplied set-ups.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from raylite.actors.cluster import ray_private
from raylite.actors.cluster.ray_private import Raylet, RayletMiss
from raylite.protocol import limits
from raylite.runtime.platform.executor import DaemonThreadPoolExecutor

MAX_CONCURRENT_CHECKS: Final = 256
"""Each check holds a thread and a socket."""
_probe_executor: Final = DaemonThreadPoolExecutor(MAX_CONCURRENT_CHECKS, "raylite-probe")


def find_missing(raylets: Mapping[str, Raylet]) -> dict[str, RayletMiss]:
    """Check these raylets concurrently. Return the nodes that fail the check, and how each fails it."""
    check = ray_private.make_raylet_health_check(limits.LIVENESS_CHECK_TIMEOUT_SECONDS)
    checks = {node: _probe_executor.submit(check, node, one.host, one.port) for node, one in raylets.items()}
    return {node: miss for node, one in checks.items() if (miss := one.result())}


def reachable_nodes(node_ids: Collection[str]) -> set[str]:
    """Return those of these nodes whose raylets respond to this process."""
    raylets = {node: one for node, one in ray_private.live_raylets().items() if node in node_ids}
    return raylets.keys() - find_missing(raylets)
