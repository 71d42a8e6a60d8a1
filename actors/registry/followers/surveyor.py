"""Keeps the follower actors running, and starts followers on more nodes when needed."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Collection, Sequence

import msgspec

from raylite.actors.platform.machine import boottime
from raylite.actors.ports.cluster import Cluster
from raylite.policies import limits
from raylite.policies.errors import Error
from raylite.policies.placement.storage_nodes import (
    FULL_GROWTH,
    NO_GROWTH,
    NodeGrowth,
    SurveyScope,
    serving_nodes,
    usable_nodes,
)
from raylite.policies.system import FollowerSite, Node, NodeSuitability

Clock = Callable[[], float]


class _ScanRetry(msgspec.Struct, frozen=True):
    """The time at which a node's failed disk scan is retried, and the length of the current backoff."""

    due: float
    seconds: float


class NodeSurveyor:
    """Keeps an actor running for each follower on a live node, and starts followers on more nodes when needed.

    The surveyor scans a node's disk once when the node joins, because the node may have brought a journal. It uses the
    node only for a reason that `storage_nodes.nodes_to_take` accepts. With virtual regions there is only one node, and
    no scan.

    Attributes:
        sites: The current or last location of each follower.
        retired_followers: The followers that a drain has stopped, or is about to stop.
    """

    def __init__(
        self, cluster: Cluster, sites: Sequence[FollowerSite], virtual: Sequence[str], clock: Clock = boottime
    ) -> None:
        self.sites = tuple(sites)
        self.retired_followers: set[str] = set()
        self._disk_problems: tuple[str, ...] = ()
        self._check_problems: tuple[str, ...] = ()
        self._cluster, self._virtual_regions, self._clock = cluster, tuple(virtual), clock
        self._scanned_nodes = {site.node for site in sites}
        self._follower_added_at: dict[str, float] = {}
        self._scan_retries: dict[str, _ScanRetry] = {}
        self._draining_at_last_survey: dict[str, bool] | None = None
        self._too_few_followers_since: float | None = None
        self._survey_lock = asyncio.Lock()
        self._live_nodes_by_id: dict[str, Node] = {}
        self._cached_serving_nodes: Sequence[Node] = ()

    async def check_nodes(self) -> None:
        """Check the nodes and start missing followers. Record a failure in `problems` instead of raising it."""
        try:
            await self._start_followers_and_survey()
        except Error as error:
            self._check_problems = (f"could not check the nodes and their followers: {error.summary}",)
        else:
            self._check_problems = ()

    @property
    def problems(self) -> tuple[str, ...]:
        """The error of the last `check_nodes`, or else the disks that the last scan found unusable."""
        return self._check_problems or self._disk_problems

    async def live_nodes(self, *, cached: bool = False) -> Sequence[Node]:
        """Return all live nodes. With `cached`, reuse the last list that Ray returned, which saves a call."""
        await self._refresh_nodes(cached=cached)
        return [*self._live_nodes_by_id.values()]

    async def serving_nodes(self, *, cached: bool = False) -> Sequence[Node]:
        """Return the nodes on which actors start. See `storage_nodes.serving_nodes`."""
        await self._refresh_nodes(cached=cached)
        return self._cached_serving_nodes

    @property
    def has_surveyed(self) -> bool:
        """Whether the followers' locations in `sites` are known to be current.

        A restarted registry begins with the locations that were passed to its first process.
        """
        return bool(self._virtual_regions) or self._draining_at_last_survey is not None

    @property
    def draining(self) -> frozenset[str]:
        """The ids of the nodes that were draining at the last refresh. Empty if all usable nodes are draining."""
        if all(node.draining for node in self._cached_serving_nodes):
            return frozenset()
        return frozenset(node.id for node in self._live_nodes_by_id.values() if node.draining)

    async def regions(self, *, cached: bool = False) -> tuple[str, ...]:
        """Return the regions in which raylite has nodes, or the virtual ones."""
        if self._virtual_regions:
            return self._virtual_regions
        return tuple(dict.fromkeys(node.region for node in await self.serving_nodes(cached=cached)))

    async def sites_on_live_nodes(self, *, cached: bool = False) -> tuple[FollowerSite, ...]:
        """Return the locations of the followers on live nodes, except for followers that a drain has stopped."""
        await self._refresh_nodes(cached=cached)
        return tuple(
            msgspec.structs.replace(site, suitability=self._live_nodes_by_id[site.node].suitability)
            for site in self.sites
            if site.node in self._live_nodes_by_id and site.follower not in self.retired_followers
        )

    async def available_sites(self, *, cached: bool = False) -> tuple[FollowerSite, ...]:
        """Return the locations of the followers that may join a database. Their nodes are alive and not draining."""
        present = await self.sites_on_live_nodes(cached=cached)
        draining = self.draining
        return tuple(site for site in present if site.node not in draining)

    async def take_nodes(self) -> list[str]:
        """Start followers on all nodes that add fault tolerance or cover a region. Return the new followers' names.

        Raises an `Error` if that fails.
        """
        before = {site.follower for site in await self.sites_on_live_nodes()}
        await self._take_more_nodes(FULL_GROWTH)
        return [site.follower for site in await self.available_sites() if site.follower not in before]

    async def add_node(self) -> None:
        """Start a follower on one more node, if any is unused, to replace another follower. Raises an `Error`."""
        if self._unused_nodes():
            held = {site.node for site in self.sites if site.node in self._live_nodes_by_id}
            count = sum(self._live_nodes_by_id[node].suitability < NodeSuitability.EXCLUDED for node in held)
            await self._take_more_nodes(NodeGrowth(count=count + 1))

    async def cover_regions(self, regions: Collection[str]) -> None:
        """Start a follower in each of these regions in which raylite has no node yet, if possible. Never raises."""
        with contextlib.suppress(Error):  # the caller then uses the nearest region
            if missing := {*regions} - {"", *await self.regions(cached=True)}:
                await self._refresh_nodes(cached=False)
                if any(node.region in missing for node in self._unused_nodes()):
                    await self._take_more_nodes(NodeGrowth(regions=tuple(sorted(missing))))

    def is_new(self, follower: str) -> bool:
        """Return whether this follower was found or added so recently that its actor may still be starting."""
        return self._clock() - self._follower_added_at.get(follower, -math.inf) < limits.START_SECONDS

    def _unused_nodes(self) -> list[Node]:
        held = {site.node for site in self.sites}
        return [node for node in usable_nodes([*self._live_nodes_by_id.values()]) if node.id not in held]

    async def _refresh_nodes(self, *, cached: bool) -> None:
        if not (cached and self._live_nodes_by_id):
            self._live_nodes_by_id = {node.id: node for node in await self._cluster.nodes()}
            self._update_serving_nodes()

    def _update_serving_nodes(self) -> None:
        live = [*self._live_nodes_by_id.values()]
        self._cached_serving_nodes = serving_nodes(live, {site.node for site in self.sites}) or live

    async def _take_more_nodes(self, growth: NodeGrowth) -> None:
        if not self._virtual_regions:
            async with self._survey_lock:
                await self._survey(growth, spare=False)

    async def _start_followers_and_survey(self) -> None:
        async with self._survey_lock:
            available = await self.available_sites()
            await self._cluster.start_followers(available)
            if self._virtual_regions:
                return
            now, few = self._clock(), len(available) < limits.FOLLOWERS
            self._too_few_followers_since = (self._too_few_followers_since or now) if few else None
            is_overdue = (
                self._too_few_followers_since is not None
                and now - self._too_few_followers_since >= limits.SPARE_FOLLOWER_SECONDS
            )
            if (
                is_overdue
                or self._draining_at_last_survey != self._draining_by_node()
                or self._unscanned_nodes(now)
            ):
                await self._survey(NO_GROWTH, spare=is_overdue)

    def _draining_by_node(self) -> dict[str, bool]:
        """Return whether each live node with a follower is being drained."""
        draining = self.draining
        return {
            site.node: site.node in draining for site in self.sites if site.node in self._live_nodes_by_id
        }

    def _unscanned_nodes(self, now: float) -> list[str]:
        """Return the ids of the nodes whose disks need a scan: new nodes, and those whose retry is due."""
        waiting = {node for node, retry in self._scan_retries.items() if now < retry.due}
        unscanned = (node for node in self._live_nodes_by_id.values() if node.id not in self._scanned_nodes)
        return [node.id for node in unscanned if not node.draining and node.id not in waiting]

    async def _survey(self, growth: NodeGrowth, *, spare: bool) -> None:
        live, before = self._live_nodes_by_id, self._draining_by_node()
        if any(before.values()) and before != self._draining_at_last_survey:
            # A dead node may return with its journal, but a draining one will not.
            spare |= len(await self.available_sites(cached=True)) < limits.FOLLOWERS
        new = self._unscanned_nodes(math.inf if spare or growth.full else self._clock())
        skipped = tuple(node for node in self._scan_retries if node not in new)
        found = await self._cluster.survey(
            self.sites, spare=spare, scope=SurveyScope(growth, tuple(new), skipped)
        )
        self._follower_added_at |= {
            site.follower: self._clock() for site in found.sites if site not in self.sites
        }
        self.sites, self._disk_problems = found.sites, found.problems
        self._update_serving_nodes()
        # A node that was lost or drained during the survey causes another one.
        self._draining_at_last_survey = dict.fromkeys(self._draining_by_node(), False) | before
        if spare:
            self._too_few_followers_since = None
        self._scanned_nodes = {
            node for node in (*self._scanned_nodes, *new) if node in live and node not in found.silent
        }
        self._scan_retries = {
            node: retry
            for node, retry in self._scan_retries.items()
            if node in live and node not in self._scanned_nodes
        }
        for node in found.silent:
            # Attempts on a node that raylite may not need become rare, so that the autoscaler can remove the node.
            is_needed = node in before or (node in live and live[node].storage)
            last = self._scan_retries.get(node)
            seconds = limits.SPARE_FOLLOWER_SECONDS if is_needed or last is None else 2 * last.seconds
            self._scan_retries[node] = _ScanRetry(self._clock() + seconds, seconds)
