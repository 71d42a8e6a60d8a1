"""Checks the ports and the disks of the storage nodes before a system starts."""

from __future__ import annotations

import warnings
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Any

import ray as _ray

from raylite.actors.cluster import nodes
from raylite.actors.service.service import node_directory
from raylite.actors.storage.mounts import network_file_system, network_warning
from raylite.actors.stream import ports
from raylite.policies.port_range import PORTS_TO_START, parse_port_range
from raylite.policies.system import Node, Settings

ray: Any = _ray  # Ray leaves parts of its API untyped


def check_nodes(storage: Sequence[Node], settings: Settings) -> None:
    """Warn of data directories on network file systems. Raise `Unreachable` if a node lacks free ports."""
    if settings.virtual:  # every actor runs on this node
        check_process(settings, ray.util.get_node_ip_address())
        return
    affected: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for node, (directory, kind) in sorted(nodes.on_nodes(storage, partial(_inspect_node, settings)).items()):
        if kind:
            affected[directory, kind].append(node[:8])
    for (directory, kind), ids in affected.items():
        _warn(f"{directory} of node{'s' if len(ids) > 1 else ''} {', '.join(ids)}", kind)


def check_process(settings: Settings, host: str) -> None:
    """As `check_nodes`, for a system whose actors all listen on `host`, an address of this machine."""
    directory, kind = _inspect(settings, host)
    if kind:
        _warn(directory, kind)


def _inspect_node(settings: Settings) -> tuple[str, str]:
    return _inspect(settings, ray.util.get_node_ip_address())


def _inspect(settings: Settings, host: str) -> tuple[str, str]:
    if (allowed := parse_port_range(settings.config.actor_ports)) is not None:
        ports.check_free(host, allowed, PORTS_TO_START)
    directory = node_directory(settings.data_dir, settings.virtual)
    return str(directory), network_file_system(directory)


def _warn(directory: str, kind: str) -> None:
    warnings.warn(network_warning(directory, kind), RuntimeWarning, stacklevel=3)
