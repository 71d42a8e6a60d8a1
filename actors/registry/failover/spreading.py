"""Spreads hosted primaries over returned and new nodes, and takes replicas off their primaries' nodes."""

from __future__ import annotations

import asyncio
from typing import Final

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.placement.hosts import HostPool
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.moves import DatabaseMover, Destination
from raylite.actors.registry.work_queue import WorkQueue
from raylite.policies.backoff import Backoff
from raylite.policies.failover import Urgency
from raylite.policies.placement.spreading import GuestMove, plan_guest_moves
from raylite.protocol.system import database_of_actor
from raylite.runtime.platform.machine import boottime

SPREAD_INTERVAL_SECONDS: Final = 10.0
"""Pause between two checks. A node gets guests once it was healthy at two checks in a row."""
_MAX_CONCURRENT_MOVES: Final = 4
_PAUSE_BETWEEN_MOVES_SECONDS: Final = 0.25
_RETRY_SECONDS: Final = 120.0
"""Time before a guest that could not move is tried again. Each attempt may pause its queries."""


class GuestSpreader:
    """Moves a few guests at a time. A primary with a long transaction or an open cursor stays where it is."""

    def __init__(
        self,
        databases: DatabaseEntryStore,
        locations: ActorLocations,
        hosts: HostPool,
        mover: DatabaseMover,
        queue: WorkQueue,
    ) -> None:
        self._databases = databases
        self._locations = locations
        self._hosts = hosts
        self._mover = mover
        self._retry_times: dict[str, float] = {}
        self._healthy_nodes = set[str]()
        backoff = Backoff(SPREAD_INTERVAL_SECONDS, SPREAD_INTERVAL_SECONDS)
        self._lane = queue.lane("the hosted databases could not be spread", self._spread, 1, backoff)

    async def run(self) -> None:
        """Spread the guests until cancelled."""
        while True:
            await asyncio.sleep(SPREAD_INTERVAL_SECONDS)
            self._lane.add("")

    async def _spread(self, _: str) -> None:
        steady = self._healthy_nodes
        self._healthy_nodes = {node.id for node in await self._locations.healthy_nodes()}
        while self._locations.watch.has_quorum and (moves := await self._plan(steady)):
            for error in filter(None, await asyncio.gather(*map(self._move, moves), return_exceptions=True)):
                raise error
            await asyncio.sleep(_PAUSE_BETWEEN_MOVES_SECONDS)
        for host in await self._hosts.surplus_hosts():
            await self._hosts.stop_if_empty(host)

    async def _plan(self, steady: set[str]) -> list[GuestMove]:
        nodes = steady.intersection(node.id for node in await self._locations.healthy_nodes())
        nodes -= self._locations.failures.keys()
        if not nodes:
            return []
        self._retry_times = {actor: at for actor, at in self._retry_times.items() if at > boottime()}
        surplus = await self._hosts.surplus_hosts()
        hosts = (self._hosts[name].actor_count_and_capacity for name in self._hosts.host_names)
        return plan_guest_moves(
            self._databases.awake_databases.entries_by_name.values(),
            [one for one in hosts if one.node in nodes and one.max_primaries_and_replicas],
            surplus,
            self._retry_times,
            _MAX_CONCURRENT_MOVES,
        )

    async def _move(self, move: GuestMove) -> None:
        entry = self._databases.find_active_database(database_of_actor(move.actor))
        self._retry_times[move.actor] = boottime() + _RETRY_SECONDS
        has_room = self._hosts.has_room_in(move.target)
        if (
            entry
            and has_room
            and await self._mover.move(entry, move.actor, Destination(move.target), Urgency.OPTIONAL)
        ):
            del self._retry_times[move.actor]
