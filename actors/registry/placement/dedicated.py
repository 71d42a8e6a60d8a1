"""Runs guests that have a process to themselves. The process starts, moves and ends with its guest."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from raylite.actors.registry.catalogue.awake import primary_config, primary_or_replica_config
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.guests import TrackedGuest
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.actors.registry.placement.start_queue import CONCURRENT_STARTS_PER_NODE, ActorStartQueue
from raylite.actors.registry.placement.supervisor import Supervision, Supervisor
from raylite.actors.registry.supervision.liveness import ActorFailure
from raylite.actors.service.service import ActorService
from raylite.policies.backoff import Backoff
from raylite.policies.placement.actors import database_wish
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.hosting import PrimaryOrReplicaConfig
from raylite.protocol.system import primary_actor_name
from raylite.runtime.platform import log
from raylite.runtime.platform.work_queue import WorkQueue

_KILL_BACKOFF: Final = Backoff(0.2, 2 * limits.REGISTRY_MAINTENANCE_INTERVAL_SECONDS)


class DedicatedPool:
    """Implements `ProcessPool` for processes whose one guest is in their start recipe.

    Args:
        reconcile_later: Called with a database's name when one of its guests need wait no longer.
        before_kill: Awaited with the name of a process that is about to be killed.

    Attributes:
        node_with_file: By database id, where the primary of a new fork or of a renamed database should start.
        abandoned: The guests whose processes are being killed in the background, by process.
    """

    def __init__(
        self,
        databases: DatabaseEntryStore,
        supervision: Supervision,
        node_monitor: FollowerNodeMonitor,
        publisher: RoutePublisher,
        queue: WorkQueue,
        reconcile_later: Callable[[str], None],
        before_kill: Callable[[str], Awaitable[None]],
    ) -> None:
        self._databases = databases
        self._supervision = supervision
        self._cluster = supervision.cluster
        self._locations = supervision.locations
        self._node_monitor = node_monitor
        self._publisher = publisher
        self._reconcile_later = reconcile_later
        self._before_kill = before_kill
        self.node_with_file: dict[str, str] = {}
        self.abandoned: dict[str, TrackedGuest] = {}
        self._kills = queue.lane(
            "{} could not be stopped",
            self._kill_abandoned,
            limits.MAX_DATABASES_RECONCILED_AT_ONCE,
            _KILL_BACKOFF,
        )
        self._start_queue = ActorStartQueue(self._cluster, reconcile_later, queue.spawn)

    async def open_guest(self, entry: DatabaseEntry, guest: TrackedGuest) -> None:
        guest.is_started = guest.is_started or await self._start_in_turn(entry, guest)
        if guest.is_started and guest.process not in self._supervision.supervisors:
            Supervisor(guest.process, self._supervision, partial(self._restart, guest))

    async def close_guest(self, guest: TrackedGuest, *, gracefully: bool) -> None:
        self._start_queue.remove(guest.process)
        if guest.is_started and not self._locations.is_lost(guest.process):
            if gracefully:
                # The primary releases its lease, and tells its clients which requests it has not received. A killed
                # process could still swallow a request that is meant for the next primary of this name.
                with contextlib.suppress(Error):
                    await self._process(guest.process, limits.LIVENESS_CHECK_TIMEOUT_SECONDS).stop()
            await self._before_kill(guest.process)
        await self._cluster.kill_actor(guest.process)
        self._supervision.forget(guest.process)
        guest.is_started, guest.run = False, object()

    def abandon_guest(self, guest: TrackedGuest) -> bool:
        self._supervision.forget(guest.process)
        self.abandoned[guest.process] = guest
        self._kills.add(guest.process)
        return True

    def is_in_step(self, process: str) -> bool:
        return True

    async def start_standby(self, entry: DatabaseEntry, guest: TrackedGuest, node: str) -> None:
        """Start a primary that waits until the one in a host unlocks the database's directory."""
        if any(one.database == entry.name for one in self.abandoned.values()):
            raise Unreachable(guest.actor, "the previous processes have not been stopped yet")
        await self._start(
            entry, guest, node, config=primary_config(entry, 2 * limits.ACTOR_START_TIMEOUT_SECONDS)
        )
        guest.is_started = True
        standby = self._process(guest.process, limits.ACTOR_START_TIMEOUT_SECONDS)
        await self._locations.unless_lost(entry.primary_process, standby.status())

    async def relocate(self, entry: DatabaseEntry, guest: TrackedGuest, avoid: str, node: str) -> None:
        """Give a guest a new process on a node other than `avoid`, and preferably on `node`."""
        await self.close_guest(guest, gracefully=guest.is_primary)
        if not guest.is_primary:
            self.avoid_until_started(guest.process)
        await self._start(entry, guest, node, avoid)
        guest.is_started = True
        log.write_log_event(log.event_of(guest.actor, "moved", f"off node {avoid[:8]}"))

    def avoid_until_started(self, replica_process: str) -> None:
        """Have clients read elsewhere until a replica's next process has started."""
        self._supervision.spawn(self._publisher.avoid_until_started(replica_process))

    async def is_postponed(self, entry: DatabaseEntry, actor: str) -> bool:
        """A replica waits for its region. Elsewhere it would serve nobody, and a cut-off one may still serve."""
        is_replica = actor != primary_actor_name(entry.name)
        return is_replica and await self._locations.is_region_down(database_wish(entry, actor).region)

    def _process(self, name: str, seconds: float) -> ActorService:
        return self._cluster.actor_proxy(ActorService, name, seconds=seconds)

    async def _start_in_turn(self, entry: DatabaseEntry, guest: TrackedGuest) -> bool:
        """Start the guest's process and return True, or return False if it must wait."""
        if await self.is_postponed(entry, guest.actor):
            self._start_queue.remove(guest.process)
            return False
        max_starts = sum(
            max(CONCURRENT_STARTS_PER_NODE, node.cpus)
            for node in await self._node_monitor.nodes_eligible_for_actors(cached=True)
        )
        if guest.process in self.abandoned or not self._start_queue.try_acquire_start_slot(guest, max_starts):
            return False
        try:
            if guest.is_primary:
                await self._start(entry, guest, self.node_with_file.get(entry.database_id, ""))
                self.node_with_file.pop(entry.database_id, None)
            else:
                await self._start(entry, guest, avoid=self._locations.nodes.get(entry.primary_process, ""))
        except BaseException:
            self._start_queue.remove(guest.process)
            raise
        self._start_queue.release_slot_when_up(guest.process)
        return True

    async def _start(
        self,
        entry: DatabaseEntry,
        guest: TrackedGuest,
        node: str = "",
        avoid: str = "",
        config: PrimaryOrReplicaConfig | None = None,
    ) -> None:
        wish = self._locations.informed(database_wish(entry, guest.actor)._replace(node=node, avoid=avoid))
        await self._cluster.start_process(
            guest.process, wish, config or primary_or_replica_config(entry, guest.actor)
        )

    async def _restart(self, guest: TrackedGuest, supervisor: Supervisor, failure: ActorFailure) -> bool:
        async with self._databases.lock_database_name(guest.database):
            entry = self._databases.find_active_database(guest.database)
            # Meanwhile the database may have hibernated or moved, or a move may have restarted the process.
            # A later process of this name has its own supervisor. The pid would not show it before it runs.
            if (
                supervisor.has_ended.is_set()
                or not (entry and guest.is_wanted_by(entry))
                or await self.is_postponed(entry, guest.actor)
                or (await self._cluster.actor_process_state(guest.process)).pid != failure.process_state.pid
            ):
                return False
            guest.run = object()
            await self._cluster.kill_actor(guest.process)
            await self._start(entry, guest, avoid=failure.process_state.node)
        return True

    async def _kill_abandoned(self, process: str) -> None:
        """Stop the guest first. A replica that cannot be killed yet would keep its file and its clients."""
        if guest := self.abandoned.get(process):
            await self._databases.catalogue.check_lease()
            await self.close_guest(guest, gracefully=True)
            if self.abandoned[process] is guest:
                del self.abandoned[process]
            self._reconcile_later(guest.database)
