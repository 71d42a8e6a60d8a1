"""The multiplexed sockets that one process has opened, one for each peer process."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Protocol

from raylite.protocol.errors import Error, Unreachable
from raylite.runtime.stream.connection import WriteBatcher
from raylite.runtime.stream.handshake import Endpoint, Identity, TlsContexts
from raylite.runtime.stream.multiplexed_socket import MultiplexedSocket
from raylite.runtime.stream.server import RegionDelayFunction, connect_multiplexed_socket

DIAL_ERROR_CACHE_SECONDS: Final = 0.25
"""How long a failure to connect is cached, so that many callers of a dead process cause few address lookups."""
_SHUTTING_DOWN_REASON: Final = "the calling process is shutting down"


class RoundTripTimeRecorder(Protocol):
    """Keeps the round-trip times to other processes."""

    def record_round_trip(self, actor: str, round_trip_ms: float) -> None:
        """Record one measured round-trip time to `actor`."""

    def discard_round_trips(self, actor: str) -> None:
        """Discard the round-trip times that were recorded for `actor`."""


class MultiplexedSocketPool:
    """Opens and caches one multiplexed socket for each peer process, on demand.

    Concurrent callers share one attempt to connect, which continues if a caller is cancelled.

    Args:
        identity: This process.
        locate: Returns the current endpoint of a process, or raises `Unreachable`.
        write_batcher: Batches the writes of all connections on these sockets.
        tls: The TLS contexts, if any.
        distance: The simulated delay between regions, if any.
        round_trips: Gets the round-trip times under the name of each process.
    """

    def __init__(
        self, identity: Identity, locate: Callable[[str], Awaitable[Endpoint]], write_batcher: WriteBatcher, *,
        tls: TlsContexts | None = None, distance: RegionDelayFunction | None = None,
        round_trips: RoundTripTimeRecorder | None = None,
    ) -> None:  # fmt: skip
        self._look_up_endpoint = locate
        self._round_trip_recorder = round_trips
        self._connect = partial(
            connect_multiplexed_socket, identity, tls=tls, distance=distance, write_batcher=write_batcher
        )
        self._by_endpoint: dict[Endpoint, MultiplexedSocket] = {}
        self._by_process: dict[str, MultiplexedSocket] = {}
        self._dial_tasks: dict[str | Endpoint, asyncio.Task[MultiplexedSocket | Error]] = {}
        self._is_stopped = False

    async def socket_to_process(self, name: str) -> MultiplexedSocket:
        """Return the multiplexed socket to the process of the named follower or host actor, connecting if needed.

        Raises `Unauthorized` if the peer has another key, and `Unreachable` if connecting fails.
        """
        shared_socket = self._by_process.get(name)
        return (
            shared_socket
            if shared_socket is not None and shared_socket.is_open
            else await self._await_shared_dial_task(name)
        )

    async def socket_to_endpoint(self, endpoint: Endpoint) -> MultiplexedSocket:
        """Return the multiplexed socket to the process that serves an endpoint, connecting if needed.

        Raises `Unauthorized` if the peer has another key, and `Unreachable` if connecting fails.
        """
        process = endpoint.listening_process_endpoint()
        shared_socket = self._by_endpoint.get(process)
        return (
            shared_socket
            if shared_socket is not None and shared_socket.is_open
            else await self._await_shared_dial_task(process)
        )

    def endpoint_of(self, shared_socket: MultiplexedSocket) -> Endpoint:
        """Return the endpoint of an open socket of this pool."""
        return next(endpoint for endpoint, one in self._by_endpoint.items() if one is shared_socket)

    async def stop(self) -> None:
        """Close all sockets of the pool, and refuse to open new ones."""
        self._is_stopped = True
        dials = [*self._dial_tasks.values()]
        shared_sockets = [*self._by_endpoint.values()]
        for dial in dials:
            dial.cancel()
        for shared_socket in shared_sockets:
            shared_socket.close()
        await asyncio.gather(*dials, return_exceptions=True)
        for shared_socket in shared_sockets:
            await shared_socket.wait_closed()

    async def _await_shared_dial_task(self, process: str | Endpoint) -> MultiplexedSocket:
        if self._is_stopped:
            raise Unreachable(str(process), _SHUTTING_DOWN_REASON)
        dial = self._dial_tasks.get(process)
        if dial is None:
            dial = self._dial_tasks[process] = asyncio.create_task(self._dial(process))
            dial.add_done_callback(partial(self._on_dial_finished, process))
        if not dial.done():
            await asyncio.wait([dial])
        result = Unreachable(str(process), _SHUTTING_DOWN_REASON) if dial.cancelled() else dial.result()
        if isinstance(result, Error):
            raise copy.copy(result)  # a shared exception would collect the tracebacks of all callers
        return result

    async def _dial(self, process: str | Endpoint) -> MultiplexedSocket | Error:
        try:
            if isinstance(process, str):
                return await self.socket_to_endpoint(await self._look_up_endpoint(process))
            shared_socket = await self._connect(process)
        except Error as error:
            return error
        self._by_endpoint[process] = self._by_process[process.actor] = shared_socket
        shared_socket.on_closed(partial(self._on_socket_closed, process, shared_socket))
        shared_socket.start_pinging(
            partial(self._round_trip_recorder.record_round_trip, process.actor)
            if self._round_trip_recorder
            else None
        )
        return shared_socket

    def _on_dial_finished(
        self, process: str | Endpoint, dial: asyncio.Task[MultiplexedSocket | Error]
    ) -> None:
        if not dial.cancelled() and dial.exception() is None and isinstance(dial.result(), Error):
            asyncio.get_running_loop().call_later(DIAL_ERROR_CACHE_SECONDS, self._dial_tasks.pop, process)
        else:
            del self._dial_tasks[process]

    def _on_socket_closed(self, process: Endpoint, shared_socket: MultiplexedSocket) -> None:
        if self._by_endpoint.get(process) is shared_socket:
            del self._by_endpoint[process]
        if self._by_process.get(process.actor) is shared_socket:
            del self._by_process[process.actor]
            if self._round_trip_recorder is not None:
                self._round_trip_recorder.discard_round_trips(process.actor)
