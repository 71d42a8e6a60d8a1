"""Hibernates databases that have been idle for long enough, or earlier when a host is nearly full."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable
from typing import Final

from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.dispatch import Needs, handles
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler, has_always_on_replicas
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.actors.service.service import ActorService
from raylite.policies.placement.hosts import guest_count_to_evict
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry, DatabaseState
from raylite.protocol.errors import Error
from raylite.protocol.hosting import ProcessReport
from raylite.protocol.quorum import Members
from raylite.protocol.system import Settings, database_of_actor, primary_actor_name
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.tasks import SpawnTaskCallback
from raylite.runtime.ports.cluster import Cluster
from raylite.runtime.ports.registry import HibernateIfIdle

MIN_IDLE_SECONDS_BEFORE_EVICTION: Final = 0.25
"""Minimum idle time before a host evicts a primary or replica. The client that woke it may still be connecting."""
_MAX_PENDING_ACTOR_CLOSES_PER_HOST: Final = 64
"""Maximum number of one host's guests that are being closed or are queued for it."""
_MAX_CONCURRENT_ACTOR_CLOSES_PER_HOST: Final = 8
"""Maximum number of one host's actors that upload their logs and close at the same time."""
_ACTOR_CLOSE_RETRY_SECONDS: Final = 2.0
"""Time before another attempt to close a hosted primary or replica. The host's other guests are tried meanwhile."""
_MAX_HIBERNATION_RETRY_SECONDS: Final = 30.0
"""Maximum delay before another attempt to hibernate a database that has replicas.

Its primary can be idle for days while a replica is in use.
"""
CONTESTED_SLOT_IDLE_SECONDS: Final = 600.0
"""Idle time after which a database gives up dedicated processes that it would not get again. They cannot sleep."""


class Hibernator:
    """Stops the primaries and replicas of idle databases, in dedicated actors and in shared host actors.

    Attributes:
        hibernate_after_seconds: The idle time after which a database hibernates. With 0, databases
            hibernate only to make room in a full host actor.
    """

    def __init__(
        self,
        databases: DatabaseEntryStore,
        reconciler: DatabaseActorReconciler,
        publisher: RoutePublisher,
        cluster: Cluster,
        settings: Settings,
        spawn: SpawnTaskCallback,
        on_hibernated: Callable[[Members], None],
        has_contested_slot: Callable[[DatabaseEntry], bool],
    ) -> None:
        self._has_contested_slot = has_contested_slot
        self._databases = databases
        self._reconciler = reconciler
        self._publisher = publisher
        self._cluster = cluster
        self.hibernate_after_seconds = settings.hibernate_seconds
        self._upload_seconds = settings.config.upload_seconds
        self._spawn_task = spawn
        self._on_hibernated = on_hibernated
        self._closing_by_host: dict[str, set[str]] = {}
        self._slots_by_host: dict[str, asyncio.Semaphore] = {}
        self._retry_times_by_host: dict[str, dict[str, float]] = {}

    @handles(HibernateIfIdle, Needs.QUORUM)
    async def hibernate_on_request(self, operation: HibernateIfIdle) -> bool:
        entry = self._databases.awake_databases.find_by_id(operation.database_id)
        if entry is None or not await self.hibernate_if_idle(entry):
            return False
        await self._publisher.publish_pending_changes()
        return True

    def _idle_limit(self, entry: DatabaseEntry) -> float:
        seconds = self.hibernate_after_seconds
        return min(seconds, CONTESTED_SLOT_IDLE_SECONDS) if self._has_contested_slot(entry) else seconds

    async def hibernate_if_idle(self, entry: DatabaseEntry) -> bool:
        """Hibernate a database if it has been idle for long enough. Return whether it hibernated."""
        # With a short idle time, no primary would run long enough to compact its followers' logs.
        seconds = self._idle_limit(entry)
        compacts = seconds < self._upload_seconds + 2 * limits.LOG_COMPACTION_DELAY_SECONDS
        return await self.hibernate(entry, seconds, compacts=compacts)

    async def hibernate(
        self, entry: DatabaseEntry, idle_seconds: float, *, compacts: bool, is_evicted: bool = False
    ) -> bool:
        """Stop a database's actors if all have been idle for `idle_seconds`. Return whether it hibernated.

        With `compacts`, the followers compact their logs at once. `is_evicted` means that the database
        hibernates early, to make room in a full host actor.

        Raises:
            Unreachable: Ray's head node does not respond, so no actor could be started to wake the database.
                `is_evicted` skips this check, because an evicted database wakes in a host actor.
        """
        if not self._reconciler.is_in_step(entry):
            return False
        run = self._reconciler.run_of_primary(entry.name)
        replicas = (self._fetch_idle_seconds(one.actor, one.process) for one in entry.route.replicas)
        if min(await asyncio.gather(*replicas), default=math.inf) < idle_seconds:
            return False
        if not is_evicted:
            await self._cluster.live_nodes()  # only the head can answer this
        members = await quiesce_primary(self._cluster, entry, idle_seconds, compacts=compacts)
        if members is None:
            return False
        # After this deadline, the primary restarts and accepts writes.
        until = boottime() + limits.RESTART_AFTER_QUIESCE_SECONDS / 2
        async with self._databases.lock_and_get_current_entry(entry) as now:
            is_same_primary = self._reconciler.run_of_primary(entry.name) is run
            if boottime() >= until or not is_same_primary or now.state is not DatabaseState.ACTIVE:
                return False
            try:
                await self._databases.commit_entry(now.with_state(DatabaseState.HIBERNATED), members)
            except BaseException:
                self._reconciler.restart_database_actors(entry.name)
                raise
            self._on_hibernated(members)
            await self._reconciler.reconcile(entry.name)
        return True

    def actors_that_failed_to_close(self, host: str) -> tuple[str, ...]:
        """Return the names of the primaries and replicas in a host actor that recently could not be closed."""
        now = boottime()
        times = {actor: at for actor, at in self._retry_times_by_host.pop(host, {}).items() if at > now}
        if times:
            self._retry_times_by_host[host] = times
        return tuple(times)

    def on_report(self, host: str, report: ProcessReport) -> None:
        """Close the primaries and replicas that a process reports as idle for long enough to hibernate.

        If it is a host that is nearly full, also close those that have been idle longest.
        """
        awake = self._databases.awake_databases
        closing = self._closing_by_host.get(host, set())
        kept = {*self.actors_that_failed_to_close(host)}
        leaving = sum(awake.process_running(actor) == host for actor in closing)
        excess = guest_count_to_evict(
            awake.used_and_reserved_slot_count(host) - leaving, report.max_hosted_actors
        )
        for actor, idle_seconds in report.longest_idle_actors_and_seconds:
            entry = self._databases.find_active_database(database_of_actor(actor))
            if entry is None or entry.process_of(actor) != host or actor in closing or actor in kept:
                continue
            is_primary = actor == primary_actor_name(entry.name)
            # A replica waits longer, because it usually closes with its database.
            due_seconds = max(self._idle_limit(entry), limits.MIN_AWAKE_BEFORE_HIBERNATE_SECONDS) * (
                1 if is_primary else 2
            )
            is_due = bool(self.hibernate_after_seconds) and idle_seconds >= due_seconds
            is_due = is_due and (is_primary or not has_always_on_replicas(entry))
            is_evicted = entry.is_hosted and excess > 0 and idle_seconds >= MIN_IDLE_SECONDS_BEFORE_EVICTION
            if (is_due or is_evicted) and len(closing) < _MAX_PENDING_ACTOR_CLOSES_PER_HOST:
                excess -= 1
                closing.add(actor)
                self._closing_by_host[host] = closing
                self._spawn_task(
                    self._close_idle_hosted_actor(host, entry, actor, idle_seconds, is_evicted=is_evicted)
                )

    async def _close_idle_hosted_actor(
        self, host: str, entry: DatabaseEntry, actor: str, idle_seconds: float, *, is_evicted: bool
    ) -> None:
        is_closed = False
        async with self._slots_by_host.setdefault(
            host, asyncio.Semaphore(_MAX_CONCURRENT_ACTOR_CLOSES_PER_HOST)
        ):
            with contextlib.suppress(Error):
                if actor != primary_actor_name(entry.name) and not has_always_on_replicas(entry):
                    is_closed = await self._close_replica(entry, actor)
                elif is_evicted:
                    is_closed = await self.hibernate(
                        entry, MIN_IDLE_SECONDS_BEFORE_EVICTION, compacts=True, is_evicted=True
                    )
                else:
                    is_closed = await self.hibernate_if_idle(entry)
        self._closing_by_host[host].discard(actor)
        if not self._closing_by_host[host]:
            del self._closing_by_host[host], self._slots_by_host[host]
        if not is_closed:
            seconds = min(idle_seconds / 2, _MAX_HIBERNATION_RETRY_SECONDS) if entry.route.replicas else 0.0
            retry_at = boottime() + max(seconds, _ACTOR_CLOSE_RETRY_SECONDS)
            self._retry_times_by_host.setdefault(host, {})[actor] = retry_at

    async def _close_replica(self, entry: DatabaseEntry, actor: str) -> bool:
        async with self._databases.lock_and_get_current_entry(entry) as now:
            if actor in now.hosts_by_actor:
                await self._reconciler.close_hosted_replica(now, actor)
        return True

    async def _fetch_idle_seconds(self, actor: str, process: str) -> float:
        if self._reconciler.is_lost(process):  # the lost region's primaries may be waiting for room
            return math.inf
        try:
            copy = self._cluster.actor_proxy(
                ActorService, actor, process=process, seconds=limits.LIVENESS_CHECK_TIMEOUT_SECONDS
            )
            return (await copy.status()).idle_seconds
        except Error:  # an actor that does not respond serves no client
            return math.inf


async def quiesce_primary(
    cluster: Cluster, entry: DatabaseEntry, idle_seconds: float, *, compacts: bool
) -> Members | None:
    """Ask a database's primary to stop serving and upload its log, if it has been idle for `idle_seconds`.

    Return the database's follower membership, or None if the primary continues to serve.
    """
    seconds = limits.PRIMARY_QUIESCE_TIMEOUT_SECONDS + limits.ACTOR_CALL_TIMEOUT_SECONDS
    primary = cluster.actor_proxy(
        Primary, primary_actor_name(entry.name), process=entry.primary_process, seconds=seconds
    )
    return await primary.quiesce(entry.database_id, idle_seconds, compacts)
