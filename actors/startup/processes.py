"""Chooses the class of a process that runs databases. The Ray, local and simulated clusters all start it from here."""

from __future__ import annotations

from typing import Any

from raylite.actors.host.host import Host
from raylite.actors.primary.primary import Primary
from raylite.actors.replica.replica import Replica
from raylite.protocol.hosting import PrimaryOrReplicaConfig
from raylite.protocol.system import PrimaryConfig, Settings
from raylite.runtime.ports.cluster import ActorEnvironment


def process_class_and_arguments(
    name: str,
    region: str,
    guest: PrimaryOrReplicaConfig | None,
    settings: Settings,
    environment: ActorEnvironment,
    descriptors: int = 0,
) -> tuple[type[Any], tuple[object, ...]]:
    """Return the recipe for `Cluster.start_process`. Ray's dashboard shows the name of the class.

    The only guest of a process is the actor itself, so nothing stands between it and its requests.
    """
    if guest is None:
        return Host, (name, region, settings, environment, descriptors)
    return Primary if isinstance(guest, PrimaryConfig) else Replica, (guest, settings, environment)
