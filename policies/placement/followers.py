"""Where a database's primary and its durability followers run.

A *layout* is the set of places of a database's followers. `layout_strength` says which of two layouts survives more,
and `crowding_beside` builds the strongest one, a follower at a time. Every choice of followers or of their nodes uses
these two.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from hashlib import blake2b
from itertools import count, product
from typing import Final, NamedTuple

import msgspec

from raylite.protocol.errors import InvalidName
from raylite.protocol.limits import FOLLOWER_NODES, FOLLOWERS
from raylite.protocol.quorum import majority
from raylite.protocol.regions import BUILT_IN_REGIONS, Regions
from raylite.protocol.status import Survival
from raylite.protocol.system import FollowerLocation, Node, NodeSuitability, follower_actor_name

MAX_FOLLOWERS_LOST: Final = FOLLOWERS - majority(FOLLOWERS)
"""The number of followers that a database can lose. It survives the loss of a region that has no more than these."""
MIN_DOMAINS_TO_SURVIVE_ONE: Final = -(-FOLLOWERS // MAX_FOLLOWERS_LOST)
"""The number of nodes, zones or regions that a database needs to survive the loss of any one of them."""


def node_failure_domain(site: FollowerLocation) -> tuple[str, ...]:
    """Return a follower's node, which is the smallest failure domain."""
    return (site.node,)


def zone_failure_domain(site: FollowerLocation) -> tuple[str, ...]:
    """Return a follower's zone as a failure domain. It includes the region, because zone names can repeat."""
    return (site.region, site.zone)


def region_failure_domain(site: FollowerLocation) -> tuple[str, ...]:
    """Return a follower's region, which is the largest failure domain."""
    return (site.region,)


FAILURE_DOMAIN_KEY_FUNCTIONS: tuple[Callable[[FollowerLocation], tuple[str, ...]], ...] = (
    node_failure_domain,
    zone_failure_domain,
    region_failure_domain,
)
"""The functions that give a follower's node, zone and region. The domain that fails most often comes first."""


class LayoutStrength(NamedTuple):
    """How much a layout survives. The greater of two values is the better layout.

    Nodes come first because they fail most often, so followers never share a node for the sake of a region. Regions
    come before zones, because a layout that survives the loss of a region also survives the loss of a zone.

    Attributes:
        followers: The number of followers.
        node_spread: Minus the number of pairs of followers that share a node.
        regions: The number of arbitrary regions that can be lost.
        zones: The number of arbitrary zones that can be lost.
    """

    followers: int
    node_spread: int
    regions: int
    zones: int


class Crowding(NamedTuple):
    """What a further follower would share with a layout. The candidate with the least value is the best.

    Attributes:
        on_node: The number of followers on its node.
        gives_region_a_quorum: Whether its region would hold a quorum, although there are enough regions to avoid that.
        in_zone: The number of followers in its zone.
        in_region: The number of followers in its region.
    """

    on_node: int
    gives_region_a_quorum: bool
    in_zone: int
    in_region: int


def layout_strength(sites: Sequence[FollowerLocation]) -> LayoutStrength:
    """Return the value by which layouts are compared. `sites` has the locations of a database's live followers."""
    return LayoutStrength(
        len(sites),
        -sum(held * (held - 1) // 2 for held in Counter(map(node_failure_domain, sites)).values()),
        tolerated_failure_domain_losses(sites, region_failure_domain, FOLLOWERS),
        tolerated_failure_domain_losses(sites, zone_failure_domain, FOLLOWERS),
    )


def crowding_beside(
    chosen: Sequence[FollowerLocation], candidates: Sequence[FollowerLocation]
) -> Callable[[FollowerLocation], Crowding]:
    """Return a sort key for the candidates that could join the followers in `chosen`.

    Adding the least crowded candidate each time gives a layout of the greatest `layout_strength`.
    """
    nodes, zones, regions = (Counter(map(domain, chosen)) for domain in FAILURE_DOMAIN_KEY_FUNCTIONS)
    usable = {site.region for site in (*chosen, *_most_suitable(candidates))}
    can_survive_region = len(usable) >= MIN_DOMAINS_TO_SURVIVE_ONE

    def crowding(site: FollowerLocation) -> Crowding:
        in_region = regions[region_failure_domain(site)]
        return Crowding(
            nodes[node_failure_domain(site)],
            can_survive_region and in_region >= MAX_FOLLOWERS_LOST,
            zones[zone_failure_domain(site)],
            in_region,
        )

    return crowding


def choose_primary_region(
    hint: str | None, creator: str, with_nodes: Collection[str], regions: Regions
) -> str | None:
    """Return the preferred region for a new database's primary, or None for any region.

    That is the user's location hint, or without one the region of the creating client, `creator`. If the
    region is not among the regions that have nodes, `with_nodes`, the nearest of those is chosen.

    Raises `InvalidName` if the hint is not a known region.
    """
    if hint is not None and hint not in with_nodes and regions.coordinates(hint) is None:
        known = ", ".join(sorted({*BUILT_IN_REGIONS, *regions.own, *with_nodes}))
        raise InvalidName(hint, f"a location hint must be one of {known}")
    for wish in (hint, creator):
        if wish is not None:
            found = wish if wish in with_nodes else regions.nearest(wish, with_nodes)
            if found is not None:
                return found
    return None


def choose_followers(
    database_id: str,
    sites: Iterable[FollowerLocation],
    near: str,
    regions: Regions,
    count: int = FOLLOWERS,
    beside: Sequence[FollowerLocation] = (),
    preferred: Collection[str] = (),
) -> tuple[str, ...]:
    """Choose up to `count` follower actors to store a database's log, and return their names.

    `sites` has the candidates, in any order. `beside` has the followers that the database keeps.
    The criteria, most important first, are:

    1. Avoid spot, GPU, excluded and draining nodes.
    2. Survive as much as possible, and spread evenly. See `crowding_beside`.
    3. Prefer the region that is nearest to the region `near`.
    4. Prefer the followers in `preferred`, which have the log already.
    5. Order by a hash of the database id and the follower's name, to spread databases over followers.
    """

    def preference(site: FollowerLocation) -> tuple[float, bool, bytes, str]:
        distance = regions.distance_km(near, site.region)
        spread = blake2b(f"{database_id}/{site.follower}".encode(), digest_size=8).digest()
        return (
            float("inf") if distance is None else distance,
            site.follower not in preferred,
            spread,
            site.follower,
        )

    left = sorted(sites, key=preference)
    chosen = list(beside)
    while left and len(chosen) < count + len(beside):
        chosen.append(min(_most_suitable(left), key=crowding_beside(chosen, left)))
        left.remove(chosen[-1])
    return tuple(site.follower for site in chosen[len(beside) :])


def strongest_layout(sites: Sequence[FollowerLocation]) -> list[FollowerLocation]:
    """Return a layout of the most suitable of these followers that survives as much as any other."""
    chosen = choose_followers("", _most_suitable(sites), "", Regions())
    return [site for site in sites if site.follower in chosen]


def plan_follower_swaps(
    database_id: str,
    sites: Sequence[FollowerLocation],
    members: Sequence[str],
    near: str,
    regions: Regions,
    *,
    is_moving: bool = False,
) -> list[tuple[str, str]]:
    """Return pairs of a member and its replacement, which lead to the strongest layout of the followers in `sites`.

    Each swap is the one that leaves the strongest layout, so none weakens the database. The plan ends as soon as no
    layout is stronger. It is empty if a member is not in `sites`, because that member must be replaced first.

    With `is_moving`, the plan gives the database the layout of a new one near `near`, even if that survives no more.
    It then also replaces the members that are not in `sites`.
    """
    if not is_moving:
        # A member may stay on a less suitable node, but no database spreads to one.
        suitable = {site.follower for site in _most_suitable(sites)}.union(members)
        sites = [ignoring_suitability(site) for site in sites if site.follower in suitable]
    by_name = {site.follower: site for site in sites}
    if not (is_moving or by_name.keys() >= {*members}):
        return []

    def strength(names: Iterable[str]) -> LayoutStrength:
        return layout_strength([by_name[name] for name in names if name in by_name])

    wanted = choose_followers(database_id, sites, near, regions, preferred=members)
    layout = [*members]
    swaps: list[tuple[str, str]] = []
    while is_moving or strength(layout) < strength(wanted):
        leaving = [name for name in layout if name not in wanted]
        joining = [name for name in wanted if name not in layout]
        outcomes = {
            (old, new): [new if name == old else name for name in layout]
            for old, new in product(leaving, joining)
        }
        if not outcomes:
            break
        swap, layout = max(outcomes.items(), key=lambda outcome: strength(outcome[1]))
        swaps.append(swap)
    return swaps


def followers_of_weak_layouts(sites: Sequence[FollowerLocation]) -> list[str]:
    """Return followers of which every layout that could be stronger has at least one.

    The result is empty for most small clusters, in which all layouts are equally strong.
    """
    found: set[str] = set()
    for domain in FAILURE_DOMAIN_KEY_FUNCTIONS if len(sites) > FOLLOWERS else ():
        held = Counter(map(domain, sites))
        if len(held) >= (2 if domain is node_failure_domain else MIN_DOMAINS_TO_SURVIVE_ONE):
            harmless = 1 if domain is node_failure_domain or len(held) >= FOLLOWERS else MAX_FOLLOWERS_LOST
            found.update(site.follower for site in sites if held[domain(site)] > harmless)
    return sorted(found)


def assign_follower_actors_to_nodes(
    nodes: Sequence[Node], homes: Mapping[int, str], first_new: int, least: int = FOLLOWERS
) -> tuple[FollowerLocation, ...]:
    """Return the locations of the system's follower actors, which all databases share.

    Existing followers stay on their nodes. Each other node gets a new follower, until there are
    `FOLLOWER_NODES` followers. If that gives fewer than `least`, the most suitable nodes get several,
    workers before Ray's head node.

    Args:
        nodes: The nodes that may run followers.
        homes: The node id of each existing follower, by follower number. Each is one of `nodes`.
        first_new: The number in the name of the first new follower, as in `follower:5`.
        least: The minimum number of followers.
    """
    if not nodes:
        return ()
    by_id = {node.id: node for node in nodes}
    sites = [follower_location_on(by_id[home], number) for number, home in sorted(homes.items())]
    for number in count(first_new):
        node = _node_for_next_follower(nodes, sites)
        alone = all(site.node != node.id for site in sites) and len(sites) < FOLLOWER_NODES
        if not alone and len(sites) >= least:
            break
        sites.append(follower_location_on(node, number))
    return tuple(sites)


def follower_for_fault_tolerance(
    nodes: Sequence[Node], sites: Sequence[FollowerLocation], number: int
) -> tuple[FollowerLocation, ...]:
    """Return a further follower on one of `nodes` if that lets databases survive more, or else ().

    A cluster that has grown from one node to three has five followers on the first and one on each other. Every
    database would keep a majority on the first.
    """
    ids = {node.id for node in nodes}
    there = [site for site in sites if site.node in ids]
    if len(there) < FOLLOWERS:
        return ()
    added = follower_location_on(_node_for_next_follower(nodes, there), number)
    before, after = (survival(strongest_layout(one)) for one in (there, [*there, added]))
    return (added,) if (after.nodes, after.regions) > (before.nodes, before.regions) else ()


def find_extra_followers(
    sites: Sequence[FollowerLocation], candidates: Iterable[str], region_sets: Collection[tuple[str, ...]]
) -> list[str]:
    """Return the candidates that share a node, and without which no database would survive less.

    Args:
        sites: The working followers.
        candidates: Some of them, in the order in which they should go.
        region_sets: The regions to which some database's followers are confined.
    """

    def strengths(group: Sequence[FollowerLocation]) -> list[LayoutStrength]:
        confined = ([site for site in group if site.region in regions] for regions in region_sets)
        return [layout_strength(strongest_layout(one)) for one in (group, *confined)]

    kept, found = [*sites], []
    wanted = strengths(kept)
    if not all(one.followers for one in wanted):  # some other region stands in for that one
        return []
    for follower in candidates:
        rest = [site for site in kept if site.follower != follower]
        if {site.node for site in rest} == {site.node for site in kept} and strengths(rest) == wanted:
            kept = rest
            found.append(follower)
    return found


def survival(members: Sequence[FollowerLocation]) -> Survival:
    """Return what a database survives whose live followers are at these locations."""
    losses = [
        tolerated_failure_domain_losses(members, domain, FOLLOWERS) for domain in FAILURE_DOMAIN_KEY_FUNCTIONS
    ]
    return Survival(*(min(one, losses[0]) for one in losses))  # simulated regions share a node


def tolerated_failure_domain_losses(
    sites: Sequence[FollowerLocation],
    domain: Callable[[FollowerLocation], tuple[str, ...]] = node_failure_domain,
    members: int | None = None,
) -> int:
    """Return how many nodes, zones or regions a database can lose in the worst case and keep its quorum.

    Args:
        sites: The locations of the database's surviving followers.
        domain: Returns a follower's node, zone or region, and so selects what is counted.
        members: The number of the database's followers including lost ones, or None if none is lost.
    """
    needed = majority(len(sites) if members is None else members)
    left = len(sites)
    for lost, (_, held) in enumerate(Counter(map(domain, sites)).most_common()):
        left -= held
        if left < needed:
            return lost
    return 0


def follower_location_on(node: Node, number: int = 0) -> FollowerLocation:
    """Return the location that the follower with this number would have on a node."""
    return FollowerLocation(follower_actor_name(number), node.id, node.region, node.zone)


def ignoring_suitability(site: FollowerLocation) -> FollowerLocation:
    """Return a follower's location as if its node were an ordinary one."""
    return msgspec.structs.replace(site, suitability=NodeSuitability.GOOD)


def _most_suitable(sites: Sequence[FollowerLocation]) -> list[FollowerLocation]:
    best = min((site.suitability for site in sites), default=None)
    return [site for site in sites if site.suitability is best]


def _node_for_next_follower(nodes: Sequence[Node], sites: Sequence[FollowerLocation]) -> Node:
    """Return a node without a follower, or else one of the most suitable. Ray's head gets the fewest followers."""
    crowding = crowding_beside(sites, [*map(follower_location_on, nodes)])

    def cost(node: Node) -> tuple[bool, int, int, bool, Crowding]:
        found = crowding(follower_location_on(node))
        return found.on_node > 0, node.suitability, found.on_node, found.on_node > 0 and node.head, found

    return min(nodes, key=cost)
