"""Where a database's primary and its durability followers run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from hashlib import blake2b
from itertools import count

from raylite.protocol.errors import InvalidName
from raylite.protocol.limits import FOLLOWER_NODES, FOLLOWERS
from raylite.protocol.quorum import majority
from raylite.protocol.regions import BUILT_IN_REGIONS, Regions
from raylite.protocol.system import FollowerLocation, Node, NodeSuitability, follower_actor_name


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
    2. Spread the database's followers over nodes, then zones, then regions.
    3. Prefer the region that is nearest to the region `near`.
    4. Prefer the followers in `preferred`, which have the log already.
    5. Order by a hash of the database id and the follower's name, to spread databases over followers.
    """
    left = list(sites)
    chosen = list(beside)
    while left and len(chosen) < count + len(beside):
        used = [Counter(map(domain, chosen)) for domain in FAILURE_DOMAIN_KEY_FUNCTIONS]
        best = min(
            left,
            key=lambda site: _follower_choice_sort_key(site, used, database_id, near, regions, preferred),
        )
        left.remove(best)
        chosen.append(best)
    return tuple(site.follower for site in chosen[len(beside) :])


def followers_sharing_nodes(
    database_id: str, sites: Sequence[FollowerLocation], members: Collection[str], near: str, regions: Regions
) -> tuple[str, ...]:
    """Return the members that `plan_spreading_swaps` would replace."""
    return tuple(leaving for leaving, _ in plan_spreading_swaps(database_id, sites, members, near, regions))


def plan_spreading_swaps(
    database_id: str, sites: Sequence[FollowerLocation], members: Collection[str], near: str, regions: Regions
) -> tuple[tuple[str, str], ...]:
    """Return pairs of a member and its replacement, which spread a database's followers evenly over nodes.

    Each such member shares its node with another, while a less used node has a follower available.

    `sites` has the locations of all followers. If a member is not among them, the result is empty, because
    the missing member must be replaced first.
    """
    found = list[tuple[str, str]]()
    stay = [site for site in sites if site.follower in members]
    best = min((site.suitability for site in sites), default=NodeSuitability.GOOD)
    left = [site for site in sites if site.follower not in members and site.suitability is best]
    if len(stay) < len(members):
        return ()
    while len({site.node for site in stay}) < len(stay):
        used = Counter(map(node_failure_domain, stay))
        fullest = max(stay, key=lambda site: (used[node_failure_domain(site)], site.follower))
        stay.remove(fullest)
        chosen = choose_followers(database_id, left, near, regions, 1, stay)
        newcomers = [site for site in left if site.follower in chosen]
        if not newcomers or used[node_failure_domain(newcomers[0])] + 2 > used[node_failure_domain(fullest)]:
            break
        found.append((fullest.follower, newcomers[0].follower))
        left.remove(newcomers[0])
        stay += newcomers
    return tuple(found)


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
    sites = [_build_follower_location(number, by_id[home]) for number, home in sorted(homes.items())]
    for number in count(first_new):
        used = [Counter(map(domain, sites)) for domain in FAILURE_DOMAIN_KEY_FUNCTIONS]
        node = min(nodes, key=lambda one: _node_choice_sort_key(one, used))
        alone = not used[0][(node.id,)] and len(sites) < FOLLOWER_NODES
        if not alone and len(sites) >= least:
            break
        sites.append(_build_follower_location(number, node))
    return tuple(sites)


def follower_for_fault_tolerance(
    nodes: Sequence[Node], sites: Sequence[FollowerLocation], number: int
) -> tuple[FollowerLocation, ...]:
    """Return a further follower on one of `nodes` if that lets databases tolerate more lost nodes, or else ().

    A cluster that has grown from one node to three has five followers on the first and one on each other. Every
    database would keep a majority on the first.
    """
    ids = {node.id for node in nodes}
    there = [site for site in sites if site.node in ids]
    if len(there) < FOLLOWERS:
        return ()
    used = [Counter(map(domain, there)) for domain in FAILURE_DOMAIN_KEY_FUNCTIONS]
    added = _build_follower_location(number, min(nodes, key=lambda one: _node_choice_sort_key(one, used)))
    return (added,) if attainable_node_losses([*there, added]) > attainable_node_losses(there) else ()


def attainable_node_losses(sites: Sequence[FollowerLocation]) -> int:
    """Return how many nodes a database can lose if it is spread over the most suitable of these followers."""
    best = min((site.suitability for site in sites), default=NodeSuitability.GOOD)
    chosen = choose_followers("", [site for site in sites if site.suitability is best], "", Regions())
    return tolerated_node_losses([site for site in sites if site.follower in chosen], FOLLOWERS)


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


def tolerated_node_losses(sites: Sequence[FollowerLocation], members: int | None = None) -> int:
    """Return how many arbitrary nodes a database can lose without losing an acknowledged write or its quorum.

    `sites` has the locations of its followers. If some are already lost, pass the full count as `members`.
    """
    return tolerated_failure_domain_losses(sites, node_failure_domain, members)


def _follower_choice_sort_key(
    site: FollowerLocation,
    used: Sequence[Counter[tuple[str, ...]]],
    database_id: str,
    near: str,
    regions: Regions,
    preferred: Collection[str],
) -> tuple[int, int, int, int, float, bool, bytes, str]:
    nodes, zones, in_region = _followers_per_failure_domain(site, used)
    distance = regions.distance_km(near, site.region)
    spread = blake2b(f"{database_id}/{site.follower}".encode(), digest_size=8).digest()
    kilometres = float("inf") if distance is None else distance
    return (
        site.suitability,
        nodes,
        zones,
        in_region,
        kilometres,
        site.follower not in preferred,
        spread,
        site.follower,
    )


def _node_choice_sort_key(
    node: Node, used: Sequence[Counter[tuple[str, ...]]]
) -> tuple[bool, int, int, bool, int, int]:
    followers, zones, in_region = _followers_per_failure_domain(_build_follower_location(0, node), used)
    return followers > 0, node.suitability, followers, followers > 0 and node.head, zones, in_region


def _followers_per_failure_domain(
    site: FollowerLocation, used: Sequence[Counter[tuple[str, ...]]]
) -> tuple[int, int, int]:
    """Return how many of the followers chosen so far are on the same node, zone and region as the candidate `site`."""
    nodes, zones, in_region = (
        counts[domain(site)] for counts, domain in zip(used, FAILURE_DOMAIN_KEY_FUNCTIONS, strict=True)
    )
    return nodes, zones, in_region


def _build_follower_location(number: int, node: Node) -> FollowerLocation:
    return FollowerLocation(follower_actor_name(number), node.id, node.region, node.zone)
