"""Finds the client's own region, and checks the region names that a user gives."""

from __future__ import annotations

import os
import warnings
from typing import Final

from raylite.protocol.errors import InvalidName
from raylite.protocol.system import REGION_OF_UNLABELLED_NODES, Settings
from raylite.router import backends

REGION_VARIABLE: Final = "RAYLITE_REGION"


def declared_region() -> str:
    """Return the region that this process's environment names, or ""."""
    return os.environ.get(REGION_VARIABLE, "")


def process_region(default: str) -> str:
    """Return the region of a handle that was given none: the declared region, the node's, or `default`."""
    return declared_region() or node_region(default)


def node_region(default: str) -> str:
    """Return the region label of this process's node, or `default` if there is none. The call does not block."""
    return backends.current_ray_node_region() or default


def default_region(settings: Settings) -> str:
    """Return the region to assume for a client whose Ray node has no region label.

    That is the first of the regions that the system simulates, or `REGION_OF_UNLABELLED_NODES` if it simulates none.
    """
    return next(iter(settings.simulated_region_names), REGION_OF_UNLABELLED_NODES)


async def check_region_is_known(settings: Settings, region: str) -> None:
    """Raise or warn if a region has neither known coordinates nor Ray nodes, and so is probably misspelled.

    A system with simulated regions raises `InvalidName`, because those regions are fixed at its start.
    A real cluster only warns, because a node with that region label may join later.
    """
    if region in settings.simulated_region_names or settings.regions.coordinates(region) is not None:
        return
    if settings.simulated_region_names:
        raise InvalidName(
            region,
            f"there is no such region; the available regions are: {', '.join(settings.simulated_region_names)}",
        )
    labels = await backends.load_ray_backend().node_regions()
    if region not in labels:
        message = f"Unknown region {region!r}: the cluster has nodes in {', '.join(labels)}."
        warnings.warn(message, RuntimeWarning, stacklevel=2)
