"""Moves the actors that do not run where `policies.placement.actors` wants them, and spreads the guests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.placement.balancer import PlacementBalancer
from raylite.actors.registry.placement.hosts import Destination, HostPool
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.moves import MAX_CONCURRENT_GUEST_MOVES, DatabaseMover
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.policies.failover import Urgency, choose_successor
from raylite.policies.placement.actors import control_wish, database_wish, fitting_nodes, is_misplaced
from raylite.policies.placement.spreading import GuestMove, plan_guest_moves
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.hosting import GUESTS_PER_MESSAGE
from raylite.protocol.system import (
    ROUTING_ACTOR_NAME,
    STANDBY_ACTOR_NAME,
    Node,
    database_of_actor,
    primary_actor_name,
)
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import Cluster

PLACEMENT_INTERVAL_SECONDS: Final = 10.0
_MAX_CONCURRENT_DEDICATED_MOVES: Final = 2
_PAUSE_BETWEEN_MOVES_SECONDS: Final = 0.25
_RETRY_SECONDS: Final = 120.0
"""Time before an actor that could not move is tried again. Each attempt may pause its queries."""


class Placer:
    """Moves actors, but only to nodes that have worked for a while.

    Primaries that are asleep or unopened move in batches, and other actors a few at a time.
    A primary with a long transaction or an open cursor stays where it is.
    """

    def __init__(
        self,
        databases: DatabaseEntryStore,
        locations: ActorLocations,
        hosts: HostPool,
        mover: DatabaseMover,
        reconciler: DatabaseActorReconciler,
        balancer: PlacementBalancer,
        publisher: RoutePublisher,
        cluster: Cluster,
    ) -> None:
        self._databases = databases
        self._awake = databases.awake_databases
        self._locations = locations
        self._hosts = hosts
        self._mover = mover
        self._reconciler = reconciler
        self._balancer = balancer
        self._publisher = publisher
        self._cluster = cluster
        self._retry_times: dict[str, float] = {}

    async def start_postponed_actors(self) -> None:
        """Schedule promotions and starts of replicas. They do not wait for a fleet's return, which takes minutes."""
        for entry in [*self._awake.entries_by_name.values()]:
            self._balancer.check_placement_mode(entry)
            await self._reconciler.start_postponed_replicas(entry)

    async def place_databases(self) -> None:
        """Move primaries and replicas until none is left that should and can move. Then stop the surplus hosts."""
        while self._locations.watch.has_quorum:
            dedicated, guests = await self._plan()
            if await self._move_dormant_primaries(guests):
                continue
            moves = dict.fromkeys(dedicated, "")
            moves |= {one.actor: one.target for one in guests[:MAX_CONCURRENT_GUEST_MOVES]}
            if not moves:
                break
            results = await asyncio.gather(*map(self._move, moves, moves.values()), return_exceptions=True)
            for error in filter(None, results):
                raise error
            await asyncio.sleep(_PAUSE_BETWEEN_MOVES_SECONDS)
        for host in await self._hosts.surplus_hosts():
            await self._hosts.stop_if_empty(host)

    async def place_routing_actor(self) -> None:
        """Move the routing actor if one failure could take both it and the standby, which would stand in for it."""
        if self._retry_times.get(ROUTING_ACTOR_NAME, 0.0) > boottime():
            return
        await self._locations.look_up(ROUTING_ACTOR_NAME)
        nodes = await self._locations.settled_nodes()
        own, standby = map(self._locations.live_node_of, (ROUTING_ACTOR_NAME, STANDBY_ACTOR_NAME))
        if own and standby and is_misplaced(control_wish((), standby), own, nodes, self._locations.regions):
            await self._databases.catalogue.check_lease()
            self._retry_times[ROUTING_ACTOR_NAME] = boottime() + _RETRY_SECONDS
            await self._cluster.replace_routing_actor(standby)
            log.write_log_event(log.event_of(ROUTING_ACTOR_NAME, "moved", "away from the standby"))
            await self._publisher.publish()

    async def move_dedicated_actor(
        self,
        entry: DatabaseEntry,
        actor: str,
        nodes: Sequence[Node],
        urgency: Urgency,
        is_wanted: Callable[[DatabaseEntry], bool] = lambda _: True,
    ) -> bool:
        """Move a dedicated actor off its node, and return whether it moved. See `DatabaseMover.move`.

        A primary goes to the best of `nodes`. It passes through a host if it may, because that starts no process.
        """
        if actor != primary_actor_name(entry.name):
            return await self._mover.move(entry, actor, Destination(), urgency, is_wanted)
        wish = database_wish(entry, actor)
        best = {node.id for node in fitting_nodes(wish, nodes, self._locations.regions)}
        hosts = (one for one in self._hosts.candidates(entry, None) if self._hosts[one.host].node in best)
        if successor := choose_successor(hosts):
            to = self._hosts.destination(entry, successor.host)
        else:
            avoid = self._locations.node_of(entry, actor)
            to = Destination(node=await self._locations.choose_node(wish._replace(avoid=avoid)))
        with self._balancer.displacing(entry):
            return await self._mover.move(entry, actor, to, urgency, is_wanted)

    async def _plan(self) -> tuple[list[str], list[GuestMove]]:
        """Return the next dedicated actors and the next guests to move."""
        if not (nodes := await self._locations.settled_nodes()):
            return [], []
        self._retry_times = {actor: at for actor, at in self._retry_times.items() if at > boottime()}
        misplaced = (
            actor
            for name in self._awake.databases_with_own_processes
            if (actor := self._misplaced_actor(self._awake.entries_by_name[name], nodes))
        )
        dedicated = [*islice(misplaced, _MAX_CONCURRENT_DEDICATED_MOVES)]
        surplus = await self._hosts.surplus_hosts()
        settled = {node.id for node in nodes}
        guests = plan_guest_moves(
            self._awake.entries_by_name.values(),
            [one for one in self._hosts.steady_hosts() if one.node in settled],
            surplus,
            self._retry_times,
            GUESTS_PER_MESSAGE,
            self._locations.regions,
        )
        return dedicated, guests

    async def _move_dormant_primaries(self, moves: Sequence[GuestMove]) -> bool:
        """Make those of the moves whose primaries are asleep or unopened. Return whether there were any."""
        targets = {database_of_actor(one.actor): one.target for one in moves}

        async def choose_host(entry: DatabaseEntry) -> str:
            return targets[entry.name] if self._hosts.has_room_in(targets[entry.name]) else ""

        has_moved = False
        for source in sorted({one.source for one in moves}):
            names = [database_of_actor(one.actor) for one in moves if one.source == source]
            if source in self._hosts.host_names and not self._hosts[source].is_out_of_order:
                has_moved |= bool(await self._mover.move_together(self._hosts[source], names, choose_host))
        return has_moved

    def _misplaced_actor(self, entry: DatabaseEntry, nodes: Sequence[Node]) -> str:
        for actor in () if entry.moving_to else entry.processes_by_actor:
            node = self._locations.live_node_of(actor)
            if (
                node in nodes  # on any other node, a failover or a drain may be under way
                and node is not None
                and actor not in self._retry_times
                and is_misplaced(database_wish(entry, actor), node, nodes, self._locations.regions)
            ):
                return actor
        return ""

    async def _move(self, actor: str, host: str) -> None:
        self._retry_times[actor] = boottime() + _RETRY_SECONDS
        nodes = await self._locations.settled_nodes()
        if (entry := self._databases.find_active_database(database_of_actor(actor))) is None:
            return
        if not host:
            # The delay stays, because Ray may start the next process elsewhere than intended.
            if not entry.is_hosted:
                await self.move_dedicated_actor(entry, actor, nodes, Urgency.OPTIONAL)
        elif self._hosts.has_room_in(host) and await self._mover.move(
            entry, actor, Destination(host), Urgency.OPTIONAL
        ):
            del self._retry_times[actor]
