"""Decides on which nodes an actor other than a follower should run (docs/internals/placement.md).

Every start, wake and failover asks this module, and so does `units.decide_move`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.hosting import HostGroup
from raylite.protocol.regions import Regions
from raylite.protocol.system import Node, primary_actor_name

_FIRST_PROBATION_SECONDS: Final = 10.0
_PROBATION_FACTOR: Final = 4
MAX_PROBATION_SECONDS: Final = 640.0


class Wish(NamedTuple):
    """What an actor asks of its node.

    An actor is moved for the sake of `region` and `apart_from`. The later fields only choose between equal nodes.

    Attributes:
        region: The actor runs in this region, or else as near to it as possible.
        within: The only regions in which it may run, or () for any.
        apart_from: It shares neither a region, nor else a zone, with this node. Of such nodes, it leaves the head.
        failed: Nodes that do not work. They are chosen only if there is no other.
        node: A node that overrides the other preferences if it works, because it has the actor's files.
        avoid: A node to avoid.
        near: The region to prefer.
        off_head: Whether to prefer workers. Ray cannot restart an actor that was lost together with the head.
    """

    region: str = ""
    within: tuple[str, ...] = ()
    apart_from: Node | None = None
    failed: frozenset[str] = frozenset()
    node: str = ""
    avoid: str = ""
    near: str = ""
    off_head: bool = True


def database_wish(entry: DatabaseEntry, actor: str) -> Wish:
    """Return the wish of a primary or replica. A replica may run on the head, where drivers can read its file."""
    if actor == primary_actor_name(entry.name):
        return Wish(entry.region, entry.allowed_regions)
    return Wish(actor.rpartition(":")[2], entry.allowed_regions, off_head=False)


def host_wish(name: str, node: str = "") -> Wish:
    """Return the wish of a host, whose name says where it belongs."""
    group = HostGroup.of_host(name)
    return Wish(group.region, group.allowed_regions, node=node)


def control_wish(live: Iterable[Node], apart_from: Node | None = None, avoid: str = "") -> Wish:
    """Return the wish of the registry, the standby or the routing actor. They prefer to be near Ray's head.

    The standby runs apart from the registry, and the routing actor apart from the standby.
    """
    return Wish(apart_from=apart_from, avoid=avoid, near=next((one.region for one in live if one.head), ""))


def distance_km(home: str, region: str, regions: Regions) -> float:
    """Return how far a region is from `home`: -1 for `home` itself or if `home` is "", and infinity if unknown."""
    if home in ("", region):
        return -1.0
    distance = regions.distance_km(home, region)
    return math.inf if distance is None else distance


def _misfit(wish: Wish, node: Node, regions: Regions) -> tuple[bool, int, bool, float]:
    shared = 0
    if (other := wish.apart_from) and other.region == node.region:
        shared = 1 + (other.zone == node.zone) + (other.id == node.id)
    # A standby that is lost with the head cannot be replaced, and the next failure would find none.
    is_on_head = other is not None and node.head
    return node.id in wish.failed, shared, is_on_head, distance_km(wish.region, node.region, regions)


def _permitted(wish: Wish, nodes: Iterable[Node]) -> list[Node]:
    return [one for one in nodes if not wish.within or one.region in wish.within]


def fitting_nodes(wish: Wish, nodes: Iterable[Node], regions: Regions) -> list[Node]:
    """Return the nodes from which the actor would not be moved to another of `nodes`."""
    misfits = [(_misfit(wish, one, regions), one) for one in _permitted(wish, nodes)]
    least = min((misfit for misfit, _ in misfits), default=None)
    return [one for misfit, one in misfits if misfit == least]


def is_misplaced(wish: Wish, node: Node, others: Iterable[Node], regions: Regions) -> bool:
    """Return whether an actor that runs on `node` should move to one of `others`."""
    misfit = _misfit(wish, node, regions)
    return any(_misfit(wish, one, regions) < misfit for one in _permitted(wish, others))


def choose_region(wish: Wish, nodes: Iterable[Node], regions: Regions) -> str:
    """Return the region whose hosts should run a guest. It is the guest's own if none of `nodes` is permitted."""
    return min((one.region for one in fitting_nodes(wish, nodes, regions)), default=wish.region)


def rank_nodes(wish: Wish, nodes: Sequence[Node], regions: Regions) -> list[list[Node]]:
    """Return ever larger groups of the permitted nodes, the best first. Each group includes the earlier ones."""

    def cost(node: Node) -> tuple[tuple[bool, int, bool, float], bool, int, bool, float]:
        return (
            _misfit(wish, node, regions),
            node.id == wish.avoid,
            node.suitability,
            wish.off_head and node.head,
            distance_km(wish.near, node.region, regions),
        )

    costs = [(cost(one), one) for one in _permitted(wish, nodes)]
    return [[one for own, one in costs if own <= level] for level in sorted({own for own, _ in costs})]


def nearer_registry_node(wish: Wish, own: Node, others: Sequence[Node], regions: Regions) -> Node | None:
    """Return the best of `others` for the registry, if it is nearer to Ray's head than the registry's `own` node."""
    for best in rank_nodes(wish._replace(avoid=""), others, regions)[:1]:
        node = min(best, key=lambda one: (one.id == wish.avoid, one.id))
        if distance_km(wish.near, node.region, regions) < distance_km(wish.near, own.region, regions):
            return node
    return None


def probation_seconds(losses: int) -> float:
    """Return how long a node must work before actors move to it. `losses` counts its recent failures."""
    return min(
        _FIRST_PROBATION_SECONDS * _PROBATION_FACTOR ** min(max(losses - 1, 0), 8), MAX_PROBATION_SECONDS
    )
