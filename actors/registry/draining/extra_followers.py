"""Removes the followers that were started on a shared node for want of nodes, once there are enough nodes again."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Sequence
from typing import Final

from raylite.actors.follower.follower import Follower
from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.actors.registry.catalogue.primary import CataloguePrimary
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.repair.audit import FollowerLogAudit
from raylite.actors.registry.repair.reconciler import FollowerReconciler
from raylite.policies.placement.followers import find_extra_followers
from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.system import FollowerLocation, parse_follower_number
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.work_queue import WorkQueue
from raylite.runtime.ports.cluster import Cluster

_RECHECK_SECONDS: Final = 300.0
_BUSY_RECHECK_SECONDS: Final = 15.0
"""Pause between two checks while there is an extra follower. It must be unused at two checks in a row."""


class ExtraFollowers:
    """Marks the extra followers, which `FollowerReconciler` then replaces, and deletes those that no database uses.

    Every step is safe to repeat, so a new registry starts over.
    """

    def __init__(
        self,
        primary: CataloguePrimary,
        catalogue: Catalogue,
        monitor: FollowerNodeMonitor,
        reconciler: FollowerReconciler,
        audit: FollowerLogAudit,
        cluster: Cluster,
    ) -> None:
        self._catalogue_primary = primary
        self._catalogue = catalogue
        self._monitor = monitor
        self._reconciler = reconciler
        self._audit = audit
        self._cluster = cluster
        self._last_inputs: object = None
        self._next_check_at = 0.0
        self._unused: set[str] = set()

    def start(self, queue: WorkQueue) -> None:
        """Check whenever the followers change."""
        seconds = limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS
        queue.every(seconds, self._check_if_due, "could not remove an extra follower", delay_seconds=seconds)

    async def _check_if_due(self) -> None:
        monitor = self._monitor
        present = await monitor.followers_on_live_nodes(cached=True)
        sites = [site for site in present if site.node not in monitor.draining_node_ids]
        # A database that is being created may have asked for a new follower, and is not in the catalogue yet.
        growing = {site.node for site in sites if monitor.is_recently_added_follower(site.follower)}
        shared = {node for node, count in Counter(site.node for site in sites).items() if count > 1} - growing
        if len(sites) <= limits.FOLLOWERS or not shared or not monitor.has_scanned_disks:
            monitor.extra_followers, self._unused, self._last_inputs = frozenset(), set(), None
        elif (sites, shared) != self._last_inputs or boottime() >= self._next_check_at:
            await self._check(sites, shared)
            self._last_inputs = sites, shared

    async def _check(self, sites: Sequence[FollowerLocation], shared_nodes: set[str]) -> None:
        healthy = [site for site in await asyncio.gather(*map(self._if_healthy, sites)) if site]
        count = self._reconciler.count_databases_using_followers
        uses = {site.follower: await count([site.follower]) for site in healthy if site.node in shared_nodes}
        candidates = sorted(uses, key=lambda one: (uses[one], -parse_follower_number(one)))
        extra = find_extra_followers(healthy, candidates, await self._catalogue.follower_region_sets())
        if extra and await self._catalogue.moving_database_names():  # their regions may need more
            extra = []
        unused = {one for one in self._monitor.extra_followers.intersection(extra) if not uses[one]}
        self._monitor.extra_followers = frozenset(extra)
        for follower in sorted(unused & self._unused):
            await self._remove(follower)
        self._unused = unused
        is_busy = extra or len(healthy) < len(sites)
        self._next_check_at = boottime() + (_BUSY_RECHECK_SECONDS if is_busy else _RECHECK_SECONDS)

    async def _if_healthy(self, site: FollowerLocation) -> FollowerLocation | None:
        """A follower with a problem can neither stand in for another, nor go. Its journal may be evidence."""
        follower = self._cluster.actor_proxy(
            Follower, site.follower, seconds=limits.ACTOR_STATUS_TIMEOUT_SECONDS
        )
        with contextlib.suppress(Error):
            return None if await follower.storage_problems() else site
        return None

    async def _remove(self, follower: str) -> None:
        await self._catalogue.check_lease()
        await self._cluster.store_registry_members(self._catalogue_primary.members)
        if follower not in self._monitor.extra_followers:  # a new database has needed it meanwhile
            return
        await self._cluster.actor_proxy(Follower, follower).delete_journal()
        await self._catalogue.forget_follower(follower)
        await self._monitor.remove_follower(follower)
        self._audit.discard_results_for_followers([follower])
        log.write_log_event(log.LogEvent("state", f"removed {follower}, which its node no longer needs"))
