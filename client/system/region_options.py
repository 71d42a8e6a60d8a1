"""Runs a user's Ray tasks and actors in a region, whether it is real or simulated."""

from __future__ import annotations

from typing import Any

from raylite.client.lifecycle import settings, uses_in_process_system
from raylite.client.regions import REGION_VARIABLE, check_region_is_known
from raylite.protocol.errors import InvalidName, NotAllowed
from raylite.protocol.system import REGION_LABEL, REGION_OF_UNLABELLED_NODES
from raylite.router import backends
from raylite.router.background import background


def region_options(region: str) -> dict[str, Any]:
    """Return the Ray options that run a task or an actor in a region.

    Every handle that the worker opens or receives then reads from that region's replica. On a cluster, the result is a
    `label_selector` for the region's nodes. With simulated regions, it is a `runtime_env` that sets `RAYLITE_REGION`,
    which the worker's own tasks and actors inherit. Either replaces the option of that name in `@ray.remote`.

    Args:
        region: The region's name.

    Returns:
        Keyword arguments for `.options()`.

    Raises:
        InvalidName: The region is unknown, or no live node of the cluster has its label.
        NotAllowed: This process uses `raylite.local()`.

    Example:
        ```python
        import ray


        @ray.remote
        def region_of(db):
            return db.region


        db = raylite.connect("shop")
        assert ray.get(region_of.options(**raylite.region_options("apac")).remote(db)) == "apac"
        ```
    """
    joined = settings()
    if uses_in_process_system():
        raise NotAllowed(
            "running a Ray task or actor in a region of `raylite.local()`",
            "Call `raylite.init(wan=True)` instead, which simulates regions on Ray.",
        )
    if joined.simulated_region_names:
        background.run(check_region_is_known(joined, region))
        return {"runtime_env": {"env_vars": {REGION_VARIABLE: region}}}
    labels = set(background.run(backends.load_ray_backend().node_regions())) - {REGION_OF_UNLABELLED_NODES}
    if region not in labels:  # Ray would wait for such a node without end
        found = f"the nodes are in {', '.join(sorted(labels))}" if labels else ""
        advice = found or "to simulate regions, start raylite with `wan=True` or `regions`"
        raise InvalidName(region, f"no live node has it as its label {REGION_LABEL}; {advice}")
    return {"label_selector": {REGION_LABEL: region}}
