"""The registry's periodic checks of followers, the routing actor, new regions and deleted databases."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Sequence

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.lifecycle.removal import FollowerDataRemover
from raylite.actors.registry.placement.reconciler import (
    DatabaseActorReconciler,
    entry_with_added_replica_regions,
)
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.protocol import limits
from raylite.protocol.errors import DatabaseNotFound, Error


class PeriodicChecks:
    """Runs the registry's checks of nodes, followers, the routing actor and deleted databases.

    Each check runs every `limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS`, and sooner after an event that concerns it.
    """

    def __init__(
        self,
        databases: DatabaseEntryStore,
        reconciler: DatabaseActorReconciler,
        surveyor: FollowerNodeMonitor,
        route_publisher: RoutePublisher,
        removal: FollowerDataRemover,
        spawn: Callable[[Coroutine[object, object, None]], asyncio.Task[None]],
    ) -> None:
        self._databases = databases
        self._reconciler = reconciler
        self._node_monitor = surveyor
        self._publisher = route_publisher
        self._data_remover = removal
        self._spawn_task = spawn
        self._is_catalogue_open = False
        self._node_check_wakeup = asyncio.Event()
        self._data_removal_wakeup = asyncio.Event()

    def on_catalogue_open(self) -> None:
        """Start the periodic checks that read the catalogue, now that it is open."""
        self._is_catalogue_open = True
        self._node_check_wakeup.set()

    def request_node_check(self) -> None:
        """Check the nodes and their followers without waiting for the next round."""
        self._node_check_wakeup.set()

    def on_database_deleted(self) -> None:
        """Schedule the removal of deleted databases from the followers, because a database may have been deleted."""
        self._data_remover.may_have_databases_to_drop = True
        self._data_removal_wakeup.set()

    async def run_node_checks(self, on_checked: Callable[[], None]) -> None:
        """Keep the followers running until cancelled, even without a quorum.

        Once the catalogue is open, also check the routing actor and add replicas in new regions.
        `on_checked` runs after each check, and periodically while one waits for Ray's head or a silent node.
        """
        served: set[str] = set()
        extending: asyncio.Task[None] | None = None
        checking: asyncio.Task[None] | None = None

        async def extend() -> None:
            nonlocal served
            with contextlib.suppress(Error):  # the next round tries again
                regions = await self._node_monitor.regions(cached=True)
                if not served.issuperset(regions):
                    await self._add_replica_regions(regions)
                served = {*regions}

        while True:
            self._node_check_wakeup.clear()
            check = self._spawn_task(self._node_monitor.check_nodes_and_start_followers())
            while not check.done():
                await asyncio.wait([check], timeout=limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS)
                on_checked()
            if self._is_catalogue_open:
                if checking is None or checking.done():
                    checking = self._spawn_task(
                        self._publisher.check_routing_actor(self._databases.catalogue.check_lease)
                    )
                if extending is None or extending.done():
                    extending = self._spawn_task(extend())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS):
                    await self._node_check_wakeup.wait()

    async def _add_replica_regions(self, regions: Sequence[str]) -> None:
        await self._databases.catalogue.add_replica_regions(regions)
        for seen in [*self._databases.awake_databases.entries_by_name.values()]:
            if entry_with_added_replica_regions(seen, regions).replica_regions != seen.replica_regions:
                with contextlib.suppress(DatabaseNotFound):
                    async with self._databases.lock_and_get_current_entry(seen) as entry:
                        await self._databases.commit_entry(entry_with_added_replica_regions(entry, regions))
                    self._reconciler.schedule_reconcile(entry.name)

    async def run_follower_data_removal(self, clock_us: Callable[[], int]) -> None:
        """Have the followers drop deleted databases, until cancelled."""
        while True:
            self._data_removal_wakeup.clear()
            if self._data_remover.may_have_databases_to_drop:
                with contextlib.suppress(Error):
                    present = {site.follower for site in await self._node_monitor.followers_on_live_nodes()}
                    await self._data_remover.drop_deleted_database_logs(present, clock_us())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS):
                    await self._data_removal_wakeup.wait()
