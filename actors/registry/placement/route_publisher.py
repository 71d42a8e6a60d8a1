"""Sends the routes of the active databases to the routing actor."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from raylite.actors.registry.catalogue.awake import AwakeDatabases
from raylite.actors.registry.dispatch import Needs, handles
from raylite.actors.registry.placement.versions import MessageVersionCounter
from raylite.actors.registry.supervision import restarts
from raylite.actors.registry.supervision.liveness import FailureDetector
from raylite.actors.routing.routing import Routing
from raylite.actors.service.service import ActorService
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseState, RoutingTable
from raylite.protocol.errors import Error
from raylite.protocol.routes import take_newest_names
from raylite.protocol.system import ROUTING_ACTOR_NAME
from raylite.runtime.ports.cluster import Cluster
from raylite.runtime.ports.registry import PublishRoutingTable
from raylite.runtime.ports.standby import StandbyLink

_ROUTE_UPDATE_COALESCE_SECONDS: Final = 0.1
"""Pause after each update of the routing actor, so that route changes are sent in batches."""


class RoutePublisher:
    """Tells the routing actor, in the background, where each active database's primary and replicas run.

    Only the changed routes are sent. The routing actor gets the whole table if it missed a change.
    """

    def __init__(
        self,
        awake: AwakeDatabases,
        cluster: Cluster,
        versions: MessageVersionCounter,
        detector: FailureDetector,
        standby: StandbyLink,
    ) -> None:
        self._standby = standby
        self._failed_replicas: frozenset[str] = frozenset()
        self._starting_replicas: set[str] = set()
        self._sent_avoided_replicas: frozenset[str] = frozenset()
        self._awake = awake
        self._cluster = cluster
        self._versions = versions
        self._failure_detector = detector
        self._delivered_version = 0
        self._changed_names: dict[str, None] = {}
        self._changed = asyncio.Event()
        self._lock = asyncio.Lock()

    def mark_route_changed(self, name: str) -> None:
        """Mark a database's route as changed, so that it is sent to the routing actor soon."""
        if self._delivered_version or self._lock.locked():  # otherwise the next message has every route
            self._changed_names[name] = self._changed_names.pop(name, None)
        self._changed.set()

    def set_failed_replicas(self, replicas: frozenset[str]) -> None:
        """Have clients avoid these dedicated replicas. The routing actor's own polls would take seconds longer."""
        if replicas != self._failed_replicas:
            self._failed_replicas = replicas
            self._changed.set()

    async def avoid_until_started(self, replica: str) -> None:
        """Keep the reads of a database that is in use from waiting for the start of a replica's process."""
        self._starting_replicas.add(replica)
        self._changed.set()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limits.ACTOR_START_TIMEOUT_SECONDS):
                while True:
                    with contextlib.suppress(Error):
                        await self._cluster.actor_proxy(ActorService, replica).wait_until_started()
                        break
                    await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
        self._starting_replicas.discard(replica)
        self._changed.set()

    async def run(self) -> None:
        """Send changed routes to the routing actor, until cancelled."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            await self.publish_pending_changes()
            await asyncio.sleep(
                _ROUTE_UPDATE_COALESCE_SECONDS if self._delivered_version else limits.RETRY_DELAY_SECONDS
            )

    async def publish_pending_changes(self) -> None:
        """Send the pending route changes to the routing actor now.

        After a failure, `check_routing_actor` repairs the table.
        """
        has_more = True
        with contextlib.suppress(Error, TimeoutError):
            while has_more:
                async with asyncio.timeout(limits.ACTOR_CALL_TIMEOUT_SECONDS):
                    has_more = await self._publish_page(starts_over=False)

    @handles(PublishRoutingTable, Needs.QUORUM)
    async def publish_on_request(self, _: PublishRoutingTable) -> None:
        await self.publish()

    async def publish(self) -> None:
        """Send all routes to the routing actor. Raises an `Error` if they cannot be delivered."""
        has_more = await self._publish_page(starts_over=True)
        while has_more:
            has_more = await self._publish_page(starts_over=False)

    async def _publish_page(self, *, starts_over: bool) -> bool:
        """Send a page of routes, and return whether others still wait. A failover overtakes a whole table."""
        async with self._lock:
            since = 0 if starts_over else self._delivered_version
            entries = self._awake.entries_by_name
            avoided = self._failed_replicas | self._starting_replicas
            if not since:
                unchanged = (name for name in entries if name not in self._changed_names)
                self._changed_names = dict.fromkeys((*unchanged, *self._changed_names))
            elif not self._changed_names and avoided == self._sent_avoided_replicas:
                return False
            names = take_newest_names(self._changed_names)
            routes = {
                name: entries[name].route
                for name in names
                if name in entries and entries[name].state is DatabaseState.ACTIVE
            }
            table = RoutingTable(
                self._versions.next_version(),
                routes,
                base_version=since,
                removed_databases=tuple(name for name in names if name not in routes),
                avoided_replicas=avoided,
                has_more=bool(self._changed_names),
            )
            self._sent_avoided_replicas, self._delivered_version = avoided, 0
            if ROUTING_ACTOR_NAME in self._standby.notice.stands_in_for:
                await self._standby.call(
                    ROUTING_ACTOR_NAME, "publish", table, seconds=limits.ACTOR_CALL_TIMEOUT_SECONDS
                )
            else:
                async with self._standby.fail_at_takeover(ROUTING_ACTOR_NAME):
                    await self._cluster.publish_routing_table(table)
            self._delivered_version = table.version
            if table.has_more:
                self._changed.set()  # the caller may give up
            return table.has_more

    async def check_routing_actor(self, check_lease: Callable[[], Awaitable[None]]) -> None:
        """Resend the routing table if the routing actor's is out of date, and replace that actor if it hangs.

        Raises an `Error` if the routing actor cannot get the table.
        """
        with contextlib.suppress(Error):
            expected = self._delivered_version
            if await self._cluster.routing_table_version() < expected or not (
                expected or self._lock.locked()
            ):
                await self.publish()
            return
        if failure := await self._failure_detector.wait_for_failure_or_recovery(
            ROUTING_ACTOR_NAME, self._cluster.actor_proxy(Routing, ROUTING_ACTOR_NAME).pid
        ):
            await check_lease()  # it may be the registry that is cut off
            await self._cluster.replace_routing_actor()
            restarts.report_actor_restart(ROUTING_ACTOR_NAME, failure.cause)
            self._failure_detector.record_actor_replacement(ROUTING_ACTOR_NAME)
        await self.publish()
