"""Finds out how the cluster depends on Ray's head node. Every function here blocks."""

from __future__ import annotations

import os
from typing import Final

from raylite.actors.cluster import nodes, ray_private
from raylite.protocol.head import (
    DEFAULT_GCS_RECONNECT_SECONDS,
    HeadStatus,
    build_head_node_status,
    gcs_reconnect_timeout_seconds,
)

_RECONNECT_TIMEOUT_GCS_KEY_PREFIX: Final = b"reconnect-seconds:"


def store_gcs_reconnect_timeout() -> None:
    """Store in the GCS how long this process would wait for a lost head node, under the id of its node.

    The timeout can come from an environment variable, and Ray does not publish a node's environment.
    """
    seconds = gcs_reconnect_timeout_seconds(os.environ, ray_private.system_config())
    ray_private.kv_put(
        _RECONNECT_TIMEOUT_GCS_KEY_PREFIX + nodes.own_node_id().encode(), str(seconds).encode()
    )


def read_head_status() -> HeadStatus:
    """Return how a loss of Ray's head node would affect raylite in the connected cluster.

    That depends on the GCS's storage, the actors on the head, and the workers' reconnect timeouts.
    """
    actors = nodes.actors_by_node()
    heads = {node.id for node in nodes.live_nodes() if node.head}
    worker_seconds = [
        int(
            ray_private.kv_get(_RECONNECT_TIMEOUT_GCS_KEY_PREFIX + node.encode())
            or DEFAULT_GCS_RECONNECT_SECONDS
        )
        for node in actors.keys() - heads
    ]
    head_actors = [name for node in heads for name in actors.get(node, ())]
    return build_head_node_status(ray_private.gcs_storage_type(), head_actors, worker_seconds)
