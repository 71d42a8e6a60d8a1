"""A worker other than the first. It follows the gateway's phases, and ends when it loses its supervisor."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from starlette.types import ASGIApp

from raylite.gateway.server import HttpServer, WorkerHooks
from raylite.gateway.workers.links import Address
from raylite.gateway.workers.relay import Relay
from raylite.protocol.gateways import GatewayOptions
from raylite.protocol.system import Settings

HEARTBEAT_SECONDS: Final = 5.0


class Phase(IntEnum):
    """The phases of a gateway. A worker serves relayed requests in all but the last."""

    STARTING = 0
    SERVING = 1
    STOP_ANNOUNCED = 2
    DRAINING = 3
    CLOSING = 4


@dataclass(frozen=True)
class Worker:
    """What a new process needs to become a worker."""

    index: int
    addresses: tuple[Address, ...]
    supervisor: Address
    options: GatewayOptions
    settings: Settings

    async def run(self, exit_process: Callable[[], object]) -> None:
        """Serve until the gateway closes. Call `exit_process` if the supervisor disappears before that."""
        bound, link = await self.supervisor.take_socket()
        relay = Relay(self.index, self.addresses, self.options)
        reached = {one: asyncio.Event() for one in Phase}

        async def receive_phases() -> None:
            try:
                while True:
                    for one in range((await link.receive())["phase"] + 1):
                        reached[Phase(one)].set()
            except ConnectionError:
                exit_process()

        async def send_heartbeats() -> None:
            while True:
                link.post({"type": "running"})
                await asyncio.sleep(HEARTBEAT_SECONDS)

        async def stop_when_told() -> None:
            await reached[Phase.STOP_ANNOUNCED].wait()
            server.announce_stop()
            await reached[Phase.DRAINING].wait()
            server.drain()

        @asynccontextmanager
        async def joined(application: ASGIApp, _: socket.socket) -> AsyncGenerator[None]:
            async with relay.serving(application):
                tasks.append(asyncio.create_task(send_heartbeats()))
                await reached[Phase.SERVING].wait()
                tasks.append(asyncio.create_task(stop_when_told()))
                yield
                link.post({"type": "drained"})
                await reached[Phase.CLOSING].wait()

        server = HttpServer(self.options, self.settings)
        tasks = [asyncio.create_task(receive_phases())]
        with bound, closing(link):
            try:
                await server.serve(
                    bound, lambda: None, WorkerHooks(self.index, relay, relay.count_request, joined)
                )
            finally:
                for task in tasks:
                    task.cancel()
