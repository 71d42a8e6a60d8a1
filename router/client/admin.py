"""Administrative calls for one database: status, time travel, forks and verification."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from raylite.actors.cluster.handles import RaySurroundings, changing
from raylite.actors.machine import boottime
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.config import Config
from raylite.policies.errors import DatabaseExists, DatabaseNotFound, NotPrimary, Unreachable
from raylite.policies.names import database_name
from raylite.policies.status import ActorStatus, Restored, TimeSpan, Verified
from raylite.policies.system import REGISTRY, primary_name, replica_name
from raylite.router.client.database import AsyncDatabase, DatabaseInfo
from raylite.router.client.routing_table import RoutingTableWatcher


class DatabaseAdmin:
    """Implements `Desk` with calls to the registry and the primary. `open_database` opens a new fork."""

    def __init__(
        self,
        entry: DatabaseEntry,
        config: Config,
        around: RaySurroundings,
        routing: RoutingTableWatcher,
        open_database: Callable[[DatabaseEntry, str], Awaitable[AsyncDatabase]],
    ) -> None:
        self._name, self._database_id = entry.name, entry.database_id
        self._config, self._around, self._routing, self._open = config, around, routing, open_database

    async def describe(self) -> DatabaseInfo:
        """Return the database's placement and the status of its actors."""
        known: DatabaseEntry = await self._around.call(REGISTRY, "lookup", self._name)
        actors = (primary_name(known.name), *(replica_name(known.name, one) for one in known.replicas))
        statuses = () if known.asleep else await statuses_of(actors, self._around)
        return DatabaseInfo(
            known.name, known.database_id, known.region, known.replicas, statuses, known.fork, known.asleep
        )

    async def moment(self, time_us: int) -> str:
        """Return the bookmark for a point in time."""
        found: str = await self._ask_primary("moment", time_us)
        return found

    async def restore(self, bookmark: str) -> Restored:
        """Restore the database to a bookmark."""
        seconds = self._config.max_query_seconds
        await self._ask_primary("prepare", bookmark, seconds=seconds)  # changes nothing, so it can be retried
        actor = (await self._routing.entry(self._name)).primary.actor
        with changing(self._name):
            found: Restored = await self._around.call(
                actor, "restore", self._database_id, bookmark, seconds=seconds
            )
        return found

    async def fork(self, name: str, bookmark: str) -> AsyncDatabase:
        """Fork the database. The name is registered last, and a fork that never gets one is removed later."""
        database_name(name)
        with contextlib.suppress(DatabaseNotFound):
            await self._around.call(REGISTRY, "lookup", name)
            raise DatabaseExists(name)
        fork_id, fork = await self._ask_primary("fork", bookmark)
        where = (await self._routing.entry(self._name)).primary.region
        with changing(name):
            entry: DatabaseEntry = await self._around.call(
                REGISTRY, "create", name, where, where, "auto", fork_id, fork, seconds=limits.START_SECONDS
            )
        return await self._open(entry, where)

    async def verify(self) -> Verified:
        """Check the database's integrity."""
        found: Verified = await self._ask_primary("verify", seconds=self._config.max_query_seconds)
        return found

    async def span(self) -> TimeSpan:
        """Return the period that time travel can reach."""
        found: TimeSpan = await self._ask_primary("span")
        return found

    async def _ask_primary(
        self,
        method: str,
        *arguments: object,
        seconds: float = limits.COLD_FLUSH_SECONDS + limits.CALL_SECONDS,
    ) -> Any:
        """Call an idempotent method of the primary, and retry while the primary restarts."""
        until = boottime() + limits.START_SECONDS
        while True:
            actor = (await self._routing.entry(self._name)).primary.actor
            try:
                return await self._around.call(actor, method, self._database_id, *arguments, seconds=seconds)
            except (Unreachable, NotPrimary) as error:
                is_away = isinstance(error, NotPrimary) or error.what == actor
                if not is_away or boottime() >= until:
                    raise
            await asyncio.sleep(limits.RETRY_SECONDS)


async def statuses_of(actors: Sequence[str], around: RaySurroundings) -> tuple[ActorStatus, ...]:
    """Return the status of each actor that responds."""
    asked = [around.call(actor, "status", seconds=limits.STATUS_SECONDS) for actor in actors]
    found = await asyncio.gather(*asked, return_exceptions=True)
    return tuple(one for one in found if isinstance(one, ActorStatus))
