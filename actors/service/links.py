"""Long-lived connections from one actor to another. Each attempt to connect looks the actor's name up again."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raylite.actors.service.service import ActorService
from raylite.policies.backoff import Backoff
from raylite.protocol.errors import Error, Unreachable
from raylite.runtime.platform.machine import boottime, describe_exception
from raylite.runtime.platform.retry import back_off
from raylite.runtime.stream.codec import WireMessage
from raylite.runtime.stream.connection import Connection, ReplyCallback, RequestHandler

RECONNECT_BACKOFF = Backoff(0.05, 1.0)
"""Delays between a link's attempts to connect."""


class ReconnectingActorLink:
    """A connection to one actor, which is opened again whenever it closes.

    Args:
        service: The local actor.
        actor: The name of the remote actor.
        on_up: Called with each new connection.
        on_down: Called when that connection has closed.
        handler: Serves the remote actor's requests.
        on_demand: Whether each attempt to connect, after the first, waits for `trigger_reconnect_attempt`.
        backoff: The delays between attempts. If given, they also grow when a connection closes at once.
        is_lazy: Whether the first attempt waits for `start`.
    """

    def __init__(
        self,
        service: ActorService,
        actor: str,
        *,
        on_up: Callable[[Connection], None],
        on_down: Callable[[], None],
        handler: RequestHandler,
        on_demand: bool = False,
        backoff: Backoff | None = None,
        is_lazy: bool = False,
    ) -> None:
        self._backoff = backoff
        self._connect_requested = asyncio.Event() if on_demand else None
        self.remote_actor_name = actor
        self.connection: Connection | None = None
        self.last_error = ""
        self._local_actor = service
        self._on_connected = on_up
        self._on_disconnected = on_down
        self._request_handler = handler
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False
        if not is_lazy:
            self.start()

    def start(self) -> bool:
        """Start to connect, unless that has happened. Return whether this call started it."""
        if self._task is not None or self._is_closed:
            return False
        self._task = self._local_actor.spawn(self._run_reconnect_loop())
        return True

    def trigger_reconnect_attempt(self) -> None:
        """Trigger one attempt to reconnect, if the link was created with `on_demand` and is disconnected."""
        if self._connect_requested is not None and (self.connection is None or not self.connection.is_open):
            self._connect_requested.set()

    def send_request_if_connected(self, message: WireMessage, on_reply: ReplyCallback) -> None:
        """Send a request, whose response goes to `on_reply` later. Without a connection, drop it silently."""
        if self.connection is not None:
            self.connection.send_with_callback(message, on_reply)

    def close(self) -> None:
        """Close the connection and stop dialling."""
        self._is_closed = True
        if self._task is not None:
            self._task.cancel()
        if self.connection is not None:
            self.connection.close()

    async def _run_reconnect_loop(self) -> None:
        failures = 0
        while True:
            try:
                self.connection = await self._local_actor.dial(self.remote_actor_name, self._request_handler)
            except (Error, TimeoutError, OSError) as error:  # another system may listen at the address by now
                # Without the actor's name, a host's status can list the guests with one cause together.
                self.last_error = (
                    error.reason if isinstance(error, Unreachable) else describe_exception(error)
                )
                await self._pause_before_reconnect(failures)
                failures += 1
                continue
            since, self.last_error = boottime(), ""
            if self._connect_requested is not None:
                self._connect_requested.clear()
            self._on_connected(self.connection)
            try:
                await self.connection.close_reason_future
            finally:
                self.connection.close()  # a service that stops need not end its process
            self.connection = None
            self._on_disconnected()
            # An actor that closes so soon is running but not ready, and would reject an immediate retry too.
            if boottime() - since < RECONNECT_BACKOFF.max_delay_seconds:
                await self._pause_before_reconnect(failures if self._backoff else 0)
                failures = failures + 1 if self._backoff else 0
            else:
                failures = 0
                await self._wait_for_connect_request()

    async def _pause_before_reconnect(self, failures: int) -> None:
        await back_off(self._backoff or RECONNECT_BACKOFF, failures)
        await self._wait_for_connect_request()

    async def _wait_for_connect_request(self) -> None:
        if self._connect_requested is not None:
            await self._connect_requested.wait()
            self._connect_requested.clear()
