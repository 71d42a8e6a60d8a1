"""Checks the ports and the disks of the storage nodes before a system starts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Any

import ray as _ray

from raylite.actors.cluster import nodes
from raylite.actors.startup.machine_check import (
    check_local_ports_and_disk,
    check_ports_and_detect_network_disk,
    warn_of_network_disk,
)
from raylite.protocol.system import Node, Settings

ray: Any = _ray  # Ray leaves parts of its API untyped


def check_node_ports_and_disks(storage: Sequence[Node], settings: Settings) -> None:
    """Warn of data directories on network file systems. Raise `Unreachable` if a node lacks free ports."""
    if settings.simulated_region_names:  # every actor runs on this node
        check_local_ports_and_disk(settings, ray.util.get_node_ip_address())
        return
    affected: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for node, (directory, kind) in sorted(
        nodes.run_on_nodes(storage, partial(_inspect_node_ports_and_disk, settings)).items()
    ):
        if kind:
            affected[directory, kind].append(node[:8])
    for (directory, kind), ids in affected.items():
        warn_of_network_disk(f"{directory} of node{'s' if len(ids) > 1 else ''} {', '.join(ids)}", kind)


def _inspect_node_ports_and_disk(settings: Settings) -> tuple[str, str]:
    return check_ports_and_detect_network_disk(settings, ray.util.get_node_ip_address())
