"""Finds out whether Ray nodes still run, without waiting for Ray's health checks. Every function here blocks.

Ray lists a node as alive until its checks have failed, which takes a day in the supplied set-ups.
"""

from __future__ import annotations

import enum
import socket
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Final

from raylite.actors.cluster import ray_private
from raylite.actors.cluster.ray_private import Raylet
from raylite.protocol import limits
from raylite.runtime.platform.executor import DaemonThreadPoolExecutor

SETTINGS_FRAME_TYPE: Final = b"\x04"
HTTP2_GREETING: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + SETTINGS_FRAME_TYPE + bytes(5)
"""What a gRPC client sends first. The server responds with its own settings, and needs no token for that."""
_probe_executor: Final = DaemonThreadPoolExecutor(32, "raylite-probe")


class Reply(enum.Enum):
    """How a raylet's address responds to a connection."""

    GREETS = enum.auto()
    REFUSES = enum.auto()
    SILENT = enum.auto()


def probe(raylets: Mapping[str, Raylet], node_ids: Collection[str]) -> dict[str, Reply]:
    """Probe some of the listed nodes at once."""
    # With `--node-manager-port`, a restarted node listens where its predecessor did.
    by_age = sorted(raylets, key=lambda node: raylets[node].started_ms)
    owners = {(raylets[node].host, raylets[node].port): node for node in by_age}
    probes = {
        node: _probe_executor.submit(_greet, address) for address, node in owners.items() if node in node_ids
    }
    return {node: probes[node].result() if node in probes else Reply.REFUSES for node in node_ids}


def reachable_nodes(node_ids: Collection[str]) -> set[str]:
    """Return those of these nodes whose raylets respond to this process."""
    raylets = ray_private.live_raylets()
    return {node for node, one in probe(raylets, raylets.keys() & {*node_ids}).items() if one is Reply.GREETS}


def _greet(address: tuple[str, int]) -> Reply:
    """A stopped process still accepts connections. With TLS, a raylet shows that it runs by rejecting the greeting."""
    try:
        with (
            socket.create_connection(address, timeout=limits.LIVENESS_CHECK_TIMEOUT_SECONDS) as connection,
            suppress(ConnectionResetError),
        ):
            connection.sendall(HTTP2_GREETING)
            connection.recv(4096)
    except ConnectionRefusedError:
        return Reply.REFUSES
    except OSError:
        return Reply.SILENT
    return Reply.GREETS
