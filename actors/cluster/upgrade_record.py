"""What an upgrade must restore after it has stopped the system. The GCS keeps it until the upgrade has finished."""

from __future__ import annotations

from typing import Final

import msgspec

from raylite.actors.cluster import ray_private
from raylite.protocol.gateways import GatewayOptions
from raylite.protocol.regions import Regions

GCS_KEY: Final = b"upgrade"


class StartOptions(msgspec.Struct, frozen=True):
    """The fields of `Settings` that an upgrade reads from another release. They must keep their names."""

    system_id: str
    regions: Regions
    simulates_wan_latency: bool
    simulated_region_names: tuple[str, ...]
    cold: str
    hibernate_seconds: float
    retention_seconds: float


class UpgradeRecord(msgspec.Struct, frozen=True):
    """The system as it ran before the upgrade. `gateways` has the options by actor name."""

    version: str
    options: StartOptions
    storage_nodes: set[str]
    nodes_by_actor: dict[str, str]
    gateways: dict[str, GatewayOptions]
    routing_policy: bytes


_DECODER: Final = msgspec.msgpack.Decoder(UpgradeRecord)


def load() -> UpgradeRecord | None:
    """Return the record of an unfinished upgrade, or None."""
    stored = ray_private.kv_get(GCS_KEY)
    return _DECODER.decode(stored) if stored else None


def store(record: UpgradeRecord) -> None:
    """Record that an upgrade is about to stop the system."""
    ray_private.kv_put(GCS_KEY, msgspec.msgpack.encode(record))


def delete() -> None:
    """Record that no upgrade is in progress."""
    ray_private.kv_delete(GCS_KEY)


def previous_node(actor: str) -> str:
    """Return the node that has an actor's files and a process ready for it during an upgrade, or else ""."""
    record = load()
    return record.nodes_by_actor.get(actor, "") if record else ""
