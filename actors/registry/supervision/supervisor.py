"""Replaces dedicated actors whose failure Ray does not detect, because they hang or their node is cut off.

Safety does not depend on this module, because epochs fence a process that returns. Its job is to leave working actors
alone, and to keep two concurrent reports from killing each other's replacement.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager

from raylite.actors.registry.supervision import restarts
from raylite.actors.registry.supervision.liveness import ActorFailure, FailureDetector
from raylite.actors.service.service import ActorService
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.config import DEFAULT_CONFIG, Config
from raylite.protocol.errors import Error
from raylite.protocol.quorum import Member, Members, has_quorum_without
from raylite.protocol.replication import messages as m
from raylite.protocol.restarts import RestartCause
from raylite.protocol.status import PRIMARY_BLOCKED_STATE
from raylite.protocol.system import REGISTRY_ACTOR_NAME, PrimaryConfig, primary_actor_name, replica_actor_name
from raylite.runtime.ports.cluster import Cluster

GetPrimaryConfig = Callable[[DatabaseEntry], PrimaryConfig]
FetchDatabaseLogStatus = Callable[[str, Member], Awaitable[object]]
"""Returns the state of a member's log, given the database's id."""
FetchMemberLogStatus = Callable[[Member], Awaitable[object]]
"""Returns the state of a member's log, or raises an `Error`."""
LockDatabaseEntry = Callable[[DatabaseEntry], AbstractAsyncContextManager[DatabaseEntry]]
"""Locks a database and yields its current entry. See `DatabaseEntryStore.lock_and_get_current_entry`."""
BootstrapDatabaseLog = Callable[[DatabaseEntry], Awaitable[None]]
"""Creates a database's log on its members. Safe to repeat."""
StartReplacementActor = Callable[[str, bool], Awaitable[None]]

FOLLOWER_PROBE_TIMEOUT_SECONDS = 2.0
"""Time that a follower has to answer a probe. It does not depend on the length of a lease."""
_STATE_OPEN = "open"
_STATE_OVER = "over"


class ActorSupervisor:
    """Replaces dedicated actors that were reported as unresponsive, if `FailureDetector` finds that they have failed.

    Only one report for each actor is handled at a time, however many arrive.

    If the actor's node does not respond, the replacement starts on any other node. Otherwise it starts on another node
    of the same region, if there is one. A report can be stale, so the actors of a database that has since taken the
    same name are never touched.
    """

    def __init__(
        self,
        cluster: Cluster,
        config_of: GetPrimaryConfig,
        inspect: FetchDatabaseLogStatus,
        detector: FailureDetector,
        locked_entry: LockDatabaseEntry,
        found: BootstrapDatabaseLog,
        config: Config = DEFAULT_CONFIG,
    ) -> None:
        self._cluster = cluster
        self._get_primary_config = config_of
        self._primary_lease_seconds = config.lease_seconds
        self._fetch_log_status = inspect
        self._failure_detector = detector
        self._lock_database_entry = locked_entry
        self._create_log_on_followers = found
        self._diagnosing: set[str] = set()

    async def replace_primary_if_failed(self, entry: DatabaseEntry) -> bool:
        """Replace a database's primary if it has failed and has no lease. Return whether it was replaced.

        Raises:
            DatabaseNotFound: The database has been deleted.
        """
        config = None if entry.members is None else self._get_primary_config(entry)
        return config is not None and await self._replace_if_failed(
            entry,
            primary_actor_name(entry.name),
            lambda: self._detect_primary_failure(entry, config.members),
            lambda avoid, strictly: self._cluster.start_primary(config, avoid, strictly=strictly),
        )

    async def replace_replica_if_failed(self, entry: DatabaseEntry, region: str) -> bool:
        """Replace a database's replica in `region` if it has failed. Return whether it was replaced.

        Raises:
            DatabaseNotFound: The database has been deleted.
        """
        actor = replica_actor_name(entry.name, region)
        return await self._replace_if_failed(
            entry,
            actor,
            lambda: self._failure_detector.wait_for_failure_or_recovery(
                actor, self._cluster.actor_proxy(ActorService, actor).status
            ),
            lambda avoid, strictly: self._cluster.start_replica(entry, region, avoid, strictly=strictly),
        )

    async def _replace_if_failed(
        self,
        entry: DatabaseEntry,
        actor: str,
        diagnose: Callable[[], Awaitable[ActorFailure | None]],
        start: StartReplacementActor,
    ) -> bool:
        if actor in self._diagnosing:
            return False
        self._diagnosing.add(actor)
        try:
            if (failure := await diagnose()) is None:
                return False
            async with self._lock_database_entry(entry) as found:
                # Meanwhile the database may have hibernated or moved, or a move may have restarted the actor.
                if (
                    found.host_actor_by_primary_or_replica.get(actor) != ""
                    or found.is_hibernating
                    or found.region != entry.region
                ):
                    return False
                if (await self._cluster.actor_process_state(actor)).pid != failure.process_state.pid:
                    return False
                await self._cluster.kill_actor(actor)
                detail = "the actor had no process" if failure.cause is RestartCause.CRASH else ""
                restarts.report_actor_restart(actor, failure.cause, detail)
                self._failure_detector.record_actor_replacement(actor)
                await start(failure.process_state.node, failure.is_node_lost)
            return True
        finally:
            self._diagnosing.remove(actor)

    async def _detect_primary_failure(self, entry: DatabaseEntry, members: Members) -> ActorFailure | None:
        actor = primary_actor_name(entry.name)
        state = ""

        async def has_no_lease() -> bool:
            return await has_primary_lease_expired(
                members,
                lambda one: self._fetch_log_status(entry.database_id, one),
                FOLLOWER_PROBE_TIMEOUT_SECONDS,
            )

        async def has_opened() -> bool:
            # A blocked primary has no time limit. Its node may hold the only evidence of a missing write, and a primary
            # on another node would open the database without that write.
            nonlocal state
            state = (await self._cluster.actor_proxy(ActorService, actor).status()).state
            return state in (_STATE_OPEN, _STATE_OVER, PRIMARY_BLOCKED_STATE)

        with contextlib.suppress(Error):  # a follower without the log cannot vote
            await self._create_log_on_followers(entry)
        if not await has_no_lease():
            return None
        failure = await self._failure_detector.wait_for_failure_or_recovery(actor, has_opened)
        if state == _STATE_OVER:  # `Failover` deals with an open primary that gets no lease
            failure = ActorFailure(RestartCause.HUNG, await self._cluster.actor_process_state(actor))
            await asyncio.sleep(self._primary_lease_seconds)
        return failure if failure and await has_no_lease() else None


async def detect_registry_failure(
    detector: FailureDetector,
    responds: Callable[[], Awaitable[object]],
    members: Members,
    inspect: FetchMemberLogStatus,
) -> ActorFailure | None:
    """Check whether an unresponsive registry actor must be replaced. Return its failure if so, or else None.

    It must be replaced if it hangs or its node is unreachable, and its leader lease has certainly expired.
    """
    failure = await detector.wait_for_failure_or_recovery(REGISTRY_ACTOR_NAME, responds)
    if failure is None or failure.cause is RestartCause.CRASH:  # its next caller starts it
        return None
    return (
        failure if await has_primary_lease_expired(members, inspect, FOLLOWER_PROBE_TIMEOUT_SECONDS) else None
    )


async def has_primary_lease_expired(members: Members, inspect: FetchMemberLogStatus, seconds: float) -> bool:
    """Return whether the primary's lease has certainly expired, because no quorum of followers grants it.

    An unresponsive follower is assumed to still grant the lease.
    """
    free: list[Member] = []

    async def ask(member: Member) -> None:
        with contextlib.suppress(Error):
            if _follower_grants_no_lease(await inspect(member)):
                free.append(member)
            if not has_quorum_without(members, free):
                for task in tasks:
                    task.cancel()

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds), asyncio.TaskGroup() as group:
            tasks = [group.create_task(ask(member)) for member in members.all_members]
    return not has_quorum_without(members, free)


def _follower_grants_no_lease(answer: object) -> bool:
    """Return whether a follower's reply shows that it grants the primary no leader lease.

    That is so if the lease has expired, or the follower has no log of the database.
    """
    return isinstance(answer, m.NoSuchLog) or (
        isinstance(answer, m.LogStatusReply) and answer.lease_seconds_left <= 0
    )
