"""Moves the control actors that work, but are badly placed. `StandbyKeeper` places the standby."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

import msgspec

from raylite.actors.follower.follower import Follower
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.catalogue.primary import CataloguePrimary
from raylite.actors.registry.dispatch import Dispatcher
from raylite.actors.registry.placement.hosts import HostPool
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.moves import PRIMARY_DRAIN_TIMEOUT_SECONDS
from raylite.actors.registry.placement.placer import Placer
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.policies.placement.actors import (
    MAX_PROBATION_SECONDS,
    control_wish,
    is_misplaced,
    nearer_registry_node,
    probation_seconds,
)
from raylite.protocol.errors import Error
from raylite.protocol.health import Readiness
from raylite.protocol.system import REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME, STANDBY_ACTOR_NAME, Node
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import Cluster

_RETRY_SECONDS: Final = 120.0
_STANDBY_NOTICE_SECONDS: Final = 2.0
"""Time in which the standby reads the registry's view."""


class ControlPlacer:
    """Keeps the routing actor apart from the standby, and brings the registry back to the region of Ray's head."""

    def __init__(
        self,
        databases: DatabaseEntryStore,
        locations: ActorLocations,
        placer: Placer,
        hosts: HostPool,
        catalogue: CataloguePrimary,
        publisher: RoutePublisher,
        dispatcher: Dispatcher,
        cluster: Cluster,
    ) -> None:
        self._databases = databases
        self._locations = locations
        self._placer = placer
        self._hosts = hosts
        self._catalogue = catalogue
        self._publisher = publisher
        self._dispatcher = dispatcher
        self._cluster = cluster
        self._routing_stays_until = self._registry_stays_until = 0.0
        self._started_at = boottime()

    async def place_routing_actor(self) -> None:
        """Move the routing actor if one failure could take both it and the standby, which would stand in for it."""
        if self._routing_stays_until > boottime():
            return
        await self._locations.look_up(ROUTING_ACTOR_NAME)
        nodes = await self._locations.settled_nodes()
        own, standby = map(self._locations.live_node_of, (ROUTING_ACTOR_NAME, STANDBY_ACTOR_NAME))
        if own and standby and is_misplaced(control_wish((), standby), own, nodes, self._locations.regions):
            await self._databases.catalogue.check_lease()
            self._routing_stays_until = boottime() + _RETRY_SECONDS
            await self._cluster.replace_routing_actor(standby)
            log.write_log_event(log.event_of(ROUTING_ACTOR_NAME, "moved", "away from the standby"))
            await self._publisher.publish()

    async def place_registry(self) -> None:
        """Have this registry replaced by one nearer to Ray's head, once the system is quiet.

        An earlier registry may have left that node for a reason that no check shows. Each return therefore makes the
        next one wait longer.
        """
        locations, age = self._locations, boottime() - self._started_at
        if age > 2 * MAX_PROBATION_SECONDS:
            locations.registry_returns = 0
        is_due = (
            age >= probation_seconds(locations.registry_returns + 2)
            and boottime() >= self._registry_stays_until
        )
        own, standby = map(locations.live_node_of, (REGISTRY_ACTOR_NAME, STANDBY_ACTOR_NAME))
        if not (is_due and own and standby and self._is_quiet):
            return
        wish = control_wish(locations.live_nodes, avoid=standby.id)
        if to := nearer_registry_node(wish, own, await locations.settled_nodes(), locations.regions):
            self._registry_stays_until = boottime() + _RETRY_SECONDS
            if await self._can_run_registry(to):
                with self._dispatcher.refusing_changes():
                    if await self._dispatcher.wait_for_changes(PRIMARY_DRAIN_TIMEOUT_SECONDS):
                        await self._move_registry(own, to)

    async def _move_registry(self, own: Node, to: Node) -> None:
        self._locations.registry_returns += 1
        await asyncio.sleep(_STANDBY_NOTICE_SECONDS)
        await self._databases.finish_changes(PRIMARY_DRAIN_TIMEOUT_SECONDS)
        await self._databases.catalogue.check_lease()
        log.write_log_event(log.event_of(REGISTRY_ACTOR_NAME, "moved", f"back to region {to.region}"))
        await self._cluster.move_registry(ROUTING_ACTOR_NAME, own.id, to.id)

    @property
    def _is_quiet(self) -> bool:
        watch = self._locations.watch
        has_trouble = self._locations.draining_nodes or any(map(watch.has_failed, watch.states))
        return watch.has_quorum and self._placer.is_idle and not has_trouble

    async def _can_run_registry(self, node: Node) -> bool:
        config = msgspec.structs.replace(self._catalogue.config, members=self._catalogue.members)
        if await self._hosts.ask_readiness(node.id, config) is Readiness.UNFIT:
            return False
        with contextlib.suppress(Error):
            follower = self._cluster.actor_proxy(Follower, self._locations.followers_by_node[node.id])
            await follower.check_cold_storage(config.database_id)
            return await self._locations.is_head_up([node.id])
        return False
