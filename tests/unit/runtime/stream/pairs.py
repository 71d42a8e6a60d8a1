"""Two ends of a connection on loopback."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from tests.support.waiting import until
from tests.unit.stream_world import DIALLER, LISTENER, PLACE

from raylite.protocol.errors import (
    NotPrimary,
)
from raylite.protocol.replication.messages import AppendReply, AppendRequest
from raylite.runtime.stream.codec import WireMessage
from raylite.runtime.stream.connection import Connection, RequestHandler, UnexpectedErrorCallback
from raylite.runtime.stream.server import RegionDelayFunction, Server, connect, report_crash_to_event_loop


def number(message: WireMessage) -> int:
    assert isinstance(message, AppendRequest)
    return message.message_number


def agree(_connection: Connection, message: WireMessage) -> WireMessage:
    return AppendReply("db", number(message), 1, PLACE)


def refuse(_connection: Connection, message: WireMessage) -> WireMessage:
    raise NotPrimary("shop", 3)


@asynccontextmanager
async def pair(
    handler: RequestHandler,
    asked: RequestHandler = refuse,
    *,
    on_crash: UnexpectedErrorCallback = report_crash_to_event_loop,
    distance: RegionDelayFunction | None = None,
) -> AsyncGenerator[tuple[Connection, Server]]:
    server = await Server.start(LISTENER, handler, "127.0.0.1", on_crash=on_crash, distance=distance)
    connection = await connect(DIALLER, server.endpoint, asked, on_crash=on_crash, distance=distance)
    try:
        yield connection, server
    finally:
        await connection.stop()
        await server.stop()


async def accepted(server: Server) -> Connection:
    """The server's side of its only connection."""
    await until(lambda: len(server.connections) == 1)
    (found,) = server.connections
    return found
