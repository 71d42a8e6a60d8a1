"""Finds the followers' journals on the nodes' disks, starts those followers, and starts new ones on added nodes.

Ray gives a node a new id whenever it starts, so after a restart only the disks can tell where a follower belongs.
"""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial

import msgspec

from raylite.actors.cluster import admission, nodes, ray_actors
from raylite.actors.cluster.scheduling import no_usable_node_error
from raylite.actors.startup.cold_location import COLD_STORAGE_OFF
from raylite.actors.startup.data_directory import DirectoryContents, JournalDirectory, StoredOptions
from raylite.policies.placement.followers import assign_follower_actors_to_nodes, follower_for_fault_tolerance
from raylite.policies.placement.node_report import describe_refused_nodes
from raylite.policies.placement.storage_nodes import (
    DEFAULT_FOLLOWER_NODE_COUNT_TARGET,
    DEFAULT_JOURNAL_SCAN_SCOPE,
    MAX_FOLLOWER_SPREAD_REQUEST,
    ExtraFollowerNodeRequest,
    JournalScanScope,
    nodes_eligible_for_followers,
    nodes_for_new_followers,
    recompute_follower_node_count_target,
)
from raylite.protocol.errors import Corrupt, Unreachable, UnsupportedVersion
from raylite.protocol.limits import FOLLOWERS
from raylite.protocol.system import (
    STORAGE_NODE_LABEL,
    FollowerLocation,
    FollowerNodeCountTarget,
    Node,
    Settings,
    SystemRecord,
    follower_actor_name,
    parse_follower_number,
)
from raylite.runtime.ports.cluster import DiskScanResult

DirectoryContentsByNode = Mapping[str, DirectoryContents]
"""The contents of each node's data directory, by node id. Nodes that could not be scanned are missing."""
FindRefusals = Callable[[Sequence[Node]], dict[str, str]]
"""Returns why some of these nodes may not become storage nodes, by node id. See `admission`."""
_UNUSED_AUTOSCALED_NODES_WARNING = (
    "raylite did not take the workers that Ray's autoscaler manages, so it may tolerate the loss of fewer nodes. "
    f"To store data there, run `raylite rebalance`, or give the storage nodes the label {STORAGE_NODE_LABEL}=true."
)


def assign_followers_to_nodes(
    nodes: Sequence[Node],
    disks: DirectoryContentsByNode,
    known: Iterable[FollowerLocation],
    virtual: Sequence[str],
    *,
    spare: bool = False,
    goal: FollowerNodeCountTarget = DEFAULT_FOLLOWER_NODE_COUNT_TARGET,
    growth: ExtraFollowerNodeRequest = MAX_FOLLOWER_SPREAD_REQUEST,
    restarting: Collection[str] = (),
) -> tuple[FollowerLocation, ...]:
    """Choose and return the node of each follower.

    There is a follower for each journal (a follower's log files) found on disk, one on each added storage
    node, and at least five in all. A known follower whose journal was not found stays where it was started,
    if that node is in `disks`. Otherwise it gets no node, and its number is not used again.

    Args:
        nodes: All live nodes.
        disks: The contents of the usable data directories, by node id.
        known: Where the followers were before.
        virtual: The simulated regions, which share one node.
        spare: Whether to add new followers for those that get no node. Otherwise those count towards the
            five, since they may return.
        goal: The number and kind of storage nodes to keep.
        growth: A request for more storage nodes than `goal` asks for.
        restarting: See `JournalScanScope.restarting_node_ids`.

    Raises:
        Corrupt: Two disks have the journal of one follower, and it is not known which of them it uses.
    """
    before = tuple(known)
    alive = {node.id for node in nodes}
    unavailable = alive - disks.keys()
    usable = {
        node.id
        for node in nodes_eligible_for_followers(nodes, requires_storage_label=goal.requires_storage_label)
    }
    homes = _choose_node_per_follower_journal(disks, {site.follower: site.node for site in before}, usable)
    starting = {parse_follower_number(site.follower): site.node for site in before if site.node in disks}
    draining = {node.id for node in nodes if node.draining and node.id not in restarting} & unavailable
    running = {parse_follower_number(site.follower) for site in before if site.node in draining}
    homes = {number: node for number, node in (starting | homes).items() if number not in running}
    held = {*homes.values(), *(site.node for site in before if site.node in alive)}
    held |= {node.id for node in nodes_for_new_followers(nodes, held, goal, growth, unavailable)}
    first_new = next_follower_number(disks, before)
    absent = 0 if spare else first_new - len(homes)
    chosen = [node for node in nodes if node.id in held - unavailable]
    sites = assign_follower_actors_to_nodes(chosen, homes, first_new, FOLLOWERS - absent)
    if inside := [node for node in chosen if node.region in growth.within_regions and not node.draining]:
        ids = {node.id for node in inside}
        there = {parse_follower_number(site.follower): site.node for site in sites if site.node in ids}
        number = next_follower_number(disks, (*before, *sites))
        sites += assign_follower_actors_to_nodes(inside, there, number)[len(there) :]
    for group in (inside, chosen):
        number = next_follower_number(disks, (*before, *sites))
        sites += follower_for_fault_tolerance([node for node in group if node.id in usable], sites, number)
    return tuple(_assign_simulated_region(site, virtual) for site in sites) if virtual else sites


def _assign_to_admitted_nodes(
    assign: Callable[[DirectoryContentsByNode], tuple[FollowerLocation, ...]],
    disks: DirectoryContentsByNode,
    candidates: Sequence[Node],
    find_refusals: FindRefusals,
) -> tuple[tuple[FollowerLocation, ...], dict[str, str]]:
    """Call `assign` without the refused candidates. Also return the refusals of the nodes that it would have taken.

    A node with a journal is never refused, because its databases may need it for their quorum.
    """
    sites = assign(disks)
    wanted = {site.node for site in sites}
    new = [node for node in candidates if node.id in disks and not disks[node.id].journals]
    if wanted.isdisjoint(node.id for node in new) or not (refusals := find_refusals(new)):
        return sites, {}
    admitted = assign({node: one for node, one in disks.items() if node not in refusals})
    if len({site.node for site in admitted}) >= len(wanted) and {one.region for one in admitted} >= {
        one.region for one in sites
    }:
        return admitted, {}
    return admitted, {node: reason for node, reason in refusals.items() if node in wanted}


def assign_followers_at_startup(
    nodes: Sequence[Node],
    disks: DirectoryContentsByNode,
    virtual: Sequence[str],
    *,
    spare: bool,
    take_autoscaled: bool,
    find_refusals: FindRefusals = lambda _: {},
    required_nodes: int = 1,
) -> tuple[tuple[FollowerLocation, ...], FollowerNodeCountTarget]:
    """Choose the node of each follower, and the target number of storage nodes, when a system starts.

    A program may start raylite while the autoscaler's workers exist only for that program's tasks. Such workers
    therefore get followers only if no other node is usable, or if `take_autoscaled` is set, as it is when an operator
    starts raylite.

    Raises:
        Unreachable: raylite may use no node, or refusals leave fewer than `required_nodes`.
    """
    assign = partial(assign_followers_to_nodes, nodes, known=(), virtual=virtual, spare=spare)
    optional = {
        node.id
        for node in nodes
        if node.autoscaled and not node.storage_opt_in_label and not disks[node.id].journals
    }
    has_others = any(node.id not in optional for node in nodes_eligible_for_followers(nodes))
    if not take_autoscaled and has_others and any(site.node in optional for site in assign(disks)):
        disks = {node: one for node, one in disks.items() if node not in optional}
        warnings.warn(_UNUSED_AUTOSCALED_NODES_WARNING, RuntimeWarning, stacklevel=2)
    sites, refusals = _assign_to_admitted_nodes(
        assign, disks, nodes_eligible_for_followers(nodes), find_refusals
    )
    held = {site.node for site in sites}
    if refusals and len(held) < required_nodes:
        raise Unreachable(
            "the Ray cluster",
            describe_refused_nodes(refusals),
            "raylite was not started. A new system needs only a --cold that every storage node can access.",
        )
    if not sites:
        raise no_usable_node_error()
    if refusals and not take_autoscaled:  # `raylite up` makes its own report
        warnings.warn(f"{describe_refused_nodes(refusals)}.", RuntimeWarning, stacklevel=2)
    goal = recompute_follower_node_count_target(nodes, {*held, *refusals})
    absent = max(0, FOLLOWERS - len(sites))  # nodes with empty disks may replace their nodes later
    return sites, msgspec.structs.replace(goal, count=goal.count + absent)


def scan_disks_at_startup(
    data_dir: str, failed: dict[str, str], only_nodes: Collection[str] = ()
) -> tuple[list[Node], dict[str, DirectoryContents]]:
    """Scan the live nodes' data directories. Return the nodes, and the directories' contents by node id.

    Nodes on which raylite may not place followers are scanned too, because any node may have a follower's
    log files. If the scan of such a node fails, the node is left out, because raylite need not be installed
    there. The reasons for other nodes' failures are added to `failed`, by node id.

    Raises:
        UnsupportedVersion: A usable node has another version of raylite, or data of an unknown format.
    """
    alive = [one for one in nodes.live_nodes() if not only_nodes or one.id in only_nodes]
    usable = nodes_eligible_for_followers(alive)
    found = nodes.scan_data_directories(usable, data_dir, failed, fatal=(UnsupportedVersion,))
    found |= nodes.scan_data_directories(
        [one for one in alive if one not in usable and not one.draining], data_dir, {}
    )
    return [one for one in alive if one in usable or one.id in found], found


def exclude_disks_of_other_systems(
    disks: DirectoryContentsByNode, record: SystemRecord
) -> tuple[DirectoryContentsByNode, tuple[str, ...]]:
    """Return the data directories that are empty or belong to this system, and a message per excluded one."""
    ours: dict[str, DirectoryContents] = {}
    problems: list[str] = []
    for node, contents in disks.items():
        systems = {journal.system_id for journal in contents.journals}
        systems |= {contents.system_record.system_id} if contents.system_record else set()
        if systems <= {record.system_id}:
            ours[node] = contents
        else:
            problems.append(
                f"node {node[:8]} is not used, because its data directory holds files of another raylite system "
                f"({', '.join(sorted(systems))}). Restart the node with an empty data directory"
            )
    return ours, tuple(problems)


def next_follower_number(disks: DirectoryContentsByNode, known: Iterable[FollowerLocation]) -> int:
    """Return the number for a new follower: one above the highest that any follower has ever had."""
    used = [contents.next_follower_number - 1 for contents in disks.values()]
    used += [journal.follower_number for contents in disks.values() for journal in contents.journals]
    for contents in disks.values():
        if contents.first_registry_members is not None:
            used += [
                parse_follower_number(one.follower) for one in contents.first_registry_members.all_members
            ]
    used += [parse_follower_number(site.follower) for site in known]
    return max(used, default=-1) + 1


def _choose_node_per_follower_journal(
    disks: DirectoryContentsByNode, before: Mapping[str, str], usable: Collection[str]
) -> dict[int, str]:
    """Choose a node for each follower whose journal was found on disk. Return node ids by follower number.

    Several nodes of one machine may share a directory. A journal then stays with its previous node, or else
    goes to the node with the fewest followers.
    """
    homes: dict[int, str] = {}
    twice = {error.where: error for error in duplicate_journal_errors(disks)}
    for number, found in sorted(_journal_locations_by_follower(disks).items()):
        loads = Counter(homes.values())
        there = [node for node, _ in found]
        had = before.get(follower_actor_name(number), "")
        problem = twice.get(follower_actor_name(number))
        if had not in there and problem is not None:
            raise problem
        homes[number] = (
            had if had in there else min(there, key=lambda node: (node not in usable, loads[node]))
        )
    return homes


def duplicate_journal_errors(disks: DirectoryContentsByNode) -> list[Corrupt]:
    """Return an error for each follower whose journal exists on two disks."""
    found: list[Corrupt] = []
    for number, holders in sorted(_journal_locations_by_follower(disks).items()):
        if len({journal.boot_device_inode_id for _, journal in holders}) > 1:
            places = " and ".join(f"{journal.path} on node {node[:8]}" for node, journal in holders)
            reason = f"the journal exists more than once, in {places}"
            found.append(
                Corrupt(
                    "a follower's journal", follower_actor_name(number), reason, "Keep only the newest copy."
                )
            )
    return found


def _journal_locations_by_follower(
    disks: DirectoryContentsByNode,
) -> dict[int, list[tuple[str, JournalDirectory]]]:
    """Return the nodes and directories that have each follower's journal, by follower number."""
    holders: dict[int, list[tuple[str, JournalDirectory]]] = {}
    for node, contents in disks.items():
        for journal in contents.journals:
            holders.setdefault(journal.follower_number, []).append((node, journal))
    return holders


def add_simulated_followers(
    sites: Sequence[FollowerLocation], virtual: Sequence[str], within: Collection[str], first_new: int
) -> tuple[FollowerLocation, ...]:
    """Return `sites` with enough followers in some simulated regions. A follower's number decides its region."""
    first = max(first_new, next_follower_number({}, sites))
    missing = FOLLOWERS - sum(site.region in within for site in sites)
    possible = (
        _assign_simulated_region(FollowerLocation(follower_actor_name(number), sites[0].node, ""), virtual)
        for number in range(first, first + FOLLOWERS * len(virtual))
    )
    return (*sites, *[site for site in possible if site.region in within][: max(0, missing)])


def _assign_simulated_region(site: FollowerLocation, virtual: Sequence[str]) -> FollowerLocation:
    return FollowerLocation(
        site.follower, site.node, virtual[parse_follower_number(site.follower) % len(virtual)]
    )


StartFollowerCallback = Callable[[FollowerLocation], object]
"""A function that starts a follower's actor on the node that a `FollowerLocation` names."""


def scan_disks_and_start_followers(
    sites: Sequence[FollowerLocation],
    settings: Settings,
    start: StartFollowerCallback,
    *,
    spare: bool,
    scope: JournalScanScope = DEFAULT_JOURNAL_SCAN_SCOPE,
) -> DiskScanResult:
    """Scan the nodes' disks for followers' log files, and start the followers that are new or have moved.

    Return all followers' locations and the problems found. A scan runs a task on the node, which resets the
    autoscaler's idle timer, so as few nodes as possible are scanned.

    `sites` holds the followers' known locations. Those in the GCS take precedence, because a restarted
    registry has only the arguments of its first start. With `spare`, new followers replace missing ones.
    `scope` says which nodes without a follower to scan or add.
    """
    plan = nodes.load_registry_start_args()
    assert plan is not None, "a registry is started with a plan"
    listed = {site.follower for site in plan.sites}
    sites = tuple({site.follower: site for site in (*sites, *plan.sites) if site.follower in listed}.values())
    within = scope.extra_node_request.within_regions
    if settings.simulated_region_names:
        sites = add_simulated_followers(
            sites, settings.simulated_region_names, within, plan.next_follower_number
        )
        nodes.store_follower_locations(sites, plan.goal)
        for site in sites:
            start(site)
        return DiskScanResult(sites)
    alive = nodes.live_nodes()
    held = {site.node for site in sites}
    failed = dict[str, str]()
    goal = (
        FollowerNodeCountTarget(requires_storage_label=plan.goal.requires_storage_label)
        if scope.extra_node_request.wants_all_useful_nodes
        else plan.goal
    )
    wanted = {
        node.id
        for node in nodes_for_new_followers(
            alive, held, goal, scope.extra_node_request, scope.skipped_node_ids
        )
    }
    if not (
        spare or wanted or within or scope.new_node_ids or scope.extra_node_request.wants_all_useful_nodes
    ):
        return DiskScanResult(sites)
    candidates = (
        {
            node.id
            for node in nodes_eligible_for_followers(
                alive, requires_storage_label=goal.requires_storage_label
            )
        }
        if wanted
        else set[str]()
    )
    due = held | {*scope.new_node_ids} | (candidates - {*scope.skipped_node_ids})
    scanned = [node for node in alive if node.id in due and not node.draining]
    disks = nodes.scan_data_directories(scanned, settings.data_dir, failed)
    ours, _ = exclude_disks_of_other_systems(disks, plan.record)
    # If all held nodes drain, no scanned disk has the system's metadata.
    found = {
        **ours,
        "": DirectoryContents(
            first_registry_members=plan.initial_registry_followers,
            next_follower_number=plan.next_follower_number,
        ),
    }
    assign = partial(
        assign_followers_to_nodes,
        alive,
        known=sites,
        virtual=settings.simulated_region_names,
        spare=spare,
        goal=goal,
        growth=scope.extra_node_request,
        restarting=scope.restarting_node_ids,
    )
    free = [node for node in nodes_eligible_for_followers(alive) if node.id not in held]
    placed, refusals = _assign_to_admitted_nodes(
        assign, found, free, partial(admission.find_refusals, settings, plan.record)
    )
    there = [node for node in alive if any(site.node == node.id for site in placed)]
    next_follower = next_follower_number(found, (*sites, *placed))
    known = next_follower_number(found, sites)
    first = next(
        (one.first_registry_members for one in found.values() if one.first_registry_members is not None), None
    )
    options = StoredOptions(
        plan.options_revision, settings.retention_seconds, settings.config, settings.cold or COLD_STORAGE_OFF
    )
    kept = nodes.store_system_metadata(
        there, settings.data_dir, plan.record, first, next_follower, failed, options
    )
    if next_follower > known:  # the draining nodes may be the only ones at the next start
        draining = {node.id for node in alive if node.draining}
        leaving = {
            site.node: ray_actors.find_actor_handle(site.follower) for site in sites if site.node in draining
        }
        running = [handle for handle in leaving.values() if handle is not None]
        nodes.store_system_metadata_via_followers(
            running, settings.data_dir, plan.record, first, next_follower
        )
    if 2 * kept < len(there):  # a new follower's number could be reused
        placed = tuple(site for site in placed if parse_follower_number(site.follower) < known)
    for site in placed:
        if site not in sites:
            _start_follower_on_assigned_node(site, start)
    names = {site.follower for site in placed}
    everybody = (*placed, *(site for site in sites if site.follower not in names))
    # The target counts the refused nodes, so that a later scan takes them unasked.
    storage = {site.node for site in everybody}.union(refusals)
    nodes.store_follower_locations(everybody, recompute_follower_node_count_target(alive, storage, goal))

    # A node that raylite does not need is no problem, unless it may have a missing journal.
    relevant = due if len(placed) < FOLLOWERS else held | wanted | {site.node for site in placed}
    _, foreign = exclude_disks_of_other_systems(
        {node: one for node, one in disks.items() if node in relevant}, plan.record
    )
    problems = (
        *foreign,
        *describe_node_failures({node: why for node, why in failed.items() if node in relevant}),
        *(f"{one.summary}. {one.advice}" for one in duplicate_journal_errors(found)),
    )
    # A node with a journal that was not placed may be a draining node that has restarted, before Ray has noticed.
    numbers = {parse_follower_number(site.follower) for site in placed}
    done = {
        node
        for node, one in found.items()
        if node not in refusals and all(journal.follower_number in numbers for journal in one.journals)
    }
    return DiskScanResult(
        everybody, problems, tuple(node.id for node in scanned if node.id not in done), refusals
    )


def describe_node_failures(failed: Mapping[str, str]) -> list[str]:
    """Return a line for each node that failed, with its short id and the reason."""
    return [f"node {node[:8]}: {why}" for node, why in sorted(failed.items())]


def _start_follower_on_assigned_node(site: FollowerLocation, start: StartFollowerCallback) -> None:
    """Start a follower on its assigned node.

    First kill the follower's old actor if Ray still lists it on another node id, as it may after a node's restart.
    """
    running = ray_actors.find_actor_handle(site.follower)
    if running is not None and nodes.node_id_of_actor(running) not in ("", site.node):
        ray_actors.kill(running)
    start(site)
