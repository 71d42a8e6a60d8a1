"""A client's copy of the routing table, kept current by long polls of the routing actor."""

from __future__ import annotations

import asyncio
import contextlib
import warnings
from typing import cast

import cloudpickle
import msgspec

from raylite.actors.cluster.handles import RaySurroundings
from raylite.actors.replica.near import NearCopy
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry, RouteEntry, RoutingTable
from raylite.policies.errors import Error, Unreachable
from raylite.policies.routing import Nearest, RoutingPolicy
from raylite.policies.system import REGISTRY, ROUTING, Settings


class RoutingTableWatcher:
    """Follows the routes of the databases that one event loop has used.

    Attributes:
        table: The latest table. It is replaced and never changed, so any thread may read it.
        policy: The routing policy that came with the table.
        follows: Whether the last poll succeeded.
    """

    def __init__(self, settings: Settings, around: RaySurroundings) -> None:
        self._settings, self._around = settings, around
        self.policy: RoutingPolicy = Nearest(settings.regions)
        self.table = RoutingTable(0, {})
        self._by_id: dict[str, RouteEntry] = {}
        self._names: set[str] = set()
        self.follows = False
        self._pickled = b""
        self._watch = asyncio.get_running_loop().create_task(self._follow_table())

    async def entry(self, name: str) -> RouteEntry:
        """Return a database's route. Ask the registry to wake the database if the routing actor has none.

        While the routing actor is unreachable, a cached route may be stale, so the registry is asked too.

        Raises:
            DatabaseNotFound: The database does not exist.
            Unreachable: No route is cached, and the registry did not respond.
        """
        if name not in self._names:
            self._names.add(name)
            self._restart_poll()  # the current poll does not cover this name
        route = self.table.routes.get(name)
        if route is None:
            with contextlib.suppress(Unreachable):  # fall back to the registry
                await self.refresh(0, limits.ROUTING_SECONDS)
            route = self.table.routes.get(name) or await self._wake(name, limits.CALL_SECONDS)
        elif not self.follows:
            with contextlib.suppress(Error):  # fall back to the cached route
                route = await self._wake(name, limits.ROUTING_SECONDS)
        return route

    async def _wake(self, name: str, seconds: float) -> RouteEntry:
        woken: DatabaseEntry = await self._around.call(REGISTRY, "wake", name, seconds=seconds)
        if woken.route != self.table.routes.get(name):
            self._install(msgspec.structs.replace(self.table, routes=self.table.routes | {name: woken.route}))
        return woken.route

    def known(self, name: str) -> RouteEntry | None:
        """Return the cached route for a database id or name, or None."""
        return self._by_id.get(name) or self.table.routes.get(name)

    async def refresh(
        self, version: int, seconds: float = limits.WATCH_SECONDS + limits.CALL_SECONDS
    ) -> None:
        """Wait for a table newer than `version` and install it. Raise `Unreachable` after `seconds`."""
        names = frozenset(self._names) if len(self._names) <= limits.WATCHED_DATABASES else None
        table: RoutingTable = await self._around.call(
            ROUTING, "watch", version, self.table.source, names, seconds=seconds
        )
        self.follows = True
        if table.source == self.table.source and table.version < self.table.version:
            return
        if names is not None and len(names) < len(self._names):  # keep routes added during the poll
            others = {name: route for name, route in self.table.routes.items() if name not in names}
            health = self.table.health | table.health
            table = msgspec.structs.replace(table, routes=table.routes | others, health=health)
        if table.policy != self._pickled:
            self._pickled = table.policy
            self.policy = _unpickled(table.policy) or Nearest(self._settings.regions)
        self._install(table)

    def _restart_poll(self) -> None:
        if len(self._names) <= limits.WATCHED_DATABASES + 1:  # otherwise the poll covers every database
            self._watch.cancel()
            self._watch = asyncio.get_running_loop().create_task(self._follow_table())

    def _install(self, table: RoutingTable) -> None:
        self.table = table
        NearCopy.close_dead()
        self._by_id = {route.database_id: route for route in table.routes.values()}

    async def close(self) -> None:
        """Stop polling."""
        self._watch.cancel()
        await asyncio.gather(self._watch, return_exceptions=True)

    async def _follow_table(self) -> None:
        while True:
            try:
                await self.refresh(self.table.version)
                if len(self._names) > limits.WATCHED_DATABASES:  # a large table that changes often
                    await asyncio.sleep(limits.ROUTING_SECONDS)
            except Error:
                self.follows = False
                await asyncio.sleep(limits.RETRY_SECONDS)


def _unpickled(policy: bytes) -> RoutingPolicy | None:
    """Load a custom policy. Return None if there is none, or with a warning if it cannot be loaded.

    Unpickling is safe here: the policy comes from a driver of this cluster, which can already run any Ray task.
    """
    if not policy:
        return None
    try:
        return cast(RoutingPolicy, cloudpickle.loads(policy))
    except Exception as error:  # noqa: BLE001 - whatever its own code raises
        reason = (
            f"The custom routing policy cannot be loaded in this process: {error!r}. Queries use the nearest replica "
            "instead. Install the modules that the policy needs on this machine."
        )
        warnings.warn(reason, RuntimeWarning, stacklevel=2)
        return None
