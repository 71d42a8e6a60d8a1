"""The registry's periodic checks of followers, the routing actor, new regions and deleted databases."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Sequence

from raylite.actors.registry.catalogue.databases import Databases
from raylite.actors.registry.followers.surveyor import NodeSurveyor
from raylite.actors.registry.lifecycle.removal import FollowerDataRemover
from raylite.actors.registry.placement.reconciler import Reconciler, with_replica_regions
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.policies import limits
from raylite.policies.errors import DatabaseNotFound, Error


class PeriodicChecks:
    """Runs the registry's checks of nodes, followers, the routing actor and deleted databases.

    Each check runs every `limits.PERIODIC_CHECK_SECONDS`, and sooner after an event that concerns it.
    """

    def __init__(
        self,
        databases: Databases,
        reconciler: Reconciler,
        surveyor: NodeSurveyor,
        route_publisher: RoutePublisher,
        removal: FollowerDataRemover,
        spawn: Callable[[Coroutine[object, object, None]], asyncio.Task[None]],
    ) -> None:
        self._databases, self._reconciler, self._surveyor = databases, reconciler, surveyor
        self._route_publisher, self._follower_removal, self._spawn = route_publisher, removal, spawn
        self._is_catalogue_open = False
        self._survey_wakeup, self._removal_wakeup = asyncio.Event(), asyncio.Event()

    def on_catalogue_open(self) -> None:
        """Begin the checks that need the catalogue."""
        self._is_catalogue_open = True
        self._survey_wakeup.set()

    def request_survey(self) -> None:
        """Check the nodes and their followers without waiting for the next round."""
        self._survey_wakeup.set()

    def on_deletion(self) -> None:
        """Schedule the removal of deleted databases from the followers, because a database may have been deleted."""
        self._follower_removal.has_pending_tombstones = True
        self._removal_wakeup.set()

    async def survey(self) -> None:
        """Keep the followers running until cancelled, even without a quorum.

        Once the catalogue is open, also check the routing actor and add replicas in new regions.
        """
        served: set[str] = set()
        extending: asyncio.Task[None] | None = None
        checking: asyncio.Task[None] | None = None

        async def extend() -> None:
            nonlocal served
            with contextlib.suppress(Error):  # the next round tries again
                regions = await self._surveyor.regions(cached=True)
                if not served.issuperset(regions):
                    await self._extend_replicas(regions)
                served = {*regions}

        while True:
            self._survey_wakeup.clear()
            await self._surveyor.check_nodes()
            if self._is_catalogue_open:
                if checking is None or checking.done():
                    checking = self._spawn(self._route_publisher.check_routing_actor())
                if extending is None or extending.done():
                    extending = self._spawn(extend())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(limits.PERIODIC_CHECK_SECONDS):
                    await self._survey_wakeup.wait()

    async def _extend_replicas(self, regions: Sequence[str]) -> None:
        await self._databases.catalogue.extend_replicas(regions)
        for seen in [*self._databases.awake.by_name.values()]:
            if with_replica_regions(seen, regions).replicas != seen.replicas:
                with contextlib.suppress(DatabaseNotFound):
                    async with self._databases.lock_entry(seen) as entry:
                        await self._databases.commit(with_replica_regions(entry, regions))
                    self._reconciler.schedule(entry.name)

    async def run_follower_removal(self, clock_us: Callable[[], int]) -> None:
        """Have the followers drop deleted databases, until cancelled."""
        while True:
            self._removal_wakeup.clear()
            if self._follower_removal.has_pending_tombstones:
                with contextlib.suppress(Error):
                    present = {site.follower for site in await self._surveyor.sites_on_live_nodes()}
                    await self._follower_removal.run(present, clock_us())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(limits.PERIODIC_CHECK_SECONDS):
                    await self._removal_wakeup.wait()
