"""Checks this machine's ports and disk before a system starts."""

from __future__ import annotations

import warnings

from raylite.actors.storage.mounts import network_file_system_type, network_file_system_warning
from raylite.protocol.port_range import MIN_PORTS_IN_RANGE, parse_port_range
from raylite.protocol.system import Settings
from raylite.runtime.platform.paths import node_data_directory
from raylite.runtime.stream import ports


def check_local_ports_and_disk(settings: Settings, host: str) -> None:
    """Check this machine's ports and disk before all actors start on it. They will listen at address `host`.

    Warn if the data directory is on a network file system. Raise `Unreachable` if too few ports are free.
    """
    directory, kind = check_ports_and_detect_network_disk(settings, host)
    if kind:
        warn_of_network_disk(directory, kind)


def check_ports_and_detect_network_disk(settings: Settings, host: str) -> tuple[str, str]:
    """Return the data directory's path, and the type of its network file system or "" if the disk is local.

    Raise `Unreachable` if too few ports are free.
    """
    if (allowed := parse_port_range(settings.config.actor_ports)) is not None:
        ports.check_free_ports(host, allowed, MIN_PORTS_IN_RANGE)
    directory = node_data_directory(settings.data_dir, settings.simulated_region_names)
    return str(directory), network_file_system_type(directory)


def warn_of_network_disk(directory: str, kind: str) -> None:
    """Warn that a data directory is on a network file system of this type."""
    warnings.warn(network_file_system_warning(directory, kind), RuntimeWarning, stacklevel=3)
