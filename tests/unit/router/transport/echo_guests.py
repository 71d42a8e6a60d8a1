"""Guests that echo queries, and clients that share sockets to them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from typing import Any, cast

from tests.support.local_system import LocalSurroundings
from tests.unit.stream_world import KEY

from raylite.actors.service.service import ActorService
from raylite.protocol.regions import Regions
from raylite.protocol.system import Settings
from raylite.router.transport.connections import ConnectionPool
from raylite.router.transport.latency import RoundTripSamples
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.stream.codec import WireMessage
from raylite.runtime.stream.connection import Connection, RequestHandler
from raylite.runtime.stream.handshake import Endpoint

SETTINGS = Settings("system", "", KEY, Regions())
HOST, FOLLOWER = "host:enam:0", "follower:0"


class Echo(ActorService):
    """Responds with the request, unless `respond` is set. It is the host of the services in `guests`."""

    def __init__(self, name: str, world: World, host: Echo | None = None) -> None:
        super().__init__(name, "enam", SETTINGS, world, host=host)
        self.guests: dict[str, ActorService] = {}
        self.handled: list[WireMessage] = []
        self.respond: RequestHandler = lambda connection, payload: payload
        world.services[name] = self
        world.started.append(self)
        if host:
            host.guests[name] = self

    def handle_request(
        self, connection: Connection | None, payload: WireMessage
    ) -> WireMessage | Awaitable[WireMessage | None] | None:
        self.handled.append(payload)
        return self.respond(cast("Connection", connection), payload)

    def find_guest_connections(self, actor):
        return self.guests[actor]._local_identity_and_handlers if actor in self.guests else None


class World(LocalSurroundings):
    """A cluster that counts lookups, with a client."""

    def __init__(self) -> None:
        super().__init__()
        self.lookups: list[str] = []
        self.started: list[ActorService] = []
        hosts = PeerActorClient(cast("Any", None))
        self.cached_process_of, self.cache_process_of = (
            hosts.cached_process_of,
            hosts.cache_process_of,
        )
        self.round_trips = RoundTripSamples(lambda: None)
        self.client = ConnectionPool(SETTINGS, "enam", cast("Any", self), self.round_trips)
        self.first_host = Echo(HOST, self)

    async def endpoint(self, actor: str) -> Endpoint:
        self.lookups.append(actor)
        return await super().endpoint(actor)

    def guest(self, name: str) -> Echo:
        self.cache_process_of(name, HOST)
        return Echo(name, self, self.first_host)


@asynccontextmanager
async def cluster() -> AsyncIterator[World]:
    world = World()
    try:
        yield world
    finally:
        await world.client.close()
        for one in reversed(world.started):
            await one.stop()
    assert not world.crashes
