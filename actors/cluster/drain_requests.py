"""The drains that were requested with `raylite drain` or by the registry for a permanently lost node.

Ray's key-value store holds the requests, so every process sees them and they outlive the registry. A request names a
node id, so it does not apply to a node that has restarted. All functions block.
"""

from __future__ import annotations

from typing import Any, Final

import ray as _ray

from raylite.actors.cluster import ray_private
from raylite.policies.placement.draining import NodeIdentifiers

ray: Any = _ray  # Ray leaves parts of its API untyped
_DRAIN_REQUEST_GCS_KEY_PREFIX: Final = b"draining-node:"


def nodes_with_drain_request() -> set[str]:
    """Return the ids of the nodes for which a drain was requested. Some of these nodes may be dead."""
    return {
        key.removeprefix(_DRAIN_REQUEST_GCS_KEY_PREFIX).decode()
        for key in ray_private.kv_keys(_DRAIN_REQUEST_GCS_KEY_PREFIX)
    }


def set_drain_requested(node: str, is_requested: bool) -> None:
    """Record or withdraw, in the GCS, the request to drain a node."""
    if is_requested:
        ray_private.kv_put(_DRAIN_REQUEST_GCS_KEY_PREFIX + node.encode(), b"1")
    else:
        ray_private.kv_delete(_DRAIN_REQUEST_GCS_KEY_PREFIX + node.encode())


def list_node_identifiers() -> list[NodeIdentifiers]:
    """Return the id, IP address and host name of every node that Ray lists, alive or dead."""
    return [
        NodeIdentifiers(one["NodeID"], one["NodeManagerAddress"], one["NodeManagerHostname"], one["Alive"])
        for one in ray.nodes()
    ]


def list_draining_nodes() -> dict[str, bool]:
    """Map the id of each draining node to True if Ray is draining it, or to False if only raylite is."""
    return dict.fromkeys(sorted(nodes_with_drain_request()), False) | dict.fromkeys(
        ray_private.draining_nodes(), True
    )
