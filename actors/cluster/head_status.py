"""Finds out how the cluster depends on Ray's head node. Every function here blocks."""

from __future__ import annotations

import os
from typing import Final

from raylite.actors.cluster import nodes, ray_private
from raylite.protocol import limits
from raylite.protocol.head import (
    DEFAULT_GCS_RECONNECT_SECONDS,
    HeadStatus,
    build_head_node_status,
    gcs_reconnect_timeout_seconds,
    node_timeout_seconds,
)

_RECONNECT_TIMEOUT_GCS_KEY_PREFIX: Final = b"reconnect-seconds:"
_NODE_TIMEOUT_GCS_KEY_PREFIX: Final = b"node-timeout-seconds:"


def store_gcs_reconnect_timeout() -> None:
    """Store in the GCS how long this process would wait for a lost head node, under the id of its node.

    The timeout can come from an environment variable, and Ray does not publish a node's environment.
    """
    seconds = gcs_reconnect_timeout_seconds(os.environ, ray_private.system_config())
    ray_private.kv_put(
        _RECONNECT_TIMEOUT_GCS_KEY_PREFIX + nodes.own_node_id().encode(), str(seconds).encode()
    )


def read_node_timeout_seconds() -> int:
    """Return the silence after which the head declares a node dead, or 0 if the head runs no task to tell."""

    def read_environment() -> dict[str, str]:
        return {name: value for name, value in os.environ.items() if name.startswith("RAY_health_check_")}

    head = next((node for node, raylet in ray_private.live_raylets().items() if raylet.is_head), "")
    key = _NODE_TIMEOUT_GCS_KEY_PREFIX + head.encode()
    if not ray_private.kv_get(key) and (environment := nodes.run_on_head(read_environment)) is not None:
        ray_private.kv_put(key, b"%d" % node_timeout_seconds(environment, ray_private.system_config()))
    return int(ray_private.kv_get(key) or 0)


def leaves_nodes_to_raylite() -> bool:
    """Return whether the head would list a dead node for longer than raylite takes to remove it."""
    return read_node_timeout_seconds() > limits.SILENT_NODE_SECONDS


def read_head_status() -> HeadStatus:
    """Return how a loss of Ray's head node would affect raylite in the connected cluster.

    That depends on the GCS's storage, the actors on the head, and the workers' reconnect timeouts.
    """
    actors = nodes.actors_by_node()
    live = nodes.live_nodes()
    heads = {node.id for node in live if node.head}
    worker_seconds = [
        int(
            ray_private.kv_get(_RECONNECT_TIMEOUT_GCS_KEY_PREFIX + node.encode())
            or DEFAULT_GCS_RECONNECT_SECONDS
        )
        for node in actors.keys() - heads
    ]
    head_actors = [name for node in heads for name in actors.get(node, ())]
    return build_head_node_status(
        ray_private.gcs_storage_type(),
        head_actors,
        worker_seconds,
        read_node_timeout_seconds() if len(live) > 1 else 0,
    )
