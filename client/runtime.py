"""The client state that the databases of one event loop share."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from typing import Protocol
from weakref import WeakSet

from raylite.client.lookups import SharedLookups
from raylite.client.regions import default_region, process_region
from raylite.protocol.system import Settings
from raylite.router import backends
from raylite.router.transport.caller import ClientTransport
from raylite.router.transport.routing_table import RoutingTableWatcher
from raylite.runtime.ports.peers import PeerActorClient


class DetachableRouter(Protocol):
    """The query router of a database handle, which can outlive the event loop whose connections it uses."""

    def detach(self) -> None:
        """Stop using the connections of an event loop that is ending."""


class Runtime:
    """The client's routing table and connections to actors, which all database handles on one event loop share.

    Args:
        settings: The system's settings.
        streams: Whether queries use direct connections. Otherwise they use Ray calls.
        peers: Finds and calls actors. The default uses Ray.
        is_in_process_system: Whether the system runs inside this process.

    Attributes:
        attached_routers: The routers of the handles that use this runtime.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        streams: bool = True,
        peers: PeerActorClient | None = None,
        is_in_process_system: bool = False,
        transport_class: type[ClientTransport] = ClientTransport,
    ) -> None:
        self._transport_class = transport_class
        self.settings = settings
        self.uses_direct_connections = streams
        self.actor_client = peers or backends.load_ray_backend().actor_client
        self.routing_table_watcher = RoutingTableWatcher(settings, self.actor_client)
        self.lookups = SharedLookups(self.actor_client)
        self.attached_routers: WeakSet[DetachableRouter] = WeakSet()
        self._transports: dict[str, ClientTransport] = {}
        self.is_in_process_system = is_in_process_system
        self._is_closed = False

    def transport_for_region(self, region: str) -> ClientTransport:
        """Return the transport that all of this loop's handles in `region` share. Create it on first use."""
        if region not in self._transports:
            self._transports[region] = self._transport_class(
                self.settings,
                region,
                self.actor_client,
                self.routing_table_watcher,
                streams=self.uses_direct_connections,
            )
        return self._transports[region]

    async def close(self) -> None:
        """Stop following the routing table, and close all connections. The handles become unusable."""
        self._is_closed = True
        await self.routing_table_watcher.close()
        for caller in list(self._transports.values()):
            await caller.close()

    def schedule_close(self) -> None:
        """Start a task that runs `close`, without waiting for it. The caller must be on the runtime's event loop."""
        self._is_closed = True
        self._closing = asyncio.create_task(self.close())

    async def close_when_loop_ends(self, forget: Callable[[], object]) -> None:
        """Arrange to close these connections, and to call the callback `forget`, when the running event loop ends.

        The database handles can then move to another loop.

        asyncio has no hook for the end of a loop, but `asyncio.run` closes asynchronous generators. It does so after
        it has cancelled all tasks, so their cleanup code can still run queries.
        """

        async def lifetime() -> AsyncGenerator[None]:
            try:
                yield
            finally:
                forget()
                if not self._is_closed:
                    for router in list(self.attached_routers):
                        router.detach()
                await self.close()

        self._lifetime = lifetime()
        await anext(self._lifetime)


def client_region(settings: Settings) -> str:
    """Return this process's region, or the system's default region if it has none."""
    return process_region(default_region(settings))
