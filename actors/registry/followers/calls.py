"""Sends the registry's requests to followers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence

from raylite.actors.registry.supervision.registry_failure import FOLLOWER_PROBE_TIMEOUT_SECONDS
from raylite.protocol import limits
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.replication import messages as m
from raylite.runtime.stream.codec import WireMessage
from raylite.runtime.stream.connection import Connection

SendRequest = Callable[[str, WireMessage], Awaitable[object]]
"""Sends one request to the named actor and returns the response, or raises an `Error`."""


ConnectToActor = Callable[[str], Coroutine[object, object, Connection]]
"""Opens a connection to the named actor, or raises an `Error`."""


class FollowerClient:
    """Sends requests to followers by name. `catalogue_id` is the id of the catalogue's database."""

    def __init__(
        self,
        ask: SendRequest,
        dial: ConnectToActor,
        catalogue_id: str,
        is_lost: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self._is_lost = is_lost
        self._send_request = ask
        self._connect_to_follower = dial
        self._catalogue_id = catalogue_id
        self._connections: dict[str, asyncio.Task[Connection]] = {}

    async def call_on_shared_connection(
        self, follower: str, message: m.CreateLogRequest | m.BootstrapLogRequest
    ) -> object:
        """Send a request over a connection that many databases share. Return the response, or raise an `Error`.

        `CreateLogRequest` and `BootstrapLogRequest` are idempotent, so they are retried on a new connection after a
        failure or timeout.
        """
        shared_dial = self._connections.get(follower)
        if shared_dial is not None:
            try:
                return await (await asyncio.shield(shared_dial)).call(message, limits.CONNECT_TIMEOUT_SECONDS)
            except Error:
                if self._connections.get(follower) is shared_dial:
                    _cancel_dial_or_close_connection(self._connections.pop(follower))
        if follower not in self._connections:
            self._connections[follower] = asyncio.create_task(self._connect_to_follower(follower))
        return await (await asyncio.shield(self._connections[follower])).call(
            message, limits.ACTOR_CALL_TIMEOUT_SECONDS
        )

    def close(self) -> None:
        for dial in self._connections.values():
            _cancel_dial_or_close_connection(dial)

    async def send_request(
        self,
        follower: str,
        message: m.LogStatusRequest
        | m.DeleteDatabaseLogRequest
        | m.FindMissingLogsRequest
        | m.ReadChunksRequest,
    ) -> object:
        """Send a request to the named follower and return its response. Raises an `Error` if the call fails."""
        self._check_not_lost(follower)
        return await self._send_request(follower, message)

    async def dial(self, follower: str) -> Connection:
        self._check_not_lost(follower)
        return await self._connect_to_follower(follower)

    def _check_not_lost(self, follower: str) -> None:
        if self._is_lost(follower):  # Ray lists its node for minutes, and each call would time out
            raise Unreachable(follower, "its node does not respond")

    async def find_responsive_followers(self, followers: Sequence[str]) -> list[str]:
        """Probe the followers, and return the names of those that respond."""
        probes = (
            asyncio.wait_for(
                self.send_request(one, m.LogStatusRequest(self._catalogue_id)), FOLLOWER_PROBE_TIMEOUT_SECONDS
            )
            for one in followers
        )
        answers = await asyncio.gather(*probes, return_exceptions=True)
        return [
            one
            for one, answer in zip(followers, answers, strict=True)
            if not isinstance(answer, BaseException)
        ]


def _cancel_dial_or_close_connection(dial: asyncio.Task[Connection]) -> None:
    if not dial.done():
        dial.cancel()
    elif not dial.cancelled() and dial.exception() is None:
        dial.result().close()
