"""Finds the client's own region, and checks the region names that a user gives."""

from __future__ import annotations

import warnings

from raylite.actors.cluster import nodes
from raylite.actors.cluster.ray_actors import asked
from raylite.policies.errors import InvalidName
from raylite.policies.system import NO_REGION, Settings


def node_region(default: str) -> str:
    """Return the region label of this process's node, or `default` if there is none. The call does not block."""
    return (nodes.own_region_label() if nodes.is_connected() else "") or default


def default_region(settings: Settings) -> str:
    """Return the region of a client whose node has no region label: the first simulated region, if there is one."""
    return next(iter(settings.virtual), NO_REGION)


async def check_region(settings: Settings, region: str) -> None:
    """Report a region that has neither coordinates nor nodes, which is probably a typing error.

    Virtual regions are fixed when the system starts, so an unknown name raises `InvalidName` there.
    A real cluster only gives a warning, because a node with that label may join later.
    """
    if region in settings.virtual or settings.regions.place(region) is not None:
        return
    if settings.virtual:
        raise InvalidName(
            region, f"there is no such region; the available regions are: {', '.join(settings.virtual)}"
        )
    labels = sorted({node.region for node in await asked(nodes.live_nodes)})
    if region not in labels:
        message = f"Unknown region {region!r}: the cluster has nodes in {', '.join(labels)}."
        warnings.warn(message, RuntimeWarning, stacklevel=2)
