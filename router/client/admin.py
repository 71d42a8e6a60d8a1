"""Administrative calls for one database: status, time travel, forks and verification."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from raylite.actors.platform.machine import boottime
from raylite.actors.ports.actors import CommonActorMethods, PrimaryMethods, RegistryMethods
from raylite.actors.ports.rpc import (
    ActorMethodCaller,
    is_actor_not_running_error,
    make_actor_proxy,
    outcome_unknown_if_unreachable,
)
from raylite.policies import limits
from raylite.policies.catalogue import ActorPlacement, DatabaseEntry
from raylite.policies.errors import DatabaseExists, DatabaseNotFound, NoQuorum, NotPrimary, Unreachable
from raylite.policies.hosting import PlacementMode
from raylite.policies.names import checked_database_name
from raylite.policies.status import ActorStatus, Restored, TimeSpan, Verified, with_zero_lag_if_caught_up
from raylite.router.client.database import AsyncDatabase, DatabaseInfo, build_database_info
from raylite.router.client.handle_router import HandleRouter, SystemReference
from raylite.router.client.regions import default_region
from raylite.router.client.runtime import Runtime

ResultT = TypeVar("ResultT")


def open_database_handle(runtime: Runtime, entry: DatabaseEntry, region: str) -> AsyncDatabase:
    """Return an `AsyncDatabase` for a client in `region`. It sends its queries through the connections of `runtime`."""
    settings = runtime.settings
    data_dir = "" if runtime.is_in_process_system else settings.data_dir
    system = SystemReference(settings.system_id, data_dir, settings.config, default_region(settings))
    router = HandleRouter(entry.name, system, region)
    router.attach_to_runtime(runtime)
    runtime.routing_table_watcher.cache_route_from_registry(entry)
    return AsyncDatabase(router, entry.database_id, DatabaseAdmin(router, entry.database_id))


class DatabaseAdmin:
    """Runs a database handle's administrative operations, such as restore and fork.

    It implements `AdminOperations` by calling the registry and the primary. Every call checks the database
    id, because the database may have been deleted and its name reused.
    """

    def __init__(self, router: HandleRouter, database_id: str) -> None:
        self._router, self._name, self._database_id = router, router.name, database_id
        self._config = router.config

    async def fetch_database_info(self) -> DatabaseInfo:
        """Return where the database's primary and replicas run, and the status of each that responds."""
        actor_client = (await self._router.get_or_attach_runtime()).actor_client
        entry = await actor_client.registry_proxy(limits.ACTOR_START_TIMEOUT_SECONDS).lookup(self._name)
        if entry.database_id != self._database_id:
            raise DatabaseNotFound(self._name)
        placements = () if entry.is_hibernating else (entry.route.primary, *entry.route.replicas)
        for one in placements:
            actor_client.cache_host_of_actor(one.actor, one.host_actor)
        return build_database_info(
            entry, await fetch_actor_statuses([one.actor for one in placements], actor_client.call)
        )

    async def set_placement(self, mode: PlacementMode) -> None:
        """Tell the registry whether the database should run in dedicated actors or in shared host actors."""
        with outcome_unknown_if_unreachable(self._name):
            registry = await self._get_registry_proxy()
            await registry.set_placement(self._name, mode.value, self._database_id)

    async def bookmark_at_time(self, time_us: int) -> str:
        """Ask the primary for the bookmark of the database's state at a Unix time in microseconds."""
        return await self._call_primary(lambda primary: primary.bookmark_at_time(self._database_id, time_us))

    async def restore(self, bookmark: str) -> Restored:
        """Restore the database to a bookmark."""
        seconds = self._config.max_query_seconds
        # Preparing changes nothing, so it can be retried.
        await self._call_primary(
            lambda primary: primary.download_past_state(self._database_id, bookmark), seconds
        )

        async def restore(primary: PrimaryMethods) -> Restored:
            with outcome_unknown_if_unreachable(self._name):
                try:
                    return await primary.restore(self._database_id, bookmark)
                except Unreachable as error:
                    if is_actor_not_running_error(
                        error
                    ):  # the call was never sent, so it can be retried like a rejected one
                        raise NotPrimary(self._name, 0) from error
                    raise

        return await self._call_primary(restore, seconds)

    async def fork(self, name: str, bookmark: str, mode: PlacementMode) -> AsyncDatabase:
        """Create the database `name` as a copy of this database at `bookmark`, and return a handle for it.

        The primary makes the copy first, and the registry then records its name. A copy whose name is
        never recorded is removed later.
        """
        checked_database_name(name)
        registry = await self._get_registry_proxy()
        with contextlib.suppress(DatabaseNotFound):
            await registry.lookup(name)
            raise DatabaseExists(name)
        fork_id, fork = await self._call_primary(lambda primary: primary.fork(self._database_id, bookmark))
        where = (await self._locate_primary()).region
        with outcome_unknown_if_unreachable(name):
            entry = await registry.create(name, where, where, "auto", fork_id, fork, "", mode.value)
        return open_database_handle(await self._router.get_or_attach_runtime(), entry, where)

    async def verify(self) -> Verified:
        """Compare the live database with one that is rebuilt from cold storage."""
        seconds = self._config.max_query_seconds
        return await self._call_primary(
            lambda primary: primary.verify_cold_storage_restore(self._database_id), seconds
        )

    async def span(self) -> TimeSpan:
        """Return the earliest and latest points to which the database can be restored."""
        return await self._call_primary(lambda primary: primary.time_travel_span(self._database_id))

    async def _locate_primary(self) -> ActorPlacement:
        """Return the primary's actor and region. If the database is hibernating, wait while it starts."""
        routing, until = (
            (await self._router.get_or_attach_runtime()).routing_table_watcher,
            boottime() + limits.ACTOR_START_TIMEOUT_SECONDS,
        )
        while True:
            try:
                return (await routing.get_route(self._name)).primary
            except Unreachable:
                if boottime() >= until:
                    raise
            await asyncio.sleep(limits.RETRY_DELAY_SECONDS)

    async def _get_registry_proxy(self) -> RegistryMethods:
        return (await self._router.get_or_attach_runtime()).actor_client.registry_proxy(
            limits.ACTOR_START_TIMEOUT_SECONDS
        )

    async def _call_primary(
        self,
        request: Callable[[PrimaryMethods], Awaitable[ResultT]],
        seconds: float = limits.COLD_FLUSH_TIMEOUT_SECONDS + limits.ACTOR_CALL_TIMEOUT_SECONDS,
    ) -> ResultT:
        """Call the primary, and retry while it moves or restarts. `request` must therefore be safe to repeat."""
        until, quorum_deadline = boottime() + limits.ACTOR_START_TIMEOUT_SECONDS, 0.0
        while True:
            actor, actor_client = (
                (await self._locate_primary()).actor,
                (await self._router.get_or_attach_runtime()).actor_client,
            )
            try:
                return await request(make_actor_proxy(PrimaryMethods, actor_client.call, actor, seconds))
            except NoQuorum:  # as for a query: after a stall, the followers need a moment to respond again
                quorum_deadline = quorum_deadline or boottime() + limits.CONFIRM_SECONDS
                if boottime() >= quorum_deadline:
                    raise
            except (Unreachable, NotPrimary) as error:
                is_away = isinstance(error, NotPrimary) or error.what == actor
                if not is_away or boottime() >= until:
                    raise
            await asyncio.sleep(limits.RETRY_DELAY_SECONDS)


async def fetch_actor_statuses(actors: Sequence[str], call: ActorMethodCaller) -> tuple[ActorStatus, ...]:
    """Return the status of each actor that responds."""
    asked = [
        make_actor_proxy(CommonActorMethods, call, actor, limits.ACTOR_STATUS_TIMEOUT_SECONDS).status()
        for actor in actors
    ]
    found = await asyncio.gather(*asked, return_exceptions=True)
    return with_zero_lag_if_caught_up(one for one in found if isinstance(one, ActorStatus))
