"""The client state that the databases of one event loop share."""

from __future__ import annotations

from raylite.actors.cluster import nodes
from raylite.actors.cluster.handles import RaySurroundings
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.system import Settings
from raylite.router.client.admin import DatabaseAdmin
from raylite.router.client.caller import Caller
from raylite.router.client.database import AsyncDatabase
from raylite.router.client.routing_table import RoutingTableWatcher
from raylite.router.query.router import Router


class Runtime:
    """One event loop's routing table and connections.

    Args:
        settings: The system's settings.
        streams: Whether queries use direct connections. Otherwise they use Ray calls.
        around: Finds and calls actors. The default uses Ray.
    """

    def __init__(
        self, settings: Settings, *, streams: bool = True, around: RaySurroundings | None = None
    ) -> None:
        self.settings, self.streams, self.around = settings, streams, around or RaySurroundings()
        self.routing = RoutingTableWatcher(settings, self.around)
        self._callers: dict[str, Caller] = {}

    async def open(self, entry: DatabaseEntry, region: str) -> AsyncDatabase:
        """Return a handle for a client in `region`."""
        caller = self.caller(region)
        self.routing.remember(entry)
        router = Router(entry.name, region, caller, caller, self.settings.config)
        admin = DatabaseAdmin(entry, self.settings.config, self.around, self.routing, self.open)
        return AsyncDatabase(router, entry.database_id, admin)

    def caller(self, region: str) -> Caller:
        """Return the caller that all clients in `region` share."""
        if region not in self._callers:
            self._callers[region] = Caller(
                self.settings, region, self.around, self.routing, streams=self.streams
            )
        return self._callers[region]

    async def close(self) -> None:
        """Stop following the routing table, and close all connections."""
        await self.routing.close()
        for caller in self._callers.values():
            await caller.close()


def own_region(settings: Settings) -> str:
    """Return this process's region: its node's label, or else the first simulated region."""
    label = nodes.own_region_label() if nodes.is_connected() else ""
    return label or next(iter(settings.virtual), "local")
