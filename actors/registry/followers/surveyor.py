"""Keeps the follower actors running, and starts followers on more nodes when needed."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

import msgspec

from raylite.policies.placement.location import sites_in
from raylite.policies.placement.node_report import describe_refused_nodes
from raylite.policies.placement.storage_nodes import (
    MAX_FOLLOWER_SPREAD_REQUEST,
    NO_EXTRA_FOLLOWER_NODES,
    ExtraFollowerNodeRequest,
    JournalScanScope,
    nodes_eligible_for_followers,
    nodes_for_non_follower_actors,
)
from raylite.protocol import limits
from raylite.protocol.errors import Error, NotAllowed
from raylite.protocol.system import FollowerLocation, Node, NodeSuitability
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import Cluster

GetMonotonicSeconds = Callable[[], float]


class _DiskScanRetry(msgspec.Struct, frozen=True):
    """The time at which a node's failed disk scan is retried, and the length of the current backoff."""

    due_at: float
    backoff_seconds: float


class FollowerNodeMonitor:
    """Keeps the follower actors on live nodes running, and starts followers on more nodes when needed.

    A node's disk is scanned once when the node joins, because it may hold a follower's journal.
    `storage_nodes.nodes_for_new_followers` decides which nodes get a new follower. With simulated regions
    there is only one node, and no scan.

    Attributes:
        follower_locations: The current or last location of each follower.
        followers_stopped_by_drain: The followers that a drain has stopped, or is about to stop.
        extra_followers: The followers that are to be removed, because their nodes have others that suffice.
        restarting_node_ids: The draining nodes that keep their followers.
    """

    def __init__(
        self,
        cluster: Cluster,
        sites: Sequence[FollowerLocation],
        virtual: Sequence[str],
        clock: GetMonotonicSeconds = boottime,
    ) -> None:
        self.follower_locations = tuple(sites)
        self.followers_stopped_by_drain: set[str] = set()
        self.extra_followers: frozenset[str] = frozenset()
        self.restarting_node_ids: tuple[str, ...] = ()
        self._initial_node_ids: frozenset[str] = frozenset()
        self._absent_by_empty_node: dict[str, set[str]] = {}
        self._disk_problems: tuple[str, ...] = ()
        self._refusals: dict[str, str] = {}
        self._cluster = cluster
        self._simulated_regions = tuple(virtual)
        self._clock = clock
        self._scanned_nodes = {site.node for site in sites}
        self._follower_added_at: dict[str, float] = {}
        self._disk_scan_retries: dict[str, _DiskScanRetry] = {}
        self._draining_at_last_scan: dict[str, bool] | None = None
        self._too_few_since: float | None = None
        self._disk_scan_lock = asyncio.Lock()
        self._live_nodes_by_id: dict[str, Node] = {}
        self._eligible_nodes: Sequence[Node] = ()

    async def check_nodes_and_start_followers(self) -> None:
        """Check the nodes and start missing followers. Raises an `Error` if a request to the cluster fails."""
        await self._start_followers_and_scan_if_due()
        await self._drain_superseded_nodes()

    @property
    def problem_messages(self) -> tuple[str, ...]:
        """Messages for the status: which disks and nodes the last scan found unusable."""
        return (*self._disk_problems, *filter(None, [self._describe_refusals()]))

    def _describe_refusals(self) -> str:
        free = {node.id for node in self._usable_nodes_without_followers()} if self._refusals else ()
        refusals = {node: reason for node, reason in self._refusals.items() if node in free}
        advice = "After an outage, raylite takes such nodes by itself"
        return f"{describe_refused_nodes(refusals)}. {advice}" if refusals else ""

    async def live_nodes(self, *, cached: bool = False) -> Sequence[Node]:
        """Return all live nodes. With `cached`, reuse the last list that Ray returned, which saves a call."""
        await self._refresh_nodes(cached=cached)
        return [*self._live_nodes_by_id.values()]

    @property
    def last_live_nodes(self) -> Mapping[str, Node]:
        """The live nodes by id, as Ray last listed them."""
        return self._live_nodes_by_id

    def assume_live_nodes(self, nodes: Sequence[Node]) -> None:
        """Use another process's list of the nodes until Ray's head responds.

        These nodes count as scanned, because a scan would start a process on each during a failover.
        """
        self._live_nodes_by_id = {node.id: node for node in nodes}
        self._update_nodes_eligible_for_actors()
        self._scanned_nodes.update(self._live_nodes_by_id)
        self._draining_at_last_scan = self._is_draining_by_follower_node()

    async def nodes_eligible_for_actors(self, *, cached: bool = False) -> Sequence[Node]:
        """Return the nodes on which new actors may be started. See `storage_nodes.nodes_for_non_follower_actors`."""
        await self._refresh_nodes(cached=cached)
        return self._eligible_nodes

    @property
    def has_scanned_disks(self) -> bool:
        """Whether the nodes' disks have been scanned for followers' logs, so that `follower_locations` is current.

        Until then, a restarted registry knows only the locations in its original constructor arguments.
        """
        return bool(self._simulated_regions) or self._draining_at_last_scan is not None

    @property
    def draining_node_ids(self) -> frozenset[str]:
        """The ids of the nodes that were draining at the last refresh. Empty if all usable nodes are draining."""
        if all(node.draining for node in self._eligible_nodes):
            return frozenset()
        return frozenset(node.id for node in self._live_nodes_by_id.values() if node.draining)

    async def regions(self, *, cached: bool = False) -> tuple[str, ...]:
        """Return the regions in which raylite has nodes, or the simulated regions if there are any."""
        if self._simulated_regions:
            return self._simulated_regions
        return tuple(
            dict.fromkeys(node.region for node in await self.nodes_eligible_for_actors(cached=cached))
        )

    async def followers_on_live_nodes(self, *, cached: bool = False) -> tuple[FollowerLocation, ...]:
        """Return the locations of the followers on live nodes, except for followers that a drain has stopped."""
        await self._refresh_nodes(cached=cached)
        return tuple(
            msgspec.structs.replace(site, suitability=self._live_nodes_by_id[site.node].suitability)
            for site in self.follower_locations
            if site.node in self._live_nodes_by_id and site.follower not in self.followers_stopped_by_drain
        )

    async def available_follower_locations(self, *, cached: bool = False) -> tuple[FollowerLocation, ...]:
        """Return the locations of the followers that may join a database. Their nodes are alive and not draining."""
        present = await self.followers_on_live_nodes(cached=cached)
        draining = self.draining_node_ids
        return tuple(
            site
            for site in present
            if site.node not in draining and site.follower not in self.extra_followers
        )

    async def remove_follower(self, follower: str) -> None:
        """End a follower that has deleted its journal, and forget it. Raises an `Error`."""
        async with self._disk_scan_lock:
            await self._cluster.remove_follower(follower)
            self.follower_locations = tuple(
                site for site in self.follower_locations if site.follower != follower
            )
            self.extra_followers -= {follower}

    async def expand_followers_to_more_nodes(
        self, region_sets: Collection[tuple[str, ...]] = ()
    ) -> list[str]:
        """Start followers on all nodes that add fault tolerance or cover a region. Return the new followers' names.

        Each of `region_sets` holds all followers of some database. Raises an `Error` if that fails, and
        `NotAllowed` after taking the other nodes if some cannot read cold storage.
        """
        before = {site.follower for site in await self.followers_on_live_nodes()}
        await self._start_followers_on_more_nodes(MAX_FOLLOWER_SPREAD_REQUEST)
        for regions in region_sets:
            await self._start_followers_on_more_nodes(ExtraFollowerNodeRequest(within_regions=regions))
        if refused := self._describe_refusals():
            raise NotAllowed("adding a storage node that cannot read cold storage", f"{refused}.")
        return [
            site.follower for site in await self.available_follower_locations() if site.follower not in before
        ]

    async def start_follower_on_unused_node(self, within: tuple[str, ...] = ()) -> None:
        """Start a replacement follower on a usable node that has no follower yet, if there is such a node.

        `within` limits the node's region. Raises an `Error` if a request to the cluster fails.
        """
        if any(not within or node.region in within for node in self._usable_nodes_without_followers()):
            held = {
                site.node
                for site in sites_in(self.follower_locations, within)
                if site.node in self._live_nodes_by_id
            }
            count = sum(self._live_nodes_by_id[node].suitability < NodeSuitability.EXCLUDED for node in held)
            await self._start_followers_on_more_nodes(
                ExtraFollowerNodeRequest(wanted_node_count=count + 1, within_regions=within)
            )

    async def start_spare_followers(self) -> None:
        """Start followers until five are available, without waiting for absent ones. Raises an `Error`."""
        async with self._disk_scan_lock:
            if len(await self.available_follower_locations()) < limits.FOLLOWERS:
                await self._scan_disks_and_start_followers(NO_EXTRA_FOLLOWER_NODES, spare=True)

    async def followers_within(
        self, regions: tuple[str, ...], *, cached: bool = False
    ) -> list[FollowerLocation]:
        """Return the available followers in `regions`, or all for (). First start more there if they are too few."""
        found = sites_in(await self.available_follower_locations(cached=cached), regions)
        if regions and len(found) < limits.FOLLOWERS:
            self.extra_followers = frozenset()
            usable = [
                *await self.regions(),
                *(node.region for node in self._usable_nodes_without_followers()),
            ]
            if not {*regions}.isdisjoint(usable):
                await self._start_followers_on_more_nodes(ExtraFollowerNodeRequest(within_regions=regions))
            found = sites_in(await self.available_follower_locations(cached=True), regions)
        return found

    def has_node_in(self, regions: Collection[str]) -> bool:
        """Return whether one of `regions` had a node for new actors at the last refresh. () means any region."""
        usable = self._simulated_regions or [node.region for node in self._eligible_nodes]
        return not regions or any(one in regions for one in usable)

    async def ensure_followers_in_regions(self, regions: Collection[str]) -> None:
        """Start a follower in each of these regions in which raylite has no node yet, if possible. Never raises."""
        with contextlib.suppress(Error):  # the caller then uses the nearest region
            if missing := {*regions} - {"", *await self.regions(cached=True)}:
                await self._refresh_nodes(cached=False)
                if any(node.region in missing for node in self._usable_nodes_without_followers()):
                    await self._start_followers_on_more_nodes(
                        ExtraFollowerNodeRequest(wanted_regions=tuple(sorted(missing)))
                    )

    def is_recently_added_follower(self, follower: str) -> bool:
        """Return whether this follower was found or added so recently that its actor may still be starting."""
        return (
            self._clock() - self._follower_added_at.get(follower, -math.inf)
            < limits.ACTOR_START_TIMEOUT_SECONDS
        )

    def _usable_nodes_without_followers(self) -> list[Node]:
        held = {site.node for site in self.follower_locations}
        return [
            node
            for node in nodes_eligible_for_followers([*self._live_nodes_by_id.values()])
            if node.id not in held
        ]

    async def _refresh_nodes(self, *, cached: bool) -> None:
        if not (cached and self._live_nodes_by_id):
            self._live_nodes_by_id = {node.id: node for node in await self._cluster.live_nodes()}
            self._initial_node_ids = self._initial_node_ids or frozenset(self._live_nodes_by_id)
            self._update_nodes_eligible_for_actors()

    def _update_nodes_eligible_for_actors(self) -> None:
        live = [*self._live_nodes_by_id.values()]
        self._eligible_nodes = (
            nodes_for_non_follower_actors(live, {site.node for site in self.follower_locations}) or live
        )

    async def _start_followers_on_more_nodes(self, growth: ExtraFollowerNodeRequest) -> None:
        if not self._simulated_regions or growth.within_regions:
            async with self._disk_scan_lock:
                await self._scan_disks_and_start_followers(growth, spare=False)

    async def _start_followers_and_scan_if_due(self) -> None:
        async with self._disk_scan_lock:
            await self._cluster.start_followers(await self.available_follower_locations())
            if self._simulated_regions:
                return
            now = self._clock()
            few = len(await self.followers_on_live_nodes(cached=True)) < limits.FOLLOWERS
            self._too_few_since = (self._too_few_since or now) if few else None
            is_overdue = (
                self._too_few_since is not None
                and now - self._too_few_since >= limits.EXTRA_FOLLOWER_START_DELAY_SECONDS
            )
            if (
                is_overdue
                or self._draining_at_last_scan != self._is_draining_by_follower_node()
                or self._nodes_due_for_disk_scan(now)
            ):
                await self._scan_disks_and_start_followers(NO_EXTRA_FOLLOWER_NODES, spare=is_overdue)

    async def _drain_superseded_nodes(self) -> None:
        """Drain the dead nodes whose place an empty node has taken, so that their followers are replaced at once.

        Neither the id nor the address of a node identifies its machine. An empty node therefore supersedes the
        nodes that were absent when it joined, once it has a follower and Ray has declared them dead.
        """
        held = {site.node for site in self.follower_locations}
        for successor, absent in [*self._absent_by_empty_node.items()]:
            absent.intersection_update(self._absent_follower_nodes())
            if not absent or successor not in self._live_nodes_by_id:
                self._absent_by_empty_node.pop(successor, None)
            elif successor in held:
                for node in sorted(absent - self._live_nodes_by_id.keys()):
                    await self._cluster.set_node_drain_requested(node, True)
                    absent.discard(node)

    async def find_empty_nodes(self, count_databases: Callable[[list[str]], Awaitable[int]]) -> None:
        """Let the nodes that no database uses supersede the absent ones. They joined before this registry started."""
        if absent := self._absent_follower_nodes():
            for node in sorted({site.node for site in self.follower_locations} - absent):
                if not await count_databases(
                    [site.follower for site in self.follower_locations if site.node == node]
                ):
                    self._absent_by_empty_node.setdefault(node, set(absent))

    def _absent_follower_nodes(self) -> set[str]:
        """Return the nodes with a follower that are dead, are draining, or have failed their last scan."""
        staying = {node.id for node in self._live_nodes_by_id.values() if not node.draining}
        return {site.node for site in self.follower_locations} - (staying - self._disk_scan_retries.keys())

    def _is_draining_by_follower_node(self) -> dict[str, bool]:
        """Return whether each live node with a follower is being drained."""
        draining = self.draining_node_ids
        return {
            site.node: site.node in draining
            for site in self.follower_locations
            if site.node in self._live_nodes_by_id
        }

    def _nodes_due_for_disk_scan(self, now: float) -> list[str]:
        """Return the ids of the nodes whose disks need a scan: new nodes, and those whose retry is due."""
        waiting = {node for node, retry in self._disk_scan_retries.items() if now < retry.due_at}
        unscanned = (node for node in self._live_nodes_by_id.values() if node.id not in self._scanned_nodes)
        return [node.id for node in unscanned if not node.draining and node.id not in waiting]

    async def _scan_disks_and_start_followers(self, growth: ExtraFollowerNodeRequest, *, spare: bool) -> None:
        live = self._live_nodes_by_id
        before = self._is_draining_by_follower_node()
        new = self._nodes_due_for_disk_scan(
            math.inf if spare or growth.wants_all_useful_nodes else self._clock()
        )
        skipped = tuple(node for node in self._disk_scan_retries if node not in new)
        found = await self._cluster.scan_disks_and_start_followers(
            self.follower_locations,
            spare=spare,
            scope=JournalScanScope(growth, tuple(new), skipped, self.restarting_node_ids),
        )
        self._follower_added_at |= {
            site.follower: self._clock()
            for site in found.follower_locations
            if site not in self.follower_locations
        }
        known = {site.follower for site in self.follower_locations}
        self.follower_locations = found.follower_locations
        self._disk_problems = found.problems
        self._refusals = {
            node: why for node, why in self._refusals.items() if node in skipped
        } | found.refusals
        self._update_nodes_eligible_for_actors()
        # A node that was lost or drained during the survey causes another one.
        self._draining_at_last_scan = dict.fromkeys(self._is_draining_by_follower_node(), False) | before
        if spare:
            self._too_few_since = None
        self._scanned_nodes = {
            node
            for node in (*self._scanned_nodes, *new)
            if node in live and node not in found.unresponsive_nodes
        }
        self._disk_scan_retries = {
            node: retry
            for node, retry in self._disk_scan_retries.items()
            if node in live and node not in self._scanned_nodes
        }
        for node in found.unresponsive_nodes:
            # Attempts on a node that raylite may not need become rare, so that the autoscaler can remove the node.
            is_needed = node in before or (node in live and live[node].storage_opt_in_label)
            is_needed = is_needed or (node in found.refusals and node in live and not live[node].autoscaled)
            last = self._disk_scan_retries.get(node)
            seconds = (
                limits.EXTRA_FOLLOWER_START_DELAY_SECONDS
                if is_needed or last is None
                else 2 * last.backoff_seconds
            )
            self._disk_scan_retries[node] = _DiskScanRetry(self._clock() + seconds, seconds)
        with_journal = {site.node for site in self.follower_locations if site.follower in known}
        for node in new:
            if node in self._scanned_nodes and node not in with_journal | self._initial_node_ids:
                self._absent_by_empty_node[node] = self._absent_follower_nodes()
