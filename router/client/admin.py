"""Administrative calls for one database: status, time travel, forks and verification."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from raylite.actors.platform.machine import boottime
from raylite.actors.ports.actors import PrimaryMethods, RegistryMethods, ServiceMethods
from raylite.actors.ports.rpc import ActorCall, is_not_running, outcome_unknown_if_unreachable, remote
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry, Placement
from raylite.policies.errors import DatabaseExists, DatabaseNotFound, NotPrimary, Unreachable
from raylite.policies.hosting import PlacementMode
from raylite.policies.names import database_name
from raylite.policies.status import ActorStatus, Restored, TimeSpan, Verified, with_current_lag
from raylite.router.client.database import AsyncDatabase, DatabaseInfo, build_database_info
from raylite.router.client.handle_router import HandleRouter, SystemReference
from raylite.router.client.regions import default_region
from raylite.router.client.runtime import Runtime

T = TypeVar("T")


def open_handle(runtime: Runtime, entry: DatabaseEntry, region: str) -> AsyncDatabase:
    """Return an `AsyncDatabase` for a client in `region`. It sends its queries through the connections of `runtime`."""
    settings = runtime.settings
    data_dir = "" if runtime.is_local else settings.data_dir
    system = SystemReference(settings.system_id, data_dir, settings.config, default_region(settings))
    router = HandleRouter(entry.name, system, region)
    router.attach(runtime)
    runtime.routing.remember(entry)
    return AsyncDatabase(router, entry.database_id, DatabaseAdmin(router, entry.database_id))


class DatabaseAdmin:
    """Implements `AdminOperations` with calls to the registry and the primary.

    Every call compares the database id, because another database may have the handle's name by now.
    """

    def __init__(self, router: HandleRouter, database_id: str) -> None:
        self._router, self._name, self._database_id = router, router.name, database_id
        self._config = router.config

    async def describe(self) -> DatabaseInfo:
        """Return the database's placement and the status of its actors."""
        peers = (await self._router.runtime()).peers
        entry = await peers.registry(limits.START_SECONDS).lookup(self._name)
        if entry.database_id != self._database_id:
            raise DatabaseNotFound(self._name)
        placements = () if entry.asleep else (entry.route.primary, *entry.route.replicas)
        for one in placements:
            peers.remember_host(one.actor, one.host)
        return build_database_info(
            entry, await fetch_actor_statuses([one.actor for one in placements], peers.call)
        )

    async def set_placement(self, mode: PlacementMode) -> None:
        """Record whether the database should run in dedicated actors or in shared hosts."""
        with outcome_unknown_if_unreachable(self._name):
            registry = await self._registry()
            await registry.set_placement(self._name, mode.value, self._database_id)

    async def moment(self, time_us: int) -> str:
        """Ask the primary for the bookmark of the database's state at a Unix time in microseconds."""
        return await self._call_primary(lambda primary: primary.moment(self._database_id, time_us))

    async def restore(self, bookmark: str) -> Restored:
        """Restore the database to a bookmark."""
        seconds = self._config.max_query_seconds
        # Preparing changes nothing, so it can be retried.
        await self._call_primary(lambda primary: primary.prepare(self._database_id, bookmark), seconds)

        async def restore(primary: PrimaryMethods) -> Restored:
            with outcome_unknown_if_unreachable(self._name):
                try:
                    return await primary.restore(self._database_id, bookmark)
                except Unreachable as error:
                    if is_not_running(
                        error
                    ):  # the call was never sent, so it can be retried like a rejected one
                        raise NotPrimary(self._name, 0) from error
                    raise

        return await self._call_primary(restore, seconds)

    async def fork(self, name: str, bookmark: str, mode: PlacementMode) -> AsyncDatabase:
        """Create the database `name` as a copy of this database at `bookmark`.

        The name is registered last. A copy whose name is never registered is removed later.
        """
        database_name(name)
        registry = await self._registry()
        with contextlib.suppress(DatabaseNotFound):
            await registry.lookup(name)
            raise DatabaseExists(name)
        fork_id, fork = await self._call_primary(lambda primary: primary.fork(self._database_id, bookmark))
        where = (await self._primary()).region
        with outcome_unknown_if_unreachable(name):
            entry = await registry.create(name, where, where, "auto", fork_id, fork, "", mode.value)
        return open_handle(await self._router.runtime(), entry, where)

    async def verify(self) -> Verified:
        """Compare the live database with one that is rebuilt from cold storage."""
        seconds = self._config.max_query_seconds
        return await self._call_primary(lambda primary: primary.verify(self._database_id), seconds)

    async def span(self) -> TimeSpan:
        """Return the earliest and latest points to which the database can be restored."""
        return await self._call_primary(lambda primary: primary.span(self._database_id))

    async def _primary(self) -> Placement:
        """Return where the primary runs, and wait while the database wakes."""
        routing, until = (await self._router.runtime()).routing, boottime() + limits.START_SECONDS
        while True:
            try:
                return (await routing.entry(self._name)).primary
            except Unreachable:
                if boottime() >= until:
                    raise
            await asyncio.sleep(limits.RETRY_SECONDS)

    async def _registry(self) -> RegistryMethods:
        return (await self._router.runtime()).peers.registry(limits.START_SECONDS)

    async def _call_primary(
        self,
        request: Callable[[PrimaryMethods], Awaitable[T]],
        seconds: float = limits.COLD_FLUSH_SECONDS + limits.CALL_SECONDS,
    ) -> T:
        """Call the primary, and retry while it moves or restarts. `request` must therefore be safe to repeat."""
        until = boottime() + limits.START_SECONDS
        while True:
            actor, peers = (await self._primary()).actor, (await self._router.runtime()).peers
            try:
                return await request(remote(PrimaryMethods, peers.call, actor, seconds))
            except (Unreachable, NotPrimary) as error:
                is_away = isinstance(error, NotPrimary) or error.what == actor
                if not is_away or boottime() >= until:
                    raise
            await asyncio.sleep(limits.RETRY_SECONDS)


async def fetch_actor_statuses(actors: Sequence[str], call: ActorCall) -> tuple[ActorStatus, ...]:
    """Return the status of each actor that responds."""
    asked = [remote(ServiceMethods, call, actor, limits.STATUS_SECONDS).status() for actor in actors]
    found = await asyncio.gather(*asked, return_exceptions=True)
    return with_current_lag(one for one in found if isinstance(one, ActorStatus))
