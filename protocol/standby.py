"""What the registry tells its standby (docs/internals/failover.md)."""

from __future__ import annotations

import msgspec

from raylite.protocol.bookmark import Bookmark
from raylite.protocol.quorum import Members
from raylite.protocol.system import FollowerLocation, Node


class NodeLosses(msgspec.Struct, frozen=True):
    """How often a node has recently failed, and for how long it has worked since. That is None while it fails."""

    count: int
    working_seconds: float | None


class ClusterView(msgspec.Struct, frozen=True):
    """What a registry needs in order to start without Ray's head.

    Attributes:
        nodes_by_actor: The nodes of the hosts, the dedicated actors, the registry and the routing actor.
        probes_by_node: The followers and then the hosts of each storage node.
        displaced: The ids of the databases that lost their dedicated actors with a node, and wait to get new ones.
        losses_by_node: The nodes that have recently failed, so that their probation outlasts the registry.
        registry_returns: How often a working registry has recently moved nearer to Ray's head.
    """

    nodes: tuple[Node, ...]
    follower_locations: tuple[FollowerLocation, ...]
    catalogue_members: Members
    catalogue_position: Bookmark | None
    nodes_by_actor: dict[str, str]
    probes_by_node: dict[str, list[str]]
    displaced: tuple[str, ...]
    losses_by_node: dict[str, NodeLosses]
    registry_returns: int
