"""Sends the registry's requests to followers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence

from raylite.actors.core import messages as m
from raylite.actors.registry.supervision.supervisor import PROBE_SECONDS
from raylite.actors.stream.codec import Payload
from raylite.actors.stream.connection import Connection
from raylite.policies import limits
from raylite.policies.errors import Error
from raylite.policies.quorum import Member

SendRequest = Callable[[str, Payload], Awaitable[object]]
"""Sends one request to the named actor and returns the response, or raises an `Error`."""


Dial = Callable[[str], Coroutine[object, object, Connection]]
"""Opens a connection to the named actor, or raises an `Error`."""


class FollowerClient:
    """Sends requests to followers by name. `catalogue_id` is the id of the catalogue's database."""

    def __init__(self, ask: SendRequest, dial: Dial, catalogue_id: str) -> None:
        self._ask, self._dial, self._catalogue_id = ask, dial, catalogue_id
        self._shared_connections: dict[str, asyncio.Task[Connection]] = {}

    async def call_on_shared_connection(self, follower: str, message: m.Join | m.Bootstrap) -> object:
        """Send a request over a connection that many databases share. Return the response, or raise an `Error`.

        `Join` and `Bootstrap` are idempotent, so they are retried on a new connection after a failure or timeout.
        """
        shared_dial = self._shared_connections.get(follower)
        if shared_dial is not None:
            try:
                return await (await asyncio.shield(shared_dial)).call(message, limits.CONNECT_SECONDS)
            except Error:
                if self._shared_connections.get(follower) is shared_dial:
                    _close_dial(self._shared_connections.pop(follower))
        if follower not in self._shared_connections:
            self._shared_connections[follower] = asyncio.create_task(self._dial(follower))
        return await (await asyncio.shield(self._shared_connections[follower])).call(
            message, limits.CALL_SECONDS
        )

    def close(self) -> None:
        """Close the shared connections."""
        for dial in self._shared_connections.values():
            _close_dial(dial)

    async def ask(self, follower: str, message: m.InspectLog | m.Drop | m.CheckLogs | m.ReadChunks) -> object:
        """Send a request and return the response, or raise an `Error`."""
        return await self._ask(follower, message)

    async def inspect(self, database_id: str, member: Member) -> object:
        """Return the state of a database's log on one member, or raise an `Error`."""
        return await self.ask(member.follower, m.InspectLog(database_id))

    async def responding(self, followers: Sequence[str]) -> list[str]:
        """Probe the followers, and return the names of those that respond."""
        probes = (
            asyncio.wait_for(self.ask(one, m.InspectLog(self._catalogue_id)), PROBE_SECONDS)
            for one in followers
        )
        answers = await asyncio.gather(*probes, return_exceptions=True)
        return [
            one
            for one, answer in zip(followers, answers, strict=True)
            if not isinstance(answer, BaseException)
        ]


def _close_dial(dial: asyncio.Task[Connection]) -> None:
    if not dial.done():
        dial.cancel()
    elif not dial.cancelled() and dial.exception() is None:
        dial.result().close()
