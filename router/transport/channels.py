"""A client's connections to hosted primaries and replicas. Each is a channel on the one socket to its host."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterator
from typing import Final

from raylite.protocol import limits
from raylite.protocol.query import Mode, Query
from raylite.runtime.platform.machine import boottime
from raylite.runtime.stream.codec import WireMessage
from raylite.runtime.stream.connection import Connection, ReplyCallback

MAX_OPEN_CHANNELS: Final = 1024
"""The number of channels to hosted actors above which a client closes idle ones.

Each costs a few KB on both sides, and a round trip to reopen.
"""
_MAX_CHANNELS_CHECKED_FOR_EVICTION: Final = 8
"""Number of least recently used channels that are considered for closing whenever one opens."""


class HostedActorConnection(Connection):
    """A connection to a primary or replica that runs in a shared host actor.

    It tracks its open transactions, exports and imports, because closing the connection would end them.
    """

    host_actor = ""
    _last_query_at: dict[bytes, float] | None = None
    """When each open transaction sent its latest query."""
    _last_request_at: float | None = None
    _has_sent_request = False

    def send_with_callback(
        self, message: WireMessage, on_reply: ReplyCallback | asyncio.Future[WireMessage | None]
    ) -> None:
        """Send a request, and pass its reply to `on_reply`.

        Also record any transaction, export, import or cursor activity, which `is_in_use` checks.
        """
        self._has_sent_request = True
        if not isinstance(message, Query):
            self._last_request_at = boottime()
        elif message.transaction:
            self._last_query_at = self._last_query_at or {}
            if message.mode in (Mode.COMMIT, Mode.ROLLBACK):
                self._last_query_at.pop(message.transaction, None)
            else:
                self._last_query_at[message.transaction] = boottime()
                if len(self._last_query_at) > limits.MAX_REQUESTS_PER_CONNECTION:  # abandoned ones
                    del self._last_query_at[next(iter(self._last_query_at))]
        super().send_with_callback(message, on_reply)

    def is_in_use(self, opened_at: float, transaction_seconds: float) -> bool:
        """Return whether closing the connection could fail a request, a transaction or a transfer."""
        now = boottime()
        return (
            self.pending_request_count > 0
            or (not self._has_sent_request and now < opened_at + limits.CONNECT_TIMEOUT_SECONDS)
            or (
                self._last_request_at is not None
                and now < self._last_request_at + limits.TRANSFER_IDLE_SECONDS
            )
            # A transaction that got no COMMIT or ROLLBACK has ended at its time limit.
            or any(now < at + transaction_seconds for at in (self._last_query_at or {}).values())
        )


class MultiplexedChannelCache:
    """A client's open channels (multiplexed connections) to hosted primaries and replicas, by actor name.

    Beyond `MAX_OPEN_CHANNELS`, it closes the least recently used idle ones.
    """

    def __init__(self, transaction_seconds: float) -> None:
        self._transaction_timeout_seconds = transaction_seconds
        self._open_channels: OrderedDict[str, tuple[HostedActorConnection, float]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._open_channels)

    def __iter__(self) -> Iterator[Connection]:
        return (connection for connection, _ in self._open_channels.values())

    def get(self, actor: str) -> Connection | None:
        """Return the open channel to a hosted primary or replica, if any."""
        found = self._open_channels.get(actor)
        if found is None or not found[0].is_open:
            return None
        self._open_channels.move_to_end(actor)
        return found[0]

    def add(self, actor: str, connection: HostedActorConnection) -> None:
        """Cache a new channel to an actor until it closes. If too many are open, close old idle ones."""
        self._open_channels[actor] = connection, boottime()
        self._open_channels.move_to_end(actor)
        connection.on_closed(lambda _: self._on_channel_closed(actor, connection))
        for _ in range(_MAX_CHANNELS_CHECKED_FOR_EVICTION):
            if len(self._open_channels) <= MAX_OPEN_CHANNELS:
                break
            name, (oldest, opened_at) = next(iter(self._open_channels.items()))
            if oldest.is_in_use(opened_at, self._transaction_timeout_seconds):
                self._open_channels.move_to_end(name)
            else:
                del self._open_channels[name]
                oldest.close()

    def _on_channel_closed(self, actor: str, connection: Connection) -> None:
        if actor in self._open_channels and self._open_channels[actor][0] is connection:
            del self._open_channels[actor]
