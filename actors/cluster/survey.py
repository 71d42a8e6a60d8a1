"""Looks at all nodes: followers that are on their disks are started there, and new ones where there are too few.

Ray gives a node a new id whenever it starts, so after a restart only the disks can tell where a follower belongs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence

from raylite.actors.cluster import nodes, ray_actors
from raylite.actors.cluster.founding import Holding, Journal
from raylite.actors.registry.ports import Survey
from raylite.policies.errors import Corrupt
from raylite.policies.limits import FOLLOWERS
from raylite.policies.placement import place_followers
from raylite.policies.system import (
    Node,
    RegistryPlan,
    Settings,
    Site,
    SystemRecord,
    follower_name,
    follower_number,
)

Holdings = Mapping[str, Holding]
"""What the disk of each node has, by the node's id; nodes that could not be asked are missing."""


def place(
    nodes: Sequence[Node],
    holdings: Holdings,
    known: Iterable[Site],
    virtual: Sequence[str],
    *,
    spare: bool = False,
) -> tuple[Site, ...]:
    """Where followers run: those with a journal beside it, a new one on each node that has none, at least five in all.

    known: as they were before. One whose journal is on none of these disks is at home where it was started, if that
    node lives. Else it is not placed, and its number is not used again; it counts as one of five, since it may come
    back, unless `spare`. virtual: regions that share the node.
    Raises `Corrupt` if two disks have the journal of one follower, and it is not known which of them it uses.
    """
    before = tuple(known)
    homes = _homes(holdings, {site.follower: site.node for site in before})
    asked = [node for node in nodes if node.id in holdings]
    starting = {follower_number(site.follower): site.node for site in before if site.node in holdings}
    homes = {number: node for number, node in starting.items() if number not in homes} | homes
    first_new = next_number(holdings, before)
    absent = 0 if spare else first_new - len(homes)
    sites = place_followers(asked, homes, first_new, FOLLOWERS - absent)
    return tuple(_in_virtual_region(site, virtual) for site in sites) if virtual else sites


def without_foreign(holdings: Holdings, record: SystemRecord) -> tuple[Holdings, tuple[str, ...]]:
    """The holdings that are this system's or nobody's, and what is wrong with the others, in words."""
    ours: dict[str, Holding] = {}
    problems: list[str] = []
    for node, holding in holdings.items():
        systems = {journal.system_id for journal in holding.journals}
        systems |= {holding.record.system_id} if holding.record else set()
        if systems <= {record.system_id}:
            ours[node] = holding
        else:
            problems.append(
                f"node {node[:8]} is not used, because its data directory holds files of another raylite system "
                f"({', '.join(sorted(systems))}). Restart the node with an empty data directory"
            )
    return ours, tuple(problems)


def next_number(holdings: Holdings, known: Iterable[Site]) -> int:
    """The lowest number above those of all followers that are or were."""
    used = [holding.next_follower - 1 for holding in holdings.values()]
    used += [journal.number for holding in holdings.values() for journal in holding.journals]
    for holding in holdings.values():
        if holding.members is not None:
            used += [follower_number(one.follower) for one in holding.members.everyone]
    used += [follower_number(site.follower) for site in known]
    return max(used, default=-1) + 1


def _homes(holdings: Holdings, before: Mapping[str, str]) -> dict[int, str]:
    """The node of each journal. Nodes of one machine may share a directory: then one that had it, or has fewest."""
    homes: dict[int, str] = {}
    twice = {error.where: error for error in doubles(holdings)}
    for number, found in sorted(_holders(holdings).items()):
        loads, there = Counter(homes.values()), [node for node, _ in found]
        had, problem = before.get(follower_name(number), ""), twice.get(follower_name(number))
        if had not in there and problem is not None:
            raise problem
        homes[number] = had if had in there else min(there, key=lambda node: loads[node])
    return homes


def doubles(holdings: Holdings) -> list[Corrupt]:
    """The followers whose journals are on two disks."""
    found: list[Corrupt] = []
    for number, holders in sorted(_holders(holdings).items()):
        if len({journal.inode for _, journal in holders}) > 1:
            places = " and ".join(f"{journal.path} on node {node[:8]}" for node, journal in holders)
            reason = f"the journal exists more than once, in {places}"
            found.append(
                Corrupt("a follower's journal", follower_name(number), reason, "Keep only the newest copy.")
            )
    return found


def _holders(holdings: Holdings) -> dict[int, list[tuple[str, Journal]]]:
    """Where each follower's journal is."""
    holders: dict[int, list[tuple[str, Journal]]] = {}
    for node, holding in holdings.items():
        for journal in holding.journals:
            holders.setdefault(journal.number, []).append((node, journal))
    return holders


def _in_virtual_region(site: Site, virtual: Sequence[str]) -> Site:
    return Site(site.follower, site.node, virtual[follower_number(site.follower) % len(virtual)])


Start = Callable[[Site], object]
"""Starts a follower on the node that has, or gets, its directory."""


def followers_of(sites: Sequence[Site], settings: Settings, start: Start, *, spare: bool) -> Survey:
    """Starts the followers that are on the nodes' disks and not among `sites`, and new ones where there are too few.

    Ray starts a registry anew with what its first process was given: the plan knows who has come since.
    """
    plan = nodes.recall()
    assert plan is not None, "a registry is started with a plan"
    sites = tuple({site.follower: site for site in (*sites, *plan.sites)}.values())
    alive, failed = nodes.live_nodes(), dict[str, str]()
    holdings = nodes.holdings(alive, settings.data_dir, failed)
    found, problems = without_foreign(holdings, plan.record)
    there = [node for node in alive if node.id in found]
    placed = place(there, found, sites, settings.virtual, spare=spare)
    following = next_number(found, (*sites, *placed))
    first = next((one.members for one in found.values() if one.members is not None), plan.members)
    # The first members: the plan's are those of now.
    kept = nodes.keep(there, settings.data_dir, plan.record, first, following, failed)
    if 2 * kept < len(there):  # its number could be given to another one
        known = next_number(found, sites)
        placed = tuple(site for site in placed if follower_number(site.follower) < known)
    for site in placed:
        if site not in sites:
            _move(site, start)
    names = {site.follower for site in placed}
    everybody = (*placed, *(site for site in sites if site.follower not in names))
    nodes.remember(RegistryPlan(plan.record, plan.members, everybody, settings))
    problems = (*problems, *in_words(failed), *(f"{one.summary}. {one.advice}" for one in doubles(found)))
    return Survey(everybody, problems, tuple(node.id for node in alive if node.id not in holdings))


def in_words(failed: Mapping[str, str]) -> list[str]:
    """Why nodes are left out whose disks fail."""
    return [f"node {node[:8]}: {why}" for node, why in sorted(failed.items())]


def _move(site: Site, start: Start) -> None:
    """Starts a follower where its journal is; a process of an earlier life of that node may still count as running."""
    running = ray_actors.find(site.follower)
    if running is not None and nodes.node_of(running) not in ("", site.node):
        ray_actors.kill(running)
    start(site)
