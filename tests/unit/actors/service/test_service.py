"""What every actor does when something in it breaks: its process ends, and Ray starts it anew."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

import pytest
from tests.support.local_system import LocalSurroundings

from raylite.actors.service.service import ActorService
from raylite.protocol.regions import Regions
from raylite.protocol.replication.messages import LogStatusRequest
from raylite.protocol.system import Settings
from raylite.runtime.stream.codec import WireMessage, encode_wire_message
from raylite.runtime.stream.connection import Connection

SETTINGS = Settings("system", "", b"k" * 32, Regions())


class Broken(ActorService):
    def handle_request(
        self, connection: Connection | None, payload: WireMessage
    ) -> WireMessage | Awaitable[WireMessage | None] | None:
        raise KeyError("a bug")


class Nowhere(LocalSurroundings):
    def node_address(self) -> str:
        return "192.0.2.1"  # no address of this machine


def test_an_actor_that_cannot_listen_ends_instead_of_living_on_unreachable() -> None:
    async def main() -> None:
        surroundings = Nowhere()
        Broken("broken", "enam", SETTINGS, surroundings)
        async with asyncio.timeout(10):
            while not surroundings.crashes:
                await asyncio.sleep(0.01)

    asyncio.run(main())


def test_a_defect_ends_the_process_also_when_the_request_came_by_ray() -> None:
    async def main() -> None:
        surroundings = LocalSurroundings()
        service = Broken("broken", "enam", SETTINGS, surroundings)
        with pytest.raises(KeyError):
            await service.ask(encode_wire_message(LogStatusRequest("db")))
        assert [type(one) for one in surroundings.crashes] == [KeyError]
        await service.stop()

    asyncio.run(main())
