"""The multiplexed sockets that one process has opened, one for each peer process."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Protocol

from raylite.actors.stream.connection import WriteBatcher
from raylite.actors.stream.handshake import Endpoint, Identity, TlsContexts
from raylite.actors.stream.server import RegionDelay, connect_trunk
from raylite.actors.stream.trunk import Trunk
from raylite.policies.errors import Error, Unreachable

FAILED_DIAL_SECONDS: Final = 0.25
"""How long a failure to connect is cached, so that many callers of a dead process cause few address lookups."""
_SHUTTING_DOWN_REASON: Final = "the calling process is shutting down"


class RoundTripLog(Protocol):
    """Keeps the round-trip times to other processes."""

    def record(self, actor: str, round_trip_ms: float) -> None:
        """Record one measured round-trip time to `actor`."""

    def forget(self, actor: str) -> None:
        """Discard the round-trip times that were recorded for `actor`."""


class TrunkPool:
    """Opens and caches one multiplexed socket for each peer process, on demand.

    Concurrent callers share one attempt to connect, which continues if a caller is cancelled.

    Args:
        identity: This process.
        locate: Returns the current endpoint of a process, or raises `Unreachable`.
        cork: Batches the writes of all connections on these sockets.
        tls: The TLS contexts, if any.
        distance: The simulated delay between regions, if any.
        round_trips: Gets the round-trip times under the name of each process.
    """

    def __init__(
        self, identity: Identity, locate: Callable[[str], Awaitable[Endpoint]], cork: WriteBatcher, *,
        tls: TlsContexts | None = None, distance: RegionDelay | None = None, round_trips: RoundTripLog | None = None,
    ) -> None:  # fmt: skip
        self._locate_process, self._round_trips = locate, round_trips
        self._connect = partial(connect_trunk, identity, tls=tls, distance=distance, cork=cork)
        self._trunks_by_endpoint: dict[Endpoint, Trunk] = {}
        self._trunks_by_name: dict[str, Trunk] = {}
        self._dial_tasks: dict[str | Endpoint, asyncio.Task[Trunk | Error]] = {}
        self._is_stopped = False

    async def trunk_to_process(self, name: str) -> Trunk:
        """Return the multiplexed socket to the named follower or host, connecting if needed. Raise as `connect`."""
        trunk = self._trunks_by_name.get(name)
        return trunk if trunk is not None and trunk.is_open else await self._await_shared_dial(name)

    async def trunk_to_endpoint(self, endpoint: Endpoint) -> Trunk:
        """Return the multiplexed socket to the process that serves an endpoint. Raise as `connect`."""
        process = endpoint.process_endpoint()
        trunk = self._trunks_by_endpoint.get(process)
        return trunk if trunk is not None and trunk.is_open else await self._await_shared_dial(process)

    async def stop(self) -> None:
        """Close all sockets of the pool, and refuse to open new ones."""
        self._is_stopped = True
        dials, trunks = [*self._dial_tasks.values()], [*self._trunks_by_endpoint.values()]
        for dial in dials:
            dial.cancel()
        for trunk in trunks:
            trunk.close()
        await asyncio.gather(*dials, return_exceptions=True)
        for trunk in trunks:
            await trunk.wait_closed()

    async def _await_shared_dial(self, process: str | Endpoint) -> Trunk:
        if self._is_stopped:
            raise Unreachable(str(process), _SHUTTING_DOWN_REASON)
        dial = self._dial_tasks.get(process)
        if dial is None:
            dial = self._dial_tasks[process] = asyncio.create_task(self._dial(process))
            dial.add_done_callback(partial(self._dialled, process))
        if not dial.done():
            await asyncio.wait([dial])
        result = Unreachable(str(process), _SHUTTING_DOWN_REASON) if dial.cancelled() else dial.result()
        if isinstance(result, Error):
            raise copy.copy(result)  # a shared exception would collect the tracebacks of all callers
        return result

    async def _dial(self, process: str | Endpoint) -> Trunk | Error:
        try:
            if isinstance(process, str):
                return await self.trunk_to_endpoint(await self._locate_process(process))
            trunk = await self._connect(process)
        except Error as error:
            return error
        self._trunks_by_endpoint[process] = self._trunks_by_name[process.actor] = trunk
        trunk.on_closed(partial(self._on_trunk_closed, process, trunk))
        trunk.start_pinging(partial(self._round_trips.record, process.actor) if self._round_trips else None)
        return trunk

    def _dialled(self, process: str | Endpoint, dial: asyncio.Task[Trunk | Error]) -> None:
        if not dial.cancelled() and dial.exception() is None and isinstance(dial.result(), Error):
            asyncio.get_running_loop().call_later(FAILED_DIAL_SECONDS, self._dial_tasks.pop, process)
        else:
            del self._dial_tasks[process]

    def _on_trunk_closed(self, process: Endpoint, trunk: Trunk) -> None:
        if self._trunks_by_endpoint.get(process) is trunk:
            del self._trunks_by_endpoint[process]
        if self._trunks_by_name.get(process.actor) is trunk:
            del self._trunks_by_name[process.actor]
            if self._round_trips is not None:
                self._round_trips.forget(process.actor)
