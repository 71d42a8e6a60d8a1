"""Reports which Ray nodes raylite uses, and why. The autoscaler does not remove these nodes."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import msgspec

from raylite.policies.placement.storage_nodes import (
    MAX_FOLLOWER_SPREAD_REQUEST,
    nodes_eligible_for_followers,
    nodes_for_new_followers,
    region_losses_allowed_by,
    surplus_follower_nodes,
)
from raylite.protocol.json_encoding import make_json_encodable
from raylite.protocol.limits import FOLLOWERS
from raylite.protocol.system import (
    STORAGE_NODE_LABEL,
    FollowerNodeCountTarget,
    Node,
    NodeSuitability,
    Settings,
)


@make_json_encodable
class HeldNode(msgspec.Struct, frozen=True):
    """A Ray node that raylite uses, and that the autoscaler therefore does not remove.

    Attributes:
        id: The Ray node id.
        address: The node's IP address.
        region: The node's region.
        head: Whether the node is Ray's head node.
        reason: Why raylite holds the node: `label`, `quorum`, `region`, `fallback`, `journal`, `draining`, `gateway`
            or `actors`. See docs/reference/storage-nodes.md.
        actors: The names of the raylite actors that run on the node.
        warning: What is risky or wasteful about the node and what to do about it, or `""`.
    """

    id: str
    address: str
    region: str
    head: bool
    reason: str
    actors: tuple[str, ...]
    warning: str = ""


@make_json_encodable
class NodeReport(msgspec.Struct, frozen=True):
    """The result of `held_nodes`.

    Attributes:
        held: The nodes that raylite uses, as `HeldNode` objects.
        unused: The number of live nodes that raylite does not use.
        hints: Suggestions for a better choice of nodes, and a warning if cold storage depends on one node.
    """

    held: tuple[HeldNode, ...] = ()
    unused: int = 0
    hints: tuple[str, ...] = ()


def build_node_report(
    nodes: Sequence[Node],
    storage: Collection[str],
    actors: Mapping[str, Sequence[str]],
    goal: FollowerNodeCountTarget,
    *,
    can_grow: bool = True,
) -> NodeReport:
    """Return a report of the Ray nodes that raylite uses, with the reason for each, warnings and advice.

    Args:
        nodes: All live nodes.
        storage: The ids of the nodes that have, or had, a follower.
        actors: The names of the running actors, by node id.
        goal: The number and kind of nodes that should run a follower.
        can_grow: Whether to give advice on using other nodes. False if one node simulates all regions.
    """
    held = [node for node in nodes if actors.get(node.id) or (node.id in storage and not node.draining)]
    usable = {
        node.id
        for node in nodes_eligible_for_followers(nodes, requires_storage_label=goal.requires_storage_label)
    }
    chosen = [node for node in held if node.id in storage and node.id in usable]
    described: list[HeldNode] = []
    for node in held:
        names = tuple(sorted(actors.get(node.id, ())))
        if node.draining:
            reason = "draining"
        elif node.id not in storage:
            reason = "gateway" if all(name.startswith("gateway:") for name in names) else "actors"
        else:
            reason = _reason_for_using_node(node, chosen) if node.id in usable else "journal"
        warning = _warning_for_unsuitable_node(node, reason)
        described.append(HeldNode(node.id, node.address, node.region, node.head, reason, names, warning))
    hints = _node_usage_advice(nodes, storage, goal, chosen) if can_grow else ()
    return NodeReport(tuple(described), len(nodes) - len(held), hints)


def cold_storage_hints(settings: Settings, storage: Collection[str]) -> tuple[str, ...]:
    """Warn of each store that one of several nodes has alone. Followers keep no write that is in cold storage."""
    return tuple(
        f"Cold storage {one.cold} is in one node's data directory. Followers discard what it holds, so the loss "
        f"of that disk can destroy every database in it. {one.move_advice}."
        for one in settings.cold_stores
        if len(storage) > 1 and one.cold.startswith(f"{settings.data_dir}/")
    )


def describe_refused_nodes(refusals: Mapping[str, str]) -> str:
    """Return one message, without its full stop, about the nodes that cannot read cold storage."""
    first = min(refusals)
    return (
        f"raylite does not use {_format_node_count(len(refusals))} without access to cold storage "
        f"({', '.join(node[:8] for node in sorted(refusals))}). On node {first[:8]}: {refusals[first]}"
    )


def _reason_for_using_node(node: Node, chosen: Sequence[Node]) -> str:
    if node.storage_opt_in_label:
        return "label"
    if node.suitability is not NodeSuitability.GOOD:
        return "fallback"
    if len(chosen) <= FOLLOWERS:
        return "quorum"
    others = [one for one in chosen if one is not node]
    is_only_one = all(one.region != node.region for one in others)
    is_needed = is_only_one or region_losses_allowed_by(others) < region_losses_allowed_by(chosen)
    return "region" if is_needed else "journal"


def _warning_for_unsuitable_node(node: Node, reason: str) -> str:
    if reason in ("draining", "gateway"):
        return ""
    drain = f"Run `raylite drain {node.id[:8]}` to move raylite off the node."
    if node.storage_opt_in_label is False:
        return f"The label {STORAGE_NODE_LABEL} excludes the node, but raylite still runs there. {drain}"
    if reason == "actors":
        return f"The node stores no data, but raylite's actors started there while no storage node was up. {drain}"
    if node.spot:
        found = "The node is a spot instance, and the loss of several at once can lose committed data."
    elif node.suitability is NodeSuitability.GPU:
        found = "The node has a GPU, and raylite keeps the autoscaler from removing the node."
    else:
        return ""
    if reason == "fallback":
        return f"{found} raylite uses the node because the cluster has no better one."
    return found if reason == "label" else f"{found} {drain}"


def _node_usage_advice(
    nodes: Sequence[Node], storage: Collection[str], goal: FollowerNodeCountTarget, chosen: Sequence[Node]
) -> tuple[str, ...]:
    if more := nodes_for_new_followers(nodes, storage, goal, MAX_FOLLOWER_SPREAD_REQUEST):
        return (
            f"raylite could use {_format_node_count(len(more))} more for fault "
            "tolerance or regions. Run `raylite rebalance` to "
            "take them, unless the autoscaler should be able to remove them.",
        )
    if goal.requires_storage_label:
        return ()
    if surplus := surplus_follower_nodes(chosen):
        return (
            f"raylite holds {_format_node_count(len(surplus))} more than it needs "
            f"({', '.join(node.id[:8] for node in surplus)}), unless regional or restricted "
            "databases use them. `raylite drain NODE` releases a node.",
        )
    avoided = [
        node
        for node in nodes
        if node.id not in storage and node.suitability in (NodeSuitability.GPU, NodeSuitability.SPOT)
    ]
    if avoided and len(chosen) < FOLLOWERS:
        return (
            f"raylite avoids {_format_node_count(len(avoided))} with a GPU or from "
            "the spot market. To use such nodes, give every "
            f"storage node the label {STORAGE_NODE_LABEL}=true.",
        )
    return ()


def _format_node_count(count: int) -> str:
    return f"{count:,} node{'' if count == 1 else 's'}"
