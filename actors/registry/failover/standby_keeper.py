"""The registry's dealings with its standby: it takes the catalogue over from the standby, and keeps one running."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Protocol

from raylite.actors.primary.warm_file import update_primary_file
from raylite.actors.registry.catalogue.primary import CataloguePrimary
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.supervision import restarts
from raylite.actors.registry.supervision.liveness import FailureDetector
from raylite.actors.service.service import ActorService
from raylite.policies.placement.actors import control_wish, is_misplaced, rank_nodes
from raylite.protocol import limits
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.health import Fault, Trouble
from raylite.protocol.quorum import Members
from raylite.protocol.rebuilt import RecoveryPoint
from raylite.protocol.standby import ClusterView
from raylite.protocol.system import REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME, STANDBY_ACTOR_NAME
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.work_queue import WorkQueue
from raylite.runtime.ports.cluster import ActorProcessState, Cluster
from raylite.runtime.ports.rpc import is_actor_not_running_error


class StandbyMethods(Protocol):
    """The calls that the registry makes on the `Standby`."""

    async def view_while_serving(self) -> ClusterView | None: ...

    async def hand_back(self) -> ClusterView | None: ...

    async def is_ready(self) -> bool: ...


class StandbyKeeper:
    """Keeps the standby on a healthy node, in another region than the registry, or else in another zone."""

    def __init__(
        self,
        catalogue: CataloguePrimary,
        cluster: Cluster,
        locations: ActorLocations,
        node_monitor: FollowerNodeMonitor,
        rebuilt: RecoveryPoint | None,
    ) -> None:
        self._catalogue = catalogue
        self._cluster = cluster
        self._locations = locations
        self._node_monitor = node_monitor
        self._rebuilt = rebuilt
        self._standby = cluster.actor_proxy(
            StandbyMethods, STANDBY_ACTOR_NAME, seconds=limits.ACTOR_STATUS_TIMEOUT_SECONDS
        )
        self._ready_at = self._responded_at = boottime()
        self.trouble: Trouble | None = None
        """Why this registry does not take over from the standby yet."""

    @property
    def problem(self) -> str:
        """A message for the status if a system of several nodes has long had no usable standby, or ""."""
        if self._locations.watch.states and boottime() - self._ready_at > limits.ACTOR_START_TIMEOUT_SECONDS:
            return "the registry has no standby, so the loss of its node would pause databases for longer"
        return ""

    async def take_over(self) -> ClusterView | None:
        """Have the standby release the catalogue, if it has it. Return the previous registry's view.

        A standby that may be serving is left alone until this node has the catalogue's file.
        """
        catalogue = self._catalogue
        while members := await self._members_if_standby_may_serve():
            try:
                await update_primary_file(
                    catalogue.settings,
                    catalogue.config.database_id,
                    catalogue.data_subdirectory(catalogue.config.directory),
                    members,
                    catalogue.request_over_new_connection,
                )
                break
            except Error as error:
                self.trouble = Trouble(Fault.CANNOT_OPEN, error.summary)
            await asyncio.sleep(limits.COLD_STORAGE_FIRST_RETRY_SECONDS)
        self.trouble = None
        try:
            return await self._standby.hand_back()
        except Error:  # there is no standby, or the takeover will fence it
            return None

    async def _members_if_standby_may_serve(self) -> Members | None:
        try:
            if (view := await self._standby.view_while_serving()) is None:
                return None
            own, other = [
                await self._cluster.actor_process_state(one)
                for one in (REGISTRY_ACTOR_NAME, STANDBY_ACTOR_NAME)
            ]
        except Error as error:
            is_absent = isinstance(error, Unreachable) and is_actor_not_running_error(error)
            return None if is_absent else self._catalogue.members
        # On the same node, the standby has locked this very file.
        return None if own.node == other.node else view.catalogue_members

    def start(self, queue: WorkQueue) -> None:
        """Keep a standby running from now on."""
        self._ready_at = self._responded_at = boottime()
        queue.every(limits.NODE_DRAIN_POLL_INTERVAL_SECONDS, self._check, "the standby could not be started")

    async def replace_failed_registry(self, detector: FailureDetector) -> None:
        """Run in the standby's registry, whose lease keeps callers from replacing the silent registry actor."""
        actor = self._cluster.actor_proxy(ActorService, REGISTRY_ACTOR_NAME)
        failure = await detector.wait_for_failure_or_recovery(REGISTRY_ACTOR_NAME, actor.status)
        if failure and failure.process_state.node and await self._catalogue.has_lease():
            await self._cluster.move_registry(STANDBY_ACTOR_NAME, failure.process_state.node)
            restarts.report_actor_restart(REGISTRY_ACTOR_NAME, failure.cause)

    async def _check(self) -> None:
        locations = self._locations
        own = locations.live_node_of(REGISTRY_ACTOR_NAME)
        nodes = [one for one in await locations.healthy_nodes() if own and one.id != own.id]
        if not nodes:
            self._ready_at = self._responded_at = boottime()
            return
        with contextlib.suppress(Error):
            if await self._standby.is_ready():
                self._ready_at = boottime()
            self._responded_at = boottime()
        process = await self._cluster.actor_process_state(STANDBY_ACTOR_NAME)
        locations.nodes[STANDBY_ACTOR_NAME] = process.node
        limit = (
            limits.PROCESS_START_TIMEOUT_SECONDS
            if process.is_starting
            else limits.ACTOR_START_TIMEOUT_SECONDS
        )
        live = await self._node_monitor.live_nodes(cached=True)
        wish = control_wish(live, own, avoid=locations.nodes.get(ROUTING_ACTOR_NAME, ""))
        if node := next((one for one in nodes if one.id == process.node), None):
            suspect = locations.suspect_nodes
            must_move = is_misplaced(
                wish, node, [one for one in nodes if one.id not in suspect], locations.regions
            )
        else:
            must_move = process.node in locations.watch.states or process == ActorProcessState()
        if must_move or boottime() - self._responded_at > limit:
            await self._replace(rank_nodes(wish, nodes, locations.regions)[0][0].id)

    async def _replace(self, node: str) -> None:
        # A registry that has been replaced must not kill the standby that replaced it.
        if await self._catalogue.has_lease():
            await self._cluster.kill_actor(STANDBY_ACTOR_NAME)
            await self._cluster.start_standby(self._catalogue.config, self._rebuilt, node)
            self._responded_at = boottime()
