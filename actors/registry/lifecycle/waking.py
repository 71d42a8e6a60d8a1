"""Wakes databases, and starts their on-demand replicas, on request."""

from __future__ import annotations

import asyncio
from typing import Final

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.dispatch import Needs, handles
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler, has_always_on_replicas
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Error, Overloaded, Unreachable
from raylite.runtime.platform.tasks import SpawnTaskCallback
from raylite.runtime.ports.registry import StartReplica, Wake

_DATABASE_WAKE_TIMEOUT_SECONDS: Final = 0.8 * limits.ACTOR_CALL_TIMEOUT_SECONDS
"""Time that a request waits for a database to wake.

It is shorter than the call's timeout, so the caller learns the reason for the delay and can call again.
"""
_PRIMARY_START_POLL_SECONDS: Final = 0.05
"""Interval at which a wake request checks whether a dedicated primary has left the start queue."""
_MAX_CONCURRENT_WAKES: Final = 64
"""Maximum number of waking databases that use the catalogue and the hosts at once.

Their writes fit one group commit.
"""
_MAX_DATABASES_WAITING_TO_WAKE: Final = 10_000

WakeResultFuture = asyncio.Future[DatabaseEntry | Error]


class DatabaseWaker:
    """Wakes hibernating databases. Concurrent callers share one wake, which continues even if they give up."""

    def __init__(
        self, databases: DatabaseEntryStore, reconciler: DatabaseActorReconciler, spawn: SpawnTaskCallback
    ) -> None:
        self._databases = databases
        self._reconciler = reconciler
        self._spawn_task = spawn
        self._pending: dict[str, WakeResultFuture] = {}
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT_WAKES)

    @handles(Wake, Needs.QUORUM)
    async def wake_on_request(self, operation: Wake) -> DatabaseEntry:
        return await self.wake(operation.name)

    @handles(StartReplica, Needs.QUORUM)
    async def start_replica(self, operation: StartReplica) -> None:
        name, region = operation.name, operation.region
        if (entry := self._databases.find_active_database(name)) and region in entry.on_demand_regions:
            async with self._databases.lock_database_name(name):
                entry = self._databases.find_active_database(name)
                if entry and region in entry.on_demand_regions:
                    await self._reconciler.start_hosted_replica(entry, region)

    async def wake(self, name: str, *, briefly: bool = False) -> DatabaseEntry:
        """Start a hibernating database's primary, and return its catalogue entry. See `Wake`.

        With `briefly`, the database will soon hibernate again, so automatic placement puts it in a shared host
        actor instead of starting processes for it.
        """
        if name not in self._pending:
            entry = self._databases.find_active_database(name)
            instance = self._reconciler.find_primary(name)
            if entry and instance and instance.is_started:
                return entry
            if len(self._pending) >= _MAX_DATABASES_WAITING_TO_WAKE:
                raise Overloaded(
                    f"{_MAX_DATABASES_WAITING_TO_WAKE:,} databases are waiting to wake.",
                    _MAX_DATABASES_WAITING_TO_WAKE,
                )
            self._pending[name] = asyncio.get_running_loop().create_future()
            self._spawn_task(self._wake(name, briefly=briefly))
        awaited = "a host"
        try:
            async with asyncio.timeout(_DATABASE_WAKE_TIMEOUT_SECONDS):
                outcome = await asyncio.shield(self._pending[name])
                if isinstance(outcome, Error):
                    raise outcome
                awaited = "other databases"
                while (  # noqa: ASYNC110
                    instance := self._reconciler.find_primary(name)
                ) and not instance.is_started:
                    await asyncio.sleep(_PRIMARY_START_POLL_SECONDS)
        except TimeoutError:
            raise Unreachable(
                f"database {name!r}", f"the database is waking, and may be waiting for {awaited} to start"
            ) from None
        return outcome

    async def _wake(self, name: str, *, briefly: bool) -> None:
        outcome: DatabaseEntry | Error = Unreachable(
            "the registry", "it stopped before the database was awake"
        )
        try:
            outcome = await self._start_primary(name, briefly=briefly)
        except Error as error:
            outcome = error
        finally:
            self._pending.pop(name).set_result(outcome)

    async def _start_primary(self, name: str, *, briefly: bool) -> DatabaseEntry:
        async with self._databases.lock_database_name(name):
            if (entry := self._databases.find_active_database(name)) is None:
                async with self._slots:
                    entry = await self._databases.get(name)
                async with (
                    self._reconciler.prepare_database_wake(entry, briefly=briefly) as active,
                    self._slots,
                ):
                    entry = await self._databases.commit_entry(active)
                if not entry.is_hosted or has_always_on_replicas(entry):
                    self._reconciler.schedule_reconcile(name)  # for the replicas
            # If the database was active already, the caller should learn why the primary does not start.
            await self._reconciler.reconcile(name, replicas=False)
            return entry
