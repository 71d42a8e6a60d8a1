"""Reports the Ray nodes that raylite uses, which Ray's autoscaler therefore cannot remove."""

from __future__ import annotations

from raylite.client.lifecycle import init, uses_in_process_system
from raylite.policies.placement.node_report import NodeReport
from raylite.router import backends
from raylite.router.background import background


def held_nodes() -> NodeReport:
    """Return the Ray nodes that raylite uses, each with the reason. Ray's autoscaler does not remove these nodes.

    The call blocks. On an event loop, use `await asyncio.to_thread(raylite.held_nodes)`.

    Returns:
        A `NodeReport`. The report is empty under `raylite.local`, which does not use Ray.

    Raises:
        Unreachable: Ray's head node did not respond.

    Example:
        ```python
        for node in raylite.held_nodes().held:
            print(node.address, node.reason, node.warning)
        ```
    """
    init()
    return (
        NodeReport()
        if uses_in_process_system()
        else background.run(backends.load_ray_backend().node_report())
    )
