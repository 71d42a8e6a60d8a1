"""Where a database's primary and its durability followers run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from hashlib import blake2b
from itertools import count

from raylite.policies.errors import InvalidName
from raylite.policies.limits import FOLLOWER_NODES, FOLLOWERS
from raylite.policies.quorum import majority
from raylite.policies.regions import BUILT_IN_REGIONS, Regions
from raylite.policies.system import FollowerLocation, Node, NodeSuitability, follower_name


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
    """Choose the region for a new database's primary: the location hint, or else the creating client's region.

    If that region has no nodes, the nearest region with nodes is chosen.

    The result is a preference, and None means any region. Raises `InvalidName` if the hint is not a known region.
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
) -> tuple[str, ...]:
    """Choose up to `count` followers for a database, spread over nodes first, then zones, then regions.

    Followers on spot, GPU, excluded or draining nodes are chosen only if there are too few others. Ties go to the
    region nearest to `near`, and then to a hash of the database id and the follower's name, which spreads databases
    over followers. The result does not depend on the order of `sites`. `beside` holds the existing members.
    """
    left, chosen = list(sites), list(beside)
    while left and len(chosen) < count + len(beside):
        used = [Counter(map(domain, chosen)) for domain in FAILURE_DOMAIN_KEY_FUNCTIONS]
        best = min(left, key=lambda site: _follower_choice_sort_key(site, used, database_id, near, regions))
        left.remove(best)
        chosen.append(best)
    return tuple(site.follower for site in chosen[len(beside) :])


def followers_sharing_nodes(
    database_id: str, sites: Sequence[FollowerLocation], members: Collection[str], near: str, regions: Regions
) -> tuple[str, ...]:
    """Return the followers of a database to replace, so that its followers are spread evenly over nodes.

    Each of them shares its node with another member, while a less used node has a follower available.
    After `choose_followers` has replaced them in this order, the nodes' member counts differ by at most 1.

    `sites` has the locations of all followers. If a member is not among them, the result is empty, because
    the missing member must be replaced first.
    """
    found, stay = list[str](), [site for site in sites if site.follower in members]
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
        found.append(fullest.follower)
        left.remove(newcomers[0])
        stay += newcomers
    return tuple(found)


def assign_follower_actors_to_nodes(
    nodes: Sequence[Node], homes: Mapping[int, str], first_new: int, least: int = FOLLOWERS
) -> tuple[FollowerLocation, ...]:
    """Return where the follower actors run: existing ones on their nodes, and a new one on each node without any.

    At most `FOLLOWER_NODES` nodes get a follower. If there are fewer nodes than `least`, the additional followers share
    the most suitable nodes, and the head comes last.

    Args:
        nodes: The nodes that may run followers.
        homes: The node of each follower that already has a directory, by follower number. It is one of `nodes`.
        first_new: The number of the first new follower.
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


def tolerated_failure_domain_losses(
    sites: Sequence[FollowerLocation],
    domain: Callable[[FollowerLocation], tuple[str, ...]] = node_failure_domain,
    members: int | None = None,
) -> int:
    """Return how many nodes, zones or regions, as selected by `domain`, a database can lose and still have a quorum.

    This assumes the worst case, in which the domains with the most followers are lost first. `members` is the size of
    the membership, if `sites` holds only the members that are left.
    """
    needed, left = majority(len(sites) if members is None else members), len(sites)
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
) -> tuple[int, int, int, int, float, bytes, str]:
    nodes, zones, in_region = _followers_per_failure_domain(site, used)
    distance = regions.distance_km(near, site.region)
    spread = blake2b(f"{database_id}/{site.follower}".encode(), digest_size=8).digest()
    kilometres = float("inf") if distance is None else distance
    return site.suitability, nodes, zones, in_region, kilometres, spread, site.follower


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
    return FollowerLocation(follower_name(number), node.id, node.region, node.zone)
