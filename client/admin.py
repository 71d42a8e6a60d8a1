"""Administrative calls for one database: status, time travel, forks and verification."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from raylite.client.database import AsyncDatabase, DatabaseInfo, build_database_info
from raylite.client.features.usage.report import Usage, fetch_usage
from raylite.client.handle_router import HandleRouter, SystemReference
from raylite.client.regions import default_region
from raylite.client.runtime import Runtime
from raylite.protocol import limits
from raylite.protocol.catalogue import ActorPlacement, DatabaseEntry
from raylite.protocol.database_limits import DatabaseLimits, LimitChanges
from raylite.protocol.errors import (
    DatabaseExists,
    DatabaseNotFound,
    Error,
    NoQuorum,
    NotPrimary,
    OutcomeUnknown,
    Unreachable,
)
from raylite.protocol.hosting import PlacementMode
from raylite.protocol.names import checked_database_name
from raylite.protocol.query import IDEMPOTENCY_KEY_BYTES
from raylite.protocol.status import ActorStatus, Restored, TimeSpan, Verified, with_zero_lag_if_caught_up
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.actors import CommonActorMethods, PrimaryMethods, RegistryMethods
from raylite.runtime.ports.rpc import (
    ActorMethodCaller,
    is_actor_not_running_error,
    make_actor_proxy,
    outcome_unknown_if_unreachable,
)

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
        entry, where = await actor_client.registry_proxy(limits.ACTOR_START_TIMEOUT_SECONDS).location_status(
            self._name
        )
        if entry.database_id != self._database_id:
            raise DatabaseNotFound(self._name)
        placements = () if entry.is_hibernating else (entry.route.primary, *entry.route.replicas)
        for one in placements:
            actor_client.cache_host_of_actor(one.actor, one.host_actor)
        return build_database_info(
            entry, await fetch_actor_statuses([one.actor for one in placements], actor_client.call), where
        )

    async def set_placement(self, mode: PlacementMode) -> None:
        """Tell the registry whether the database should run in dedicated actors or in shared host actors."""
        with outcome_unknown_if_unreachable(self._name):
            registry = await self._get_registry_proxy()
            await registry.set_placement(self._name, mode.value, self._database_id)

    async def set_limits(self, changes: LimitChanges) -> DatabaseLimits:
        """Have the registry change the limits. Retry while the primary is starting and cannot confirm them."""
        registry, until = (
            await self._get_registry_proxy(),
            boottime() + limits.ACTOR_START_TIMEOUT_SECONDS / 2,
        )
        while True:
            try:
                with outcome_unknown_if_unreachable(self._name):
                    return await registry.set_limits(self._name, self._database_id, changes)
            except OutcomeUnknown:
                if boottime() >= until:
                    raise
            await asyncio.sleep(limits.RETRY_DELAY_SECONDS)

    async def usage(self, since_us: int | None, until_us: int | None) -> Usage:
        """Return the database's usage between two Unix times in microseconds."""
        registry = await self._get_registry_proxy()
        if (await registry.lookup(self._name)).database_id != self._database_id:
            raise DatabaseNotFound(self._name)
        return (await fetch_usage(registry.read_usage, {self._database_id: self._name}, since_us, until_us))[
            0
        ]

    async def relocate(self, region: str, durability: str) -> None:
        """Have the registry start a move or a change of durability."""
        with outcome_unknown_if_unreachable(self._name):
            await (await self._get_registry_proxy()).relocate(
                self._name, self._database_id, region, durability
            )

    async def bookmark_at_time(self, time_us: int) -> str:
        """Ask the primary for the bookmark of the database's state at a Unix time in microseconds."""
        return await self._call_primary(lambda primary: primary.bookmark_at_time(self._database_id, time_us))

    async def restore(self, bookmark: str) -> Restored:
        """Restore the database to a bookmark. After a lost response, the restore is repeated under the same key."""
        key = machine.current_machine.secure_random_bytes(IDEMPOTENCY_KEY_BYTES)
        before, doubt = (await self.span()).newest, ""  # this also uploads the state to undo

        async def restore(primary: PrimaryMethods) -> Restored:
            nonlocal doubt
            try:
                return await primary.restore(self._database_id, bookmark, key, before if doubt else "")
            except OutcomeUnknown as error:
                doubt = error.reason
                raise NotPrimary(self._name, 0) from error
            except Unreachable as error:
                # The download precedes the write.
                if not (is_actor_not_running_error(error) or error.what.startswith("cold storage")):
                    doubt = error.summary
                raise

        try:
            return await self._call_primary(restore, self._config.max_query_seconds)
        except Error as error:
            if doubt:
                raise OutcomeUnknown(
                    self._name, f"raylite could not confirm the restore ({doubt})"
                ) from error
            raise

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
        with outcome_unknown_if_unreachable(name):
            entry = await registry.create_fork(name, self._database_id, fork_id, fork, mode.value)
        runtime = await self._router.get_or_attach_runtime()
        with contextlib.suppress(Error):  # the fork exists, and its first query reports any problem
            await _wait_while_downloading(runtime.actor_client.call, entry.route.primary.actor)
        return open_database_handle(runtime, entry, entry.region)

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
        until = quorum_deadline = 0.0
        while True:
            actor, actor_client = (
                (await self._locate_primary()).actor,
                (await self._router.get_or_attach_runtime()).actor_client,
            )
            try:
                return await request(
                    make_actor_proxy(
                        PrimaryMethods, partial(_call_while_advancing, actor_client.call), actor, seconds
                    )
                )
            except NoQuorum:  # as for a query: after a stall, the followers need a moment to respond again
                quorum_deadline = quorum_deadline or boottime() + limits.CONFIRM_SECONDS
                if boottime() >= quorum_deadline:
                    raise
            except (Unreachable, NotPrimary) as error:
                # The time counts from the first failure, which can come late in a long request.
                until = until or boottime() + limits.ACTOR_START_TIMEOUT_SECONDS
                is_away = isinstance(error, NotPrimary) or error.what == actor
                if not is_away or boottime() >= until:
                    raise
            await asyncio.sleep(limits.RETRY_DELAY_SECONDS)


async def _call_while_advancing(
    call: ActorMethodCaller,
    actor: str,
    method: str,
    /,
    *arguments: object,
    seconds: float = limits.ACTOR_CALL_TIMEOUT_SECONDS,
) -> Any:
    """Call a primary, and time out only after `seconds` in which it reports no new progress."""
    task, seen = (
        asyncio.ensure_future(call(actor, method, *arguments, seconds=limits.LONG_OPERATION_SECONDS)),
        list[str](),
    )
    try:
        while not (await asyncio.wait([task], timeout=seconds))[0]:
            progress = [step for one in await fetch_actor_statuses([actor], call) for step in one.progress]
            if progress in ([], seen) and not task.done():
                raise Unreachable(
                    "the primary",
                    f"{actor} sent no response to the {method!r} request, and made no progress, within {seconds:g} s",
                )
            seen = progress
        return task.result()
    finally:
        task.cancel()


async def _wait_while_downloading(call: ActorMethodCaller, actor: str) -> None:
    """Wait until a new primary is open, so that a long download does not count against its first query's timeout."""
    primary = make_actor_proxy(PrimaryMethods, call, actor, 2 * limits.ACTOR_START_TIMEOUT_SECONDS)
    seen: tuple[str, ...] = ()
    while True:
        await primary.wait_until_started()
        status = await primary.status()
        if status.database_bytes or status.progress in ((), seen):
            return
        seen = status.progress


async def fetch_actor_statuses(actors: Sequence[str], call: ActorMethodCaller) -> tuple[ActorStatus, ...]:
    """Return the status of each actor that responds."""
    asked = [
        make_actor_proxy(CommonActorMethods, call, actor, limits.ACTOR_STATUS_TIMEOUT_SECONDS).status()
        for actor in actors
    ]
    found = await asyncio.gather(*asked, return_exceptions=True)
    return with_zero_lag_if_caught_up(one for one in found if isinstance(one, ActorStatus))
