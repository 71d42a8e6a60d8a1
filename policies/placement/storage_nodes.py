"""Decides which Ray nodes run followers, and which of those run the other actors (docs/reference/storage-nodes.md).

raylite *holds* the nodes that run a follower. Any actor keeps Ray's autoscaler from removing its node, so all other
actors run on held nodes too.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Final

import msgspec

from raylite.policies.placement.followers import (
    crowding_beside,
    follower_location_on,
    layout_strength,
    strongest_layout,
)
from raylite.protocol.limits import FOLLOWER_NODES, FOLLOWERS
from raylite.protocol.quorum import majority
from raylite.protocol.system import REGION_OF_UNLABELLED_NODES, FollowerNodeCountTarget, Node, NodeSuitability

_MAX_SPARE_FOLLOWER_NODES: Final = FOLLOWERS - majority(FOLLOWERS)
"""The number of extra nodes that raylite may start followers on, to replace followers that fail on live nodes."""


class ExtraFollowerNodeRequest(msgspec.Struct, frozen=True):
    """A request to start follower actors on more Ray nodes than the system's `FollowerNodeCountTarget` asks for.

    Attributes:
        wants_all_useful_nodes: Whether to add nodes until each of a database's followers can have its own
            node and each region has a follower, as `raylite rebalance` does.
        wanted_node_count: The total number of nodes that should run a follower, so that a failed follower
            can be replaced.
        wanted_regions: The regions that should get a follower, because a database asks to run there.
        within_regions: Regions that must hold all followers of a database. The other fields then apply to these
            regions alone, and nodes there get several followers if they are too few.
    """

    wants_all_useful_nodes: bool = False
    wanted_node_count: int = 0
    wanted_regions: tuple[str, ...] = ()
    within_regions: tuple[str, ...] = ()


NO_EXTRA_FOLLOWER_NODES: Final = ExtraFollowerNodeRequest()
MAX_FOLLOWER_SPREAD_REQUEST: Final = ExtraFollowerNodeRequest(wants_all_useful_nodes=True)
DEFAULT_FOLLOWER_NODE_COUNT_TARGET: Final = FollowerNodeCountTarget()


class JournalScanScope(msgspec.Struct, frozen=True):
    """The extra nodes on whose disks the registry looks for journals (the log files of followers).

    The nodes that already run a follower are scanned too.

    Attributes:
        extra_node_request: A request to start followers on more nodes.
        new_node_ids: The ids of new nodes, whose disks may already hold a journal.
        skipped_node_ids: The ids of nodes that failed recently. They are not scanned and get no follower.
        restarting_node_ids: The ids of draining nodes that keep their followers. Ray may still list such a node
            after its machine has returned, so its followers move to wherever their journals are found.
    """

    extra_node_request: ExtraFollowerNodeRequest = NO_EXTRA_FOLLOWER_NODES
    new_node_ids: tuple[str, ...] = ()
    skipped_node_ids: tuple[str, ...] = ()
    restarting_node_ids: tuple[str, ...] = ()


DEFAULT_JOURNAL_SCAN_SCOPE: Final = JournalScanScope()


def nodes_eligible_for_followers(
    nodes: Sequence[Node], *, requires_storage_label: bool = False
) -> list[Node]:
    """Return the live Ray nodes on which raylite may start followers.

    Draining nodes and those labelled `raylite.io/storage=false` never qualify. If any node has that label
    set to `true`, or the argument `requires_storage_label` is true, only nodes labelled `true` qualify. Otherwise the
    result is the ordinary nodes, or failing that the GPU nodes, or failing that the spot nodes.
    """
    allowed = [node for node in nodes if node.suitability < NodeSuitability.EXCLUDED]
    if requires_storage_label or any(node.storage_opt_in_label for node in nodes):
        return [node for node in allowed if node.storage_opt_in_label]
    return _most_suitable_nodes(allowed)


def nodes_for_new_followers(
    nodes: Sequence[Node],
    held: Collection[str],
    goal: FollowerNodeCountTarget = DEFAULT_FOLLOWER_NODE_COUNT_TARGET,
    growth: ExtraFollowerNodeRequest = NO_EXTRA_FOLLOWER_NODES,
    unavailable: Collection[str] = (),
) -> list[Node]:
    """Return the Ray nodes without a follower on which raylite should start a follower now.

    Every node whose storage label is `true` gets a follower. Without such labels, nodes are added until
    `goal.count` nodes, and one node in each region, have a follower. A further node is added if databases
    then survive the loss of a region. An autoscaled worker may exist only for a Ray task, so it is added for the
    sake of its region only if `growth` asks for that.

    Args:
        nodes: All live nodes.
        held: The ids of the nodes that have a follower.
        goal: The number and kind of nodes that should have a follower.
        growth: A request for more nodes or regions than `goal` asks for.
        unavailable: The ids of nodes whose disks cannot be used.
    """
    kept = _usable_follower_nodes(nodes, held)
    usable = nodes_eligible_for_followers(nodes, requires_storage_label=goal.requires_storage_label)
    free = [node for node in usable if node.id not in held and node.id not in unavailable]
    room = FOLLOWER_NODES - len(kept)
    if within := growth.within_regions:
        kept, free = ([node for node in group if node.region in within] for group in (kept, free))
    wanted = max(
        FOLLOWERS if within else goal.count,
        FOLLOWERS if growth.wants_all_useful_nodes else 0,
        min(growth.wanted_node_count, _needed_follower_node_count(kept) + _MAX_SPARE_FOLLOWER_NODES),
    )
    taken: list[Node] = []
    while len(taken) < room:
        have = [*kept, *taken]
        covered = {node.region for node in have}
        lacking = _regions_lacking_a_node(have, free)
        needed = [
            node
            for node in free
            if node.storage_opt_in_label
            or len(have) < wanted
            or (node.region not in covered and node.region in growth.wanted_regions)
            or (node.region in lacking and _may_take_node_for_its_region(node, growth))
        ]
        if not needed:
            break
        taken.append(_best_node_to_add(needed, have))
        free.remove(taken[-1])
    return taken


def recompute_follower_node_count_target(
    nodes: Sequence[Node],
    held: Collection[str],
    goal: FollowerNodeCountTarget = DEFAULT_FOLLOWER_NODE_COUNT_TARGET,
) -> FollowerNodeCountTarget:
    """Return the number and kind of storage nodes to keep, after followers have started on new nodes.

    The number never shrinks, so raylite replaces a node that it has lost.
    """
    kept = _usable_follower_nodes(nodes, held)
    count = max(goal.count, min(len(kept), _needed_follower_node_count(kept)))
    return FollowerNodeCountTarget(
        count, goal.requires_storage_label or any(node.storage_opt_in_label for node in nodes)
    )


def region_losses_allowed_by(nodes: Sequence[Node]) -> int:
    """Return how many regions a database can lose if each of its followers runs on another one of these nodes."""
    sites = [follower_location_on(node, number) for number, node in enumerate(nodes)]
    return layout_strength(strongest_layout(sites)).regions


def surplus_follower_nodes(nodes: Sequence[Node]) -> list[Node]:
    """Return those of the nodes with a follower that raylite needs neither for fault tolerance nor for a region."""
    needed = nodes_for_new_followers(nodes, (), growth=MAX_FOLLOWER_SPREAD_REQUEST)
    return [node for node in nodes if node not in needed]


def nodes_for_non_follower_actors(
    nodes: Sequence[Node], held: Collection[str], *, requires_storage_label: bool = False
) -> list[Node]:
    """Return the nodes on which actors other than followers may start.

    `held` has the ids of the nodes that run a follower. Those are preferred, because any actor keeps Ray's
    autoscaler from removing its node. The result is the first of these that is not empty:

    1. Each region's most suitable nodes in `held` that are neither draining nor excluded by a label.
    2. The node that would get the next follower.
    3. The excluded nodes in `held`, or else the draining ones.
    """
    kept = _usable_follower_nodes(nodes, held)
    regions = dict.fromkeys(node.region for node in kept)
    serving = [
        node
        for region in regions
        for node in _most_suitable_nodes([one for one in kept if one.region == region])
    ]
    if not serving and (
        usable := nodes_eligible_for_followers(nodes, requires_storage_label=requires_storage_label)
    ):
        return [_best_node_to_add(usable, ())]
    return serving or _most_suitable_nodes([node for node in nodes if node.id in held])


def _usable_follower_nodes(nodes: Iterable[Node], held: Collection[str]) -> list[Node]:
    return [node for node in nodes if node.id in held and node.suitability < NodeSuitability.EXCLUDED]


def _most_suitable_nodes(nodes: Sequence[Node]) -> list[Node]:
    best = min((node.suitability for node in nodes), default=None)
    return [node for node in nodes if node.suitability is best]


def _needed_follower_node_count(nodes: Iterable[Node]) -> int:
    return max(FOLLOWERS, len({node.region for node in nodes}))


def _regions_lacking_a_node(have: Sequence[Node], free: Sequence[Node]) -> set[str]:
    """Return the regions of `free` that have no follower, or in which one more lets databases survive a region."""
    one_by_region = {node.region: node for node in free}
    lacking = one_by_region.keys() - {node.region for node in have}
    # Followers share the nodes of a smaller cluster, and so can already be spread evenly over its regions.
    if len(have) >= FOLLOWERS and not region_losses_allowed_by(have):
        lacking |= {
            region for region, node in one_by_region.items() if region_losses_allowed_by([*have, node])
        }
    return lacking


def _may_take_node_for_its_region(node: Node, growth: ExtraFollowerNodeRequest) -> bool:
    return node.region != REGION_OF_UNLABELLED_NODES and (
        growth.wants_all_useful_nodes or not node.autoscaled
    )


def _best_node_to_add(candidates: Sequence[Node], have: Sequence[Node]) -> Node:
    """Return the node that should get the next follower, so that databases survive as much as possible.

    Ties go to nodes that cost nothing to keep: first workers that are not autoscaled, then the head.
    """
    crowding = crowding_beside([*map(follower_location_on, have)], [*map(follower_location_on, candidates)])
    return min(
        candidates, key=lambda node: (crowding(follower_location_on(node)), node.autoscaled, node.head)
    )
