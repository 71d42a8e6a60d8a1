"""Moves an active database between a host and dedicated actors, or to another host, node or region.

A move is an ordinary takeover, and the catalogue's commit decides it. If the registry dies before the commit, its
successor stops the new primary. If it dies afterwards, the successor stops the old one.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

import msgspec

from raylite.actors.follower.follower import Follower
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.host_supervisor import HostSupervisor
from raylite.actors.registry.placement.hosts import HostPool
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.actors.service.service import ActorService
from raylite.policies.placement.location import sites_in
from raylite.policies.placement.spreading import GuestMove
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry, DatabaseState
from raylite.protocol.errors import DatabaseNotFound, Error, Unreachable
from raylite.protocol.hosting import HostGroup, PlacementMode
from raylite.protocol.regions import Regions
from raylite.protocol.status import PRIMARY_BLOCKED_STATE
from raylite.protocol.system import FollowerLocation, database_of_actor, primary_actor_name
from raylite.runtime.platform import log, machine
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import Cluster

PRIMARY_DRAIN_TIMEOUT_SECONDS: Final = 2.0
"""Time that a move waits for a primary's queries and transactions. New queries wait meanwhile."""
_PRIMARY_DRAIN_RETRY_SECONDS: Final = 1.0
"""Pause between two attempts to drain a primary. It is longer than a client's longest pause between retries."""
_HOST_EVACUATION_TIMEOUT_SECONDS: Final = 30.0
"""Time allowed for moving hosted actors out of a host that is being replaced. Those left restart with the host."""
_MAX_CONCURRENT_EVACUATIONS: Final = 16


class DatabaseMover:
    """Moves a database's primary and replicas between processes.

    If a move fails with an `Error`, `DatabaseActorReconciler` makes the actors match the catalogue again.
    """

    def __init__(
        self,
        databases: DatabaseEntryStore,
        reconciler: DatabaseActorReconciler,
        hosts: HostPool,
        locations: ActorLocations,
        cluster: Cluster,
        monitor: FollowerNodeMonitor,
        regions: Regions,
    ) -> None:
        self._node_monitor = monitor
        self._regions = regions
        self._databases = databases
        self._reconciler = reconciler
        self._host_pool = hosts
        self._locations = locations
        self._cluster = cluster

    async def move_to_dedicated_actors(self, name: str) -> bool:
        """Move a database from a shared host actor to dedicated actors, and return whether it moved.

        It stays if it is not in a host actor, its node is draining, lost or in another region, or its primary cannot
        be drained in time.
        """
        actor = primary_actor_name(name)
        async with self._databases.lock_database_name(name):
            entry = self._databases.find_active_database(name)
            if (
                entry is None
                or not entry.primary_host_actor
                or self._host_pool[entry.primary_host_actor].is_draining
                or self._host_pool[entry.primary_host_actor].is_lost
                or self._host_pool[entry.primary_host_actor].region != entry.region
            ):
                return False
            try:
                await self._reconciler.reconcile(name, replicas=False)  # an earlier standby must be gone
                with self._databases.awake_databases.reserve_host_actor_slot(actor, ""):
                    await self._reconciler.start_standby_primary(
                        entry, self._host_pool[entry.primary_host_actor].node
                    )
                    standby = self._cluster.actor_proxy(
                        Primary, actor, seconds=limits.ACTOR_START_TIMEOUT_SECONDS
                    )
                    await self._locations.unless_lost(entry.primary_host_actor, standby.status())
                    if is_drained := await self._drain_primary_queries(entry):
                        entry = await self._databases.commit_entry(entry.with_host_actor_assignments({}))
                        for replica in entry.route.replicas:
                            self._reconciler.avoid_until_started(replica.actor)
            except BaseException:
                self._reconciler.schedule_reconcile(name)
                raise
            await self._reconciler.reconcile(name)
            return is_drained

    async def move_to_shared_host(self, name: str) -> bool:
        """Move a database from dedicated actors to a shared host actor, and return whether it moved.

        It stays if it has no dedicated actors, or its primary cannot be drained in time.
        """
        actor = primary_actor_name(name)
        async with self._databases.lock_database_name(name):
            entry = self._databases.find_active_database(name)
            if entry is None or entry.primary_host_actor:
                return False
            node = (await self._cluster.actor_process_state(actor)).node
            async with self._host_pool.reserve_host_actor_slot(
                actor, HostGroup(entry.region, entry.allowed_regions), node
            ) as host:
                if not await self._drain_primary_queries(entry):
                    return False
                await self._databases.commit_entry(entry.with_host_actor_assignments({actor: host}))
            await self._reconciler.reconcile(name)
            return True

    async def evacuate_and_replace_host(self, host: HostSupervisor, stuck: tuple[str, ...]) -> None:
        """Replace a host actor that cannot stop the primaries or replicas named in `stuck`.

        First give their databases dedicated actors, and move the remaining primaries and replicas to other
        host actors.
        """
        for name in dict.fromkeys(map(database_of_actor, stuck)):
            with contextlib.suppress(DatabaseNotFound):
                await self._pin_database_to_dedicated_actors(name, stuck)
        slots = asyncio.Semaphore(_MAX_CONCURRENT_EVACUATIONS)

        async def evacuate(actor: str) -> None:
            async with slots:
                with contextlib.suppress(Error):
                    await self.move_actor_to_another_host(actor, host, host.node)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_HOST_EVACUATION_TIMEOUT_SECONDS):
                if await self._host_pool.has_room_on_another_host(host):
                    await asyncio.gather(
                        *map(evacuate, self._databases.awake_databases.actors_assigned_to_host(host.name))
                    )
        await host.replace_host()

    async def _pin_database_to_dedicated_actors(self, name: str, stuck: tuple[str, ...]) -> None:
        async with self._databases.lock_database_name(name):
            entry = await self._databases.get(name)
            if entry.primary_host_actor and primary_actor_name(name) not in stuck:
                with contextlib.suppress(Error):
                    await self.drain_primary_with_retries(entry, 0.0)
            pinned = msgspec.structs.replace(entry, placement_mode=PlacementMode.DEDICATED.value)
            await self._databases.commit_entry(pinned.with_host_actor_assignments({}))
            with contextlib.suppress(Error):  # it goes on in the background
                await self._reconciler.reconcile(name)

    async def relocate_dedicated_actor(self, actor: str, source: str, node: str = "") -> None:
        """Move a primary or replica that has its own process off the node `source`, and wait until it is up.

        For a primary, `node` is the preferred destination.
        """
        name = database_of_actor(actor)
        async with self._databases.lock_database_name(name):
            entry = self._databases.find_active_database(name)
            # In these cases the actor should not run at all.
            if entry is None or entry.host_actor_by_primary_or_replica.get(actor) != "":
                self._reconciler.mark_actors_possibly_running(name, (actor,))
                await self._reconciler.reconcile(name)
                return
            if (await self._cluster.actor_process_state(actor)).node != source:
                return
            if actor == primary_actor_name(name):
                await self.drain_primary_with_retries(entry, limits.DRAIN_TRANSACTION_SECONDS)
            await self._reconciler.relocate_dedicated_actor(entry, actor, source, node)
        log.write_log_event(log.event_of(actor, "moved", f"off node {source[:8]}"))
        await self._cluster.actor_proxy(
            ActorService, actor, seconds=limits.ACTOR_START_TIMEOUT_SECONDS
        ).wait_until_started()

    async def choose_target_node(self, actor: str, source: HostSupervisor) -> str:
        """Return the node to which a primary or replica should move from the host actor `source`.

        That node has a host actor with a free slot. One is started if necessary.
        """
        async with (
            self._databases.lock_database_name(database_of_actor(actor)),
            self._host_pool.reserve_host_actor_slot(actor, source.group) as host,
        ):
            return self._host_pool[host].node

    async def move_actor_to_another_host(
        self, actor: str, source: HostSupervisor, node: str, seconds: float = 0.0
    ) -> None:
        """Move a primary or replica from a host actor that will stop to another one, preferably on `node`.

        A primary gets about `seconds` to finish its queries and transactions.
        """
        name = database_of_actor(actor)
        async with self._databases.lock_database_name(name):
            entry = self._databases.find_active_database(name)
            if entry is None or entry.hosts_by_actor.get(actor) != source.name:
                return
            async with self._host_pool.reserve_host_actor_slot(actor, source.group, node) as host:
                if actor == primary_actor_name(name):
                    await self.drain_primary_with_retries(entry, seconds)
                await self._databases.commit_entry(
                    entry.with_host_actor_assignments(entry.hosts_by_actor | {actor: host})
                )
            await self._reconciler.reconcile(name)

    async def move_guest_if_quiet(self, move: GuestMove) -> bool:
        """Move a guest unless its primary has a long transaction or an open cursor. Return whether it moved."""
        name = database_of_actor(move.actor)
        async with self._databases.lock_database_name(name):
            entry = self._databases.find_active_database(name)
            if (
                entry is None
                or entry.hosts_by_actor.get(move.actor) != move.source
                or not self._host_pool.has_room_in(move.target)
            ):
                return False
            with self._databases.awake_databases.reserve_host_actor_slot(move.actor, move.target):
                if move.actor == primary_actor_name(name) and not await self._drain_primary_queries(entry):
                    return False
                await self._databases.commit_entry(
                    entry.with_host_actor_assignments(entry.hosts_by_actor | {move.actor: move.target})
                )
            await self._reconciler.reconcile(name)
            return True

    async def hand_over_to_host(self, seen: DatabaseEntry, host: str) -> None:
        """Move a dedicated primary off a node that is about to stop, without waiting for a process to start."""
        actor = primary_actor_name(seen.name)
        async with self._databases.lock_and_get_current_entry(seen) as entry:
            if entry.host_actor_by_primary_or_replica.get(actor) == "" and self._host_pool.has_room_in(host):
                with self._databases.awake_databases.reserve_host_actor_slot(actor, host):
                    await self.drain_primary_with_retries(entry, limits.DRAIN_TRANSACTION_SECONDS)
                    await self._databases.commit_entry(entry.with_host_actor_assignments({actor: host}))
                await self._reconciler.reconcile(entry.name)

    async def move_primary_to_region(self, seen: DatabaseEntry) -> None:
        """Move an active database's primary to the region `seen.moving_to`, and wait until it is open.

        The destination downloads the database first. Raises an `Error` if the move must be tried again, for example
        because an import is running.
        """
        actor = primary_actor_name(seen.name)
        group = HostGroup(seen.moving_to, seen.allowed_regions)
        source = (await self._cluster.actor_process_state(seen.primary_host_actor or actor)).node
        if await self._has_arrived(seen, source):
            return
        node = (await self.choose_follower_near(group.region, (group.region,))).node
        if seen.primary_host_actor:
            async with (
                self._databases.lock_database_name(seen.name),
                self._host_pool.reserve_host_actor_slot(actor, group) as host,
            ):
                node = self._host_pool[host].node or node
        if node != source:
            await self.prefetch_to_node(seen, node)
        async with self._databases.lock_and_get_current_entry(seen) as entry:
            if entry.moving_to != group.region:
                return
            moved = msgspec.structs.replace(entry, region=group.region)
            if entry.state is not DatabaseState.ACTIVE:
                await self._databases.commit_entry(moved)
                return
            async with contextlib.AsyncExitStack() as stack:
                if entry.primary_host_actor:
                    host = await stack.enter_async_context(
                        self._host_pool.reserve_host_actor_slot(actor, group, node)
                    )
                    moved = moved.with_host_actor_assignments(entry.hosts_by_actor | {actor: host})
                await self.drain_primary_with_retries(entry, limits.DRAIN_TRANSACTION_SECONDS)
                moved = await self._databases.commit_entry(moved)
            if not moved.primary_host_actor:
                await self._reconciler.relocate_dedicated_actor(moved, actor, "", node)
            await self._reconciler.reconcile(seen.name)
        await self._cluster.actor_proxy(
            Primary, actor, host=moved.primary_host_actor, seconds=limits.ACTOR_START_TIMEOUT_SECONDS
        ).wait_until_started()

    async def _has_arrived(self, entry: DatabaseEntry, node: str) -> bool:
        """A dedicated primary runs outside its recorded region after a failover or an interrupted move."""
        if entry.region != entry.moving_to or entry.primary_host_actor:
            return entry.region == entry.moving_to
        status = await self._cluster.actor_proxy(Primary, primary_actor_name(entry.name)).status()
        sites = sites_in(self._node_monitor.follower_locations, (entry.region,))
        return status.region == entry.region and any(site.node == node for site in sites)

    async def check_primary_may_leave(self, entry: DatabaseEntry) -> None:
        """Raise `Unreachable` if a primary on another node would open the database without an acknowledged write."""
        actor = primary_actor_name(entry.name)
        state = ""
        with contextlib.suppress(Error):
            state = (
                await self._cluster.actor_proxy(Primary, actor, host=entry.primary_host_actor).status()
            ).state
        if state == PRIMARY_BLOCKED_STATE:
            raise Unreachable(
                actor, "its node may hold the only evidence of a lost write. See `raylite status`"
            )

    async def prefetch_to_node(self, entry: DatabaseEntry, node: str) -> None:
        """Download a database's file to the node that its primary will move to, while the old primary serves.

        Raises an `Error` if the move must wait: the download failed, or the primary's current node may hold the
        only evidence of a lost write.
        """
        await self.check_primary_may_leave(entry)
        with contextlib.suppress(Error):  # a silent primary moves too, and the followers have its whole log
            await self._cluster.actor_proxy(
                Primary, primary_actor_name(entry.name), host=entry.primary_host_actor
            ).flush_to_cold_storage()
        sites = await self._node_monitor.available_follower_locations(cached=True)
        if name := next((site.follower for site in sites if site.node == node), ""):
            follower = self._cluster.actor_proxy(
                Follower, name, seconds=limits.NODE_DRAIN_DB_COPY_TIMEOUT_SECONDS
            )
            await follower.prefetch_database_file(entry.database_id)

    async def choose_follower_near(self, region: str, within: Sequence[str] = ()) -> FollowerLocation:
        """Return the location of a follower on a node that is not draining, as near to `region` as possible."""
        sites = sites_in(await self._node_monitor.available_follower_locations(), within)
        if not sites:
            raise Unreachable(
                f"the nodes in {', '.join(within)}" if within else "the other nodes",
                "none of them runs a follower yet",
            )
        regions = [site.region for site in sites]
        near = region if region in regions else self._regions.nearest(region, regions)
        sites = [site for site in sites if site.region == near] or sites
        best = min(site.suitability for site in sites)
        sites = [site for site in sites if site.suitability is best]
        return sites[int(machine.current_machine.random() * len(sites))]

    async def drain_primary_with_retries(self, entry: DatabaseEntry, seconds: float) -> None:
        """Try for about `seconds`, and at least once, to drain a primary that must move in any case.

        Between two attempts the primary serves the queries that it has turned away. The last attempt gives up the open
        transactions and cursors. A primary that does not respond counts as drained.

        Raises:
            Unreachable: The primary is running a script or an import, whose client could not learn the outcome.
        """
        until = boottime() + seconds
        is_drained = True
        with contextlib.suppress(Error):
            while not await self._drain_primary_queries(entry):
                if boottime() >= until:
                    is_drained = await self._drain_primary_queries(entry, force=True)
                    break
                await asyncio.sleep(_PRIMARY_DRAIN_RETRY_SECONDS)
        if not is_drained:
            raise Unreachable(
                primary_actor_name(entry.name), "the move waits for a running script, import or restore"
            )

    async def _drain_primary_queries(self, entry: DatabaseEntry, *, force: bool = False) -> bool:
        seconds = PRIMARY_DRAIN_TIMEOUT_SECONDS + limits.LIVENESS_CHECK_TIMEOUT_SECONDS
        primary = self._cluster.actor_proxy(
            Primary, primary_actor_name(entry.name), host=entry.primary_host_actor, seconds=seconds
        )
        return await self._locations.unless_lost(
            entry.primary_host_actor or primary_actor_name(entry.name),
            primary.drain_queries(PRIMARY_DRAIN_TIMEOUT_SECONDS, force),
        )
