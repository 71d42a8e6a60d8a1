"""The connections of one actor, which are fenced and stopped together."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from raylite.runtime.stream.connection import Connection, RequestHandler, UnexpectedErrorCallback
from raylite.runtime.stream.handshake import ACTOR_STOPPED_REASON, Identity


class ConnectionGroup:
    """All connections of one actor, so that they can be fenced (made to reject requests) or closed together.

    A connection stays in the group until it has closed and its handlers have returned.
    """

    def __init__(self) -> None:
        self.rejects_incoming_requests = False
        self._actor_name = ""
        self._connections: dict[Connection, None] = {}

    def __iter__(self) -> Iterator[Connection]:
        return iter([*self._connections])

    def add(self, connection: Connection) -> None:
        """Add a new connection before it handles any request. If the group rejects requests, so will it."""
        self._connections[connection] = None
        connection.on_closed_and_handlers_done(lambda: self._connections.pop(connection))
        if self.rejects_incoming_requests:
            connection.reject_incoming_requests(self._actor_name, ACTOR_STOPPED_REASON)

    def reject_incoming_requests(self, actor: str) -> None:
        self.rejects_incoming_requests = True
        self._actor_name = actor
        for connection in self._connections:
            connection.reject_incoming_requests(actor, ACTOR_STOPPED_REASON)

    async def stop(self) -> None:
        """Close all connections, cancel their handlers and wait for them. A handler may call this."""
        connections = [*self._connections]
        for connection in connections:
            connection.begin_shutdown()
        for connection in connections:
            await connection.wait_stopped()


@dataclass(frozen=True, slots=True)
class LocalActorConnectionContext:
    """The identity, request handler and connections of an actor in this process.

    A host actor has one `LocalActorConnectionContext` for itself, and one for each primary or replica that it runs.
    """

    identity: Identity
    request_handler: RequestHandler
    on_crash: UnexpectedErrorCallback
    connections: ConnectionGroup = field(default_factory=ConnectionGroup)
