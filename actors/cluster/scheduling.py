"""Chooses the nodes on which an actor that is not a follower may start and restart."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

from raylite.actors.cluster import node_probe, nodes, upgrade_record
from raylite.policies.placement.actors import Wish, rank_nodes
from raylite.policies.placement.storage_nodes import nodes_for_non_follower_actors
from raylite.protocol.errors import Unreachable
from raylite.protocol.regions import Regions
from raylite.protocol.system import STORAGE_NODE_LABEL, FollowerLocation, Node, NodeSuitability


def actor_placement_options(
    wish: Wish, actor: str = "", sites: Sequence[FollowerLocation] = ()
) -> dict[str, Any]:
    """Return Ray scheduling options that confine an actor to the nodes that have a follower. Blocks.

    The options name one preferred node, and then groups of fallback nodes. Every restart reuses them, even
    after some nodes were drained, so the single preferred node keeps the actor with its files. Nodes that
    join later are never used. If all named nodes are gone, Ray gives the actor up, and raylite starts it
    again with new options.

    Args:
        wish: What the actor asks of its node. `wish.node` counts if it has a follower and is not draining.
        actor: The actor's name. During an upgrade, its previous node is the default of `wish.node`.
        sites: Where the followers run, if the GCS does not have the registry's start arguments yet.

    Raises:
        Unreachable: The cluster has no node that raylite may use.
    """
    plan = nodes.load_registry_start_args()
    if plan and plan.settings.simulated_region_names:
        wish = wish._replace(within=())
    node = wish.node
    alive = nodes.live_nodes()
    incompatible = nodes.version_mismatched_nodes()
    held = {site.node for site in sites or (plan.sites if plan else ())}
    alive = [one for one in alive if one.id not in incompatible] or alive
    # Ray would wait for a dead node that it still lists.
    if len(held) > 1 and not (node and node_probe.reachable_nodes([node])):
        silent = held - node_probe.reachable_nodes(held)
        alive = [one for one in alive if one.id not in silent or silent == held]
    if within := wish.within:
        alive = [one for one in alive if one.region in within]
        if not alive:
            raise Unreachable(
                f"the data must stay in {', '.join(within)}",
                "the cluster has no live node there",
                "Start a node there.",
            )
    serving = nodes_for_non_follower_actors(
        alive, held, requires_storage_label=plan is not None and plan.goal.requires_storage_label
    )
    if not serving:
        raise no_usable_node_error()
    choices = rank_nodes(wish, serving, plan.settings.regions if plan else Regions())
    if (
        actor
        and not node
        and (previous := upgrade_record.previous_node(actor)) not in (wish.avoid, *wish.failed)
    ):
        node = previous
    named = [one for one in alive if one.id == node and node in held and not one.draining]
    first = named or [random.choice(choices[0])]
    return {
        "label_selector": _label_selector(first),
        "fallback_strategy": [{"label_selector": _label_selector(group)} for group in choices],
    }


def storage_nodes() -> list[Node]:
    """Return the live nodes that have a follower, and are neither draining nor excluded by a label. Blocks.

    If there are none, return the nodes on which raylite would start an actor instead.
    """
    plan = nodes.load_registry_start_args()
    alive = nodes.live_nodes()
    held = {site.node for site in plan.sites} if plan else set[str]()
    kept = [one for one in alive if one.id in held and one.suitability < NodeSuitability.EXCLUDED]
    return kept or nodes_for_non_follower_actors(alive, held)


def no_usable_node_error() -> Unreachable:
    """Return the error for a cluster in which every live node is draining or is excluded by storage labels."""
    return Unreachable(
        "the Ray cluster",
        "the cluster has no live node that raylite may use",
        f"Start a node with the label {STORAGE_NODE_LABEL}=true. See docs/operations/nodes.md.",
    )


def _label_selector(group: Sequence[Node]) -> dict[str, str]:
    return {nodes.NODE_ID_LABEL: f"in({','.join(sorted(one.id for one in group))})"}
