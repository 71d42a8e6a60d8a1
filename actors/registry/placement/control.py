"""Moves the control actors that work, but are badly placed. `StandbyKeeper` places the standby."""

from __future__ import annotations

from typing import Final

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.policies.placement.actors import control_wish, is_misplaced
from raylite.protocol.system import ROUTING_ACTOR_NAME, STANDBY_ACTOR_NAME
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import Cluster

_RETRY_SECONDS: Final = 120.0


class ControlPlacer:
    """Keeps the routing actor apart from the standby."""

    def __init__(
        self,
        databases: DatabaseEntryStore,
        locations: ActorLocations,
        publisher: RoutePublisher,
        cluster: Cluster,
    ) -> None:
        self._databases = databases
        self._locations = locations
        self._publisher = publisher
        self._cluster = cluster
        self._routing_stays_until = 0.0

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
