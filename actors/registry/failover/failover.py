"""Reopens the databases of a lost node, or of a full disk, in hosts that already run (docs/internals/failover.md)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.placement.balancer import PlacementBalancer
from raylite.actors.registry.placement.hosts import HostPool
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.moves import DatabaseMover
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.actors.service.service import SpawnTaskCallback
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Error
from raylite.protocol.hosting import is_primary_or_replica
from raylite.protocol.system import database_of_actor, primary_actor_name
from raylite.runtime.platform import log

_CHECK_SECONDS: Final = 0.5
_MAX_CONCURRENT_FAILOVERS: Final = 256


class Failover:
    """Moves primaries and hosted replicas off the nodes that cannot serve them. No move waits for Ray's head.

    A database that fits into no running host stays where it is, and supervision restarts its process elsewhere.
    """

    def __init__(
        self,
        databases: DatabaseEntryStore,
        locations: ActorLocations,
        hosts: HostPool,
        reconciler: DatabaseActorReconciler,
        mover: DatabaseMover,
        balancer: PlacementBalancer,
        publisher: RoutePublisher,
        spawn: SpawnTaskCallback,
    ) -> None:
        self._databases = databases
        self._locations = locations
        self._hosts = hosts
        self._reconciler = reconciler
        self._mover = mover
        self._balancer = balancer
        self._publisher = publisher
        self._spawn_task = spawn
        self._in_progress: set[str] = set()
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT_FAILOVERS)

    async def run(self) -> None:
        """Keep a host on each node, and react to the nodes' states, until cancelled."""
        watch = self._locations.watch
        await self._hosts.wait_for_first_reports(_CHECK_SECONDS)
        while True:
            watch.changed.clear()
            self._leave_failed_nodes()
            try:
                async with asyncio.timeout(_CHECK_SECONDS):
                    await watch.changed.wait()
            except TimeoutError:  # the states have settled
                with contextlib.suppress(Error):
                    await self._hosts.start_missing_hosts()

    def _has_failed(self, process: str) -> bool:
        return self._locations.is_lost(process) or self._locations.must_leave_full_disk(process)

    def _leave_failed_nodes(self) -> None:
        dedicated = [
            one for one in self._locations.nodes if is_primary_or_replica(one) and self._has_failed(one)
        ]
        self._publisher.set_failed_replicas(frozenset(one for one in dedicated if one.startswith("replica:")))
        actors = [one for one in dedicated if one.startswith("primary:")]
        for host in filter(self._has_failed, self._hosts.host_names):
            guests = self._databases.awake_databases.actors_assigned_to_host(host)
            actors += guests
            if not guests and self._locations.is_lost(host):
                self._start_once(self._hosts.stop_empty_host, host)
        for actor in sorted(actors):  # primaries first
            self._start_once(self._fail_over, database_of_actor(actor))

    def _start_once(self, work: Callable[[str], Awaitable[None]], name: str) -> None:
        async def attempt() -> None:
            with contextlib.suppress(Error):  # the next check tries again
                await work(name)
            self._in_progress.remove(name)

        if name not in self._in_progress:
            self._in_progress.add(name)
            self._spawn_task(attempt())

    async def _fail_over(self, name: str) -> None:
        async with self._databases.lock_database_name(name), self._slots:
            entry = self._databases.find_active_database(name)
            if entry is None or not (host := self._hosts.choose_successor(entry)):
                return
            kept = {actor: one for actor, one in entry.hosts_by_actor.items() if not self._has_failed(one)}
            if self._has_failed(entry.primary_host_actor or primary_actor_name(name)):
                await self._move_primary(entry, host, kept)
            elif kept != entry.hosts_by_actor:
                await self._databases.commit_entry(entry.with_host_actor_assignments(kept))
                await self._reconciler.reconcile_without_new_replicas(name)

    async def _move_primary(self, entry: DatabaseEntry, host: str, replicas: dict[str, str]) -> None:
        actor = primary_actor_name(entry.name)
        # The replica on the new node closes, so that the primary can take its file.
        node = self._hosts[host].node
        kept = {replica: one for replica, one in replicas.items() if self._hosts[one].node != node}
        with self._databases.awake_databases.reserve_host_actor_slot(actor, host):
            is_lost = self._locations.is_lost(entry.primary_host_actor or actor)
            if not is_lost:
                await self._mover.check_primary_may_leave(entry)
                await self._mover.drain_primary_with_retries(entry, 0.0)
            await self._databases.commit_entry(entry.with_host_actor_assignments(kept | {actor: host}))
        reason = "its node is lost" if is_lost else "its node's disk is full"
        log.write_log_event(log.event_of(actor, "failover", f"to {host}, because {reason}"))
        self._reconciler.abandon_dedicated_actors(entry.name)  # an interrupted promotion has left one too
        if not entry.primary_host_actor:
            self._balancer.promote_later(entry.name)
        await self._reconciler.reconcile_without_new_replicas(entry.name)
