"""Finds the Ray node to drain, and decides whether its followers leave too (docs/operations/nodes.md)."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

import msgspec

from raylite.policies.placement.storage_nodes import nodes_for_non_follower_actors
from raylite.protocol.errors import InvalidName
from raylite.protocol.limits import FOLLOWERS
from raylite.protocol.quorum import majority
from raylite.protocol.system import Node, NodeSuitability


class NodeIdentifiers(msgspec.Struct, frozen=True):
    """The names by which a user can refer to a Ray node."""

    id: str
    address: str
    hostname: str
    alive: bool = True


def resolve_node_id(text: str, nodes: Sequence[NodeIdentifiers]) -> str:
    """Return the id of the node with this id, IP address, host name or id prefix, or raise `InvalidName`.

    A dead node matches only if no live node does, because a restarted machine keeps its address.
    """
    key = text.lower()
    for alive in (True, False):
        group = [one for one in nodes if key and one.alive is alive]
        found = [one for one in group if key in (one.id, one.address.lower(), one.hostname.lower())]
        found = found or [one for one in group if one.id.startswith(key)]
        if len(found) == 1:
            return found[0].id
        if found:
            ids = ", ".join(sorted(one.id[:12] for one in found)[:10])
            raise InvalidName(text[:80], f"{len(found)} nodes match ({ids}), so give one node's id")
    raise InvalidName(
        text[:80],
        "no Ray node has this id, id prefix, IP address or host name (`raylite status` lists the nodes)",
    )


def has_usable_node_after_drain(
    nodes: Sequence[Node], held: Collection[str], leaving: Collection[str]
) -> bool:
    """Return whether raylite still has a usable node after the nodes in `leaving` are drained.

    `held` has the ids of the nodes that run a follower.
    """
    staying = [node for node in nodes if node.id not in leaving]
    requires_storage_label = any(node.storage_opt_in_label for node in nodes)
    serving = nodes_for_non_follower_actors(staying, held, requires_storage_label=requires_storage_label)
    return any(node.suitability < NodeSuitability.EXCLUDED for node in serving)


def is_expected_to_return(node: Node) -> bool:
    """Return whether a node that Ray drains is likely to restart with its disk. Ray's notice does not say."""
    return not node.spot and (bool(node.storage_opt_in_label) or not node.autoscaled)


def is_needed_for_a_quorum(
    followers: Collection[str], staying: Collection[str], member_sets: Iterable[frozenset[str]]
) -> bool:
    """Return whether a database that uses one of `followers` has no quorum among the followers in `staying`."""
    return any(
        len(members.intersection(staying)) < majority(FOLLOWERS)
        for members in member_sets
        if not members.isdisjoint(followers)
    )
