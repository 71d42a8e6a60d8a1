"""Moves a primary or replica to another process. Callers choose where, and every move passes the same checks.

A move is an ordinary takeover, and the catalogue's commit decides it. If the registry dies before the commit, its
successor stops the new primary. If it dies afterwards, the successor stops the old one.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Iterator
from itertools import compress
from typing import Final

import msgspec

from raylite.actors.follower.follower import Follower
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.awake import primary_config
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.host_supervisor import HostSupervisor
from raylite.actors.registry.placement.hosts import Destination, HostPool
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.actors.replica.replica import Replica
from raylite.policies.failover import Urgency
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.health import Fault, Readiness
from raylite.protocol.hosting import GUESTS_PER_MESSAGE
from raylite.protocol.jurisdictions import id_suffix_of
from raylite.protocol.system import primary_actor_name
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import Cluster

PRIMARY_DRAIN_TIMEOUT_SECONDS: Final = 2.0
"""Time that a move waits for a primary's queries and transactions. New queries wait meanwhile."""
_PRIMARY_DRAIN_RETRY_SECONDS: Final = 1.0
"""Pause between two attempts to drain a primary. It is longer than a client's longest pause between retries."""
_REPLICA_DRAIN_SECONDS: Final = 2.0
"""Time that an optional move waits for a replica's transactions, before it ends them."""

HostChooser = Callable[[DatabaseEntry], Awaitable[str]]


def in_batches(names: Iterable[str]) -> Iterator[list[str]]:
    """Split the names of databases into batches for `DatabaseMover.move_together`."""
    unique = [*dict.fromkeys(names)]
    return (unique[start : start + GUESTS_PER_MESSAGE] for start in range(0, len(unique), GUESTS_PER_MESSAGE))


class DatabaseMover:
    """If a move fails with an `Error`, `DatabaseActorReconciler` makes the actors match the catalogue again."""

    def __init__(
        self,
        databases: DatabaseEntryStore,
        reconciler: DatabaseActorReconciler,
        hosts: HostPool,
        locations: ActorLocations,
        cluster: Cluster,
        monitor: FollowerNodeMonitor,
    ) -> None:
        self._node_monitor = monitor
        self._databases = databases
        self._reconciler = reconciler
        self._hosts = hosts
        self._locations = locations
        self._cluster = cluster

    async def move(  # noqa: PLR0912 - the order of the steps is the point
        self,
        seen: DatabaseEntry,
        actor: str,
        to: Destination,
        urgency: Urgency,
        is_wanted: Callable[[DatabaseEntry], bool] = lambda _: True,
    ) -> bool:
        """Move an actor from where `seen` has it, and return whether it moved.

        It stays if it has left that place, if it has been isolated or `is_wanted` rejects it after the download, or if
        an optional move finds it busy. Raises an `Error` if the move must wait, or if the new primary does not serve.
        """
        is_serving = actor == primary_actor_name(seen.name) and urgency is not Urgency.LOST
        old_process = seen.process_of(actor)
        new_process = to.host or seen.with_host_actor_assignments({}).process_of(actor)
        node = self._hosts[to.host].node if to.host else to.node
        with contextlib.ExitStack() as cleanup:
            cleanup.enter_context(self._databases.awake_databases.reserve_slot(new_process))
            source = self._locations.node_of(seen, actor)
            if urgency < Urgency.FAULT and not (seen.is_hosted and source):
                source = await self._locations.look_up(old_process)
            if is_serving and node != source:
                if urgency is Urgency.OPTIONAL and await self._primary(seen).is_checking_adopted_file():
                    return False
                with self._locations.blame(node, seen.name):
                    await self._locations.unless_lost(to.host, self._prepare_node(seen, node, urgency))
            if not is_serving and urgency is Urgency.OPTIONAL:
                with contextlib.suppress(Error):
                    replica_proxy = self._cluster.actor_proxy(Replica, actor, process=old_process)
                    await replica_proxy.drain_transactions(_REPLICA_DRAIN_SECONDS)
            async with self._databases.lock_database_name(seen.name):
                entry = self._databases.find_active_database(seen.name)
                if not (
                    entry
                    and entry.database_id == seen.database_id
                    and entry.processes_by_actor.get(actor) == old_process
                    and (not to.host or self._hosts.may_take(to.host, entry))
                    and is_wanted(entry)
                ):
                    return False
                is_promotion = not to.host and new_process != old_process and urgency < Urgency.FAULT
                if is_promotion:  # the reconciler stops the process if the move fails
                    cleanup.callback(self._reconciler.schedule_reconcile, entry.name)
                    with contextlib.suppress(
                        Error
                    ):  # a sleeper's directory is unlocked, so the standby would not wait
                        await self._primary(entry).stay_awake(limits.ACTOR_START_TIMEOUT_SECONDS)
                    await self._reconciler.start_standby_primary(entry, new_process, node)
                if is_serving and node != source:
                    await self._check_may_leave(entry)
                if is_serving and not await self.drain(entry, urgency):
                    return False
                before = entry
                entry = await self._databases.commit_entry(self._after_move(entry, actor, to, urgency))
                if not to.host:
                    self._reconciler.avoid_new_replicas(before, entry)
                    if not is_promotion:
                        await self._reconciler.relocate_dedicated_actor(entry, actor, source, node)
                elif urgency >= Urgency.FAULT:  # an interrupted promotion has left a process too
                    self._reconciler.abandon_processes(entry.name)
                if urgency >= Urgency.FAULT:
                    await self._reconciler.reconcile_without_new_replicas(entry.name)
                else:
                    await self._reconciler.reconcile(entry.name)
        # A lost node may have had thousands, so `Failover` reads their new hosts' reports instead.
        if urgency is not Urgency.LOST or not to.host:
            with self._locations.blame(node, seen.name):
                await self._locations.unless_lost(to.host, self._wait_until_serving(entry, actor))
        return True

    async def move_together(
        self, source: HostSupervisor, names: Iterable[str], choose_host: HostChooser
    ) -> list[DatabaseEntry]:
        """Move the primaries of up to `GUESTS_PER_MESSAGE` databases out of a host, and return their new entries.

        This takes one commit, and downloads and opens nothing. Unless the host is out of order, only primaries that
        are asleep, or unopened and uploaded, move. A database stays if it has a replica, if another task is changing
        it, or if `choose_host` returns "" for it. `move` handles those.
        """
        with contextlib.ExitStack() as capacities, contextlib.ExitStack() as reservations:
            chosen: dict[str, tuple[DatabaseEntry, str]] = {}
            for name in names:
                entry = self._databases.find_active_database(name)
                if entry and self._may_move_in_batch(entry, source) and (host := await choose_host(entry)):
                    reservations.enter_context(self._databases.awake_databases.reserve_slot(host))
                    capacities.enter_context(self._hosts[host].expect_unopened_primary())
                    chosen[name] = entry, host
            if not source.is_down:
                chosen = await self._keep_usable_targets(chosen, source.node)
            async with self._databases.lock_free_databases(chosen) as entries:
                moves = {}
                for entry in entries:
                    actor, (seen, host) = primary_actor_name(entry.name), chosen[entry.name]
                    if (
                        entry.database_id == seen.database_id
                        and self._may_move_in_batch(entry, source)
                        and host != source.name
                        and not self._hosts[host].is_about_to_stop
                    ):
                        moves[actor] = entry.with_host_actor_assignments({actor: host})
                async with (
                    contextlib.nullcontext(moves)
                    if source.is_out_of_order or not moves
                    else source.release_dormant_guests([*moves])
                ) as actors:
                    if not actors:
                        return []
                    moved = await self._databases.commit_hosts([moves[one] for one in actors])
                reservations.close()
                await self._reconciler.reconcile_moved_primaries(moved, source.name)
            targets = [self._hosts[one] for one in sorted({one.primary_process for one in moved})]
            await asyncio.gather(*(one.refresh_load_report() for one in targets))
            return moved

    async def _keep_usable_targets(
        self, moves: dict[str, tuple[DatabaseEntry, str]], source: str
    ) -> dict[str, tuple[DatabaseEntry, str]]:
        """Return the moves to nodes that reach a quorum and cold storage, so that no primary leaves its file in vain.

        One database stands for all that share its new host and its cold storage.
        """
        samples = {(host, id_suffix_of(entry.database_id)): entry for entry, host in moves.values()}

        async def is_usable(host: str, entry: DatabaseEntry) -> bool:
            if (node := self._hosts[host].node) == source:
                return True
            with contextlib.suppress(Error):
                await self._locations.unless_lost(host, self._check_node(entry, node))
                if follower := await self._follower_on(node, limits.ACTOR_CALL_TIMEOUT_SECONDS):
                    await self._locations.unless_lost(host, follower.check_cold_storage(entry.database_id))
                return True
            return False

        found = await asyncio.gather(*(is_usable(host, entry) for (host, _), entry in samples.items()))
        usable = set(compress(samples, found))
        return {
            name: (entry, host)
            for name, (entry, host) in moves.items()
            if (host, id_suffix_of(entry.database_id)) in usable
        }

    def _may_move_in_batch(self, entry: DatabaseEntry, source: HostSupervisor) -> bool:
        return entry.primary_process == source.name and self._reconciler.has_only_hosted_primary(entry)

    def _after_move(
        self, entry: DatabaseEntry, actor: str, to: Destination, urgency: Urgency
    ) -> DatabaseEntry:
        entry = msgspec.structs.replace(entry, region=to.region or entry.region)
        if not to.host:
            return entry.with_host_actor_assignments({})
        hosts = entry.hosts_by_actor
        if urgency >= Urgency.FAULT and actor == primary_actor_name(entry.name):
            # The replica on the new node closes, so that the primary can take its file.
            node = self._hosts[to.host].node
            hosts = {
                name: host
                for name, host in hosts.items()
                if self._hosts[host].node != node and not self._locations.has_failed(host)
            }
        return entry.with_host_actor_assignments(hosts | {actor: to.host})

    def _primary(self, entry: DatabaseEntry, seconds: float = limits.ACTOR_CALL_TIMEOUT_SECONDS) -> Primary:
        actor = primary_actor_name(entry.name)
        return self._cluster.actor_proxy(Primary, actor, process=entry.primary_process, seconds=seconds)

    async def _prepare_node(self, entry: DatabaseEntry, node: str, urgency: Urgency) -> None:
        """Return once a primary on `node` would find a quorum and the database's file."""
        readiness = await self._check_node(entry, node)
        if urgency is Urgency.FAULT and readiness is Readiness.HAS_FILE:
            return
        if urgency < Urgency.FAULT:
            with contextlib.suppress(Error):  # the followers have a silent primary's whole log
                await self._primary(entry).flush_to_cold_storage()
        if follower := await self._follower_on(node, limits.NODE_DRAIN_DB_COPY_TIMEOUT_SECONDS):
            await follower.prefetch_database_file(entry.database_id)

    async def _check_node(self, entry: DatabaseEntry, node: str) -> Readiness:
        readiness = await self._hosts.ask_readiness(node, primary_config(entry), Readiness.NEEDS_DOWNLOAD)
        if readiness is Readiness.UNFIT:
            raise Unreachable(f"node {node[:8]}", "it cannot write, or reaches no quorum of the followers")
        return readiness

    async def _follower_on(self, node: str, seconds: float) -> Follower | None:
        sites = await self._node_monitor.available_follower_locations(cached=True)
        name = next((site.follower for site in sites if site.node == node), "")
        return self._cluster.actor_proxy(Follower, name, seconds=seconds) if name else None

    async def _check_may_leave(self, entry: DatabaseEntry) -> None:
        """Raise `Unreachable` if a primary on another node could open the database without an acknowledged write."""
        trouble = None
        with contextlib.suppress(Error):
            trouble = await self._locations.unless_lost(entry.primary_process, self._primary(entry).trouble())
        if trouble and trouble.fault is Fault.BLOCKED:
            raise Unreachable(primary_actor_name(entry.name), f"its node {trouble}. See `raylite status`")

    async def drain(self, entry: DatabaseEntry, urgency: Urgency) -> bool:
        """Return whether the primary may be stopped. Between two attempts it serves the queries that it turned away."""
        if urgency is Urgency.OPTIONAL:
            return await self._drain_primary_queries(entry)
        until = boottime() + limits.DRAIN_TRANSACTION_SECONDS
        try:
            while urgency is Urgency.PLANNED and boottime() < until:
                if await self._drain_primary_queries(entry):
                    return True
                await asyncio.sleep(_PRIMARY_DRAIN_RETRY_SECONDS)
            # The fault may have blocked a script or a download, so a failover does not wait for it.
            if await self._drain_primary_queries(entry, force=True) or urgency is Urgency.FAULT:
                return True
        except Error:  # a primary that does not respond counts as drained
            return True
        raise Unreachable(primary_actor_name(entry.name), "it waits for a running script, import or restore")

    async def _drain_primary_queries(self, entry: DatabaseEntry, *, force: bool = False) -> bool:
        primary = self._primary(entry, PRIMARY_DRAIN_TIMEOUT_SECONDS + limits.LIVENESS_CHECK_TIMEOUT_SECONDS)
        return await self._locations.unless_lost(
            entry.primary_process, primary.drain_queries(PRIMARY_DRAIN_TIMEOUT_SECONDS, force)
        )

    async def _wait_until_serving(self, entry: DatabaseEntry, actor: str) -> None:
        is_primary = actor == primary_actor_name(entry.name)
        seconds = limits.ACTOR_CALL_TIMEOUT_SECONDS if entry.is_hosted else limits.ACTOR_START_TIMEOUT_SECONDS
        moved = self._cluster.actor_proxy(Primary, actor, process=entry.process_of(actor), seconds=seconds)
        if is_primary or not entry.is_hosted:
            await moved.wait_until_started()
        if is_primary and (trouble := await moved.trouble()):
            raise Unreachable(actor, f"after its move, it {trouble}")
