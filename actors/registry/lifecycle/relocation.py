"""Takes a database's followers and primary to the region and durability that its catalogue entry asks for.

The entry's `moving_to` is the only state. Each attempt derives the remaining work from the running actors, so a new
registry continues a move, and a later request redirects it.
"""

from __future__ import annotations

import contextlib
from typing import Final

import msgspec

from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.lifecycle.waking import DatabaseWaker
from raylite.actors.registry.placement.hosts import Destination, HostPool
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.moves import DatabaseMover
from raylite.policies.backoff import Backoff
from raylite.policies.failover import Urgency
from raylite.policies.placement.actors import Wish
from raylite.policies.placement.followers import plan_follower_swaps
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import DatabaseNotFound, Unreachable
from raylite.protocol.system import primary_actor_name
from raylite.runtime.platform.work_queue import WorkQueue
from raylite.runtime.ports.cluster import Cluster

_RETRY_BACKOFF: Final = Backoff(1.0, 15.0)
_MAX_CONCURRENT_MOVES: Final = 8


class Relocator:
    """Runs one background task for each database whose `moving_to` is set."""

    def __init__(
        self,
        databases: DatabaseEntryStore,
        mover: DatabaseMover,
        hosts: HostPool,
        waker: DatabaseWaker,
        bootstrapper: LogBootstrapper,
        cluster: Cluster,
        locations: ActorLocations,
        queue: WorkQueue,
    ) -> None:
        self._databases = databases
        self._mover = mover
        self._waker = waker
        self._bootstrapper = bootstrapper
        self._cluster = cluster
        self._locations = locations
        self._hosts = hosts
        self._step_by_name: dict[str, str] = {}
        self._lane = queue.lane(
            "the move of database {!r} cannot proceed", self._run, _MAX_CONCURRENT_MOVES, _RETRY_BACKOFF
        )

    def step_and_problem(self, name: str) -> tuple[str, str]:
        """Return what a database's move is doing, and why its last attempt failed. Either may be ""."""
        return self._step_by_name.get(name, ""), self._lane.errors.get(name, "")

    def schedule(self, name: str) -> None:
        """Start or continue a database's move, if its entry asks for one."""
        self._step_by_name.setdefault(name, "waiting for other moves")
        self._lane.add(name)

    async def _run(self, name: str) -> None:
        async with self._databases.lock_database_name(name):
            entry = await self._databases.catalogue.find_by_name(name)
        if entry is None or not entry.moving_to:
            self._step_by_name.pop(name, None)
            return
        with contextlib.suppress(DatabaseNotFound):
            await self._attempt(await self._waker.wake(name, briefly=True))
        self._lane.add(name)

    async def _attempt(self, entry: DatabaseEntry) -> None:
        if not entry.moving_to:
            return
        await self._move_followers(entry)
        self._step_by_name[entry.name] = f"copying the database to {entry.moving_to}"
        has_arrived = await self._move_primary(entry)
        async with self._databases.lock_and_get_current_entry(entry) as current:
            is_same_request = (current.moving_to, current.durability) == (entry.moving_to, entry.durability)
            if is_same_request and (has_arrived or current.is_hibernating):
                await self._databases.commit_entry(
                    msgspec.structs.replace(current, region=entry.moving_to, moving_to="")
                )

    async def _move_primary(self, entry: DatabaseEntry) -> bool:
        """Return whether the primary has arrived. If it has left its region in a failover, `Placer` returns it."""
        actor, region = primary_actor_name(entry.name), entry.moving_to
        if entry.region == region:
            return True
        node = await self._locations.choose_node(Wish(region, (region,)))
        host = (
            await self._hosts.choose_host(actor, Wish(region, entry.allowed_regions))
            if entry.is_hosted
            else ""
        )
        if host == entry.primary_process:  # it has failed over into that region
            return True
        to = Destination(host, node, region)
        return await self._mover.move(entry, actor, to, Urgency.PLANNED, lambda now: now.moving_to == region)

    async def _move_followers(self, entry: DatabaseEntry) -> None:
        actor = primary_actor_name(entry.name)
        candidates = await self._bootstrapper.candidate_followers(entry)
        seconds = limits.FOLLOWER_REPLACEMENT_TIMEOUT_SECONDS + limits.ACTOR_CALL_TIMEOUT_SECONDS
        primary = self._cluster.actor_proxy(Primary, actor, process=entry.primary_process)
        await primary.wait_until_started()
        members = await primary.current_follower_names()
        if not members or len(candidates) < limits.FOLLOWERS:
            raise Unreachable(actor, "too few followers are available, or the membership is still changing")
        primary = self._cluster.actor_proxy(Primary, actor, process=entry.primary_process, seconds=seconds)
        swaps = plan_follower_swaps(
            entry.database_id, candidates, members, entry.moving_to, self._locations.regions, is_moving=True
        )
        for leaving, joining in swaps:
            self._step_by_name[entry.name] = f"replacing {leaving} with {joining}"
            await primary.replace_follower(leaving, joining)
            self._lane.errors.pop(entry.name, None)
        await primary.report_membership()
