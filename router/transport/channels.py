"""A client's connections to hosted primaries and replicas. Each is a channel on the one socket to its host."""

from __future__ import annotations

import asyncio
import weakref
from collections import OrderedDict
from collections.abc import Iterator
from functools import partial
from typing import Final, cast

from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.query import Mode, Query
from raylite.router.transport.blocking_pool import BlockingConnectionPool, BorrowedConnection
from raylite.runtime.platform.machine import boottime
from raylite.runtime.stream.blocking import BlockingConnection, BlockingHostConnection, Guest
from raylite.runtime.stream.codec import WireMessage
from raylite.runtime.stream.connection import Connection, ReplyCallback

MAX_OPEN_CHANNELS: Final = 1024
"""The number of channels to hosted actors above which a client closes idle ones.

Each costs a few KB on both sides.
"""
_MAX_CHANNELS_CHECKED_FOR_EVICTION: Final = 8
"""Number of least recently used channels that are considered for closing whenever one opens."""


class HostedActorConnection(Connection):
    """A connection to a primary or replica that runs in a shared host actor.

    It tracks its open transactions, exports and imports, because closing the connection would end them.

    Attributes:
        blocking_pool: The blocking connections to the host, which all its guests share.
        loans: Those of them that threads now use for this guest.
    """

    host_actor = ""
    _last_request_at: float | None = None
    _has_sent_request = False

    def attach_to_host(self, host_actor: str, blocking_pool: BlockingConnectionPool) -> None:
        """Complete a new connection, before its first use."""
        self.host_actor = host_actor
        self.blocking_pool = blocking_pool
        self.guest = Guest(self.peer.actor_name)
        self.loans: set[weakref.ref[BorrowedHostConnection]] = set()
        self._last_query_at: dict[bytes, float] = {}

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
            self.record_transaction_step(message)
        super().send_with_callback(message, on_reply)

    def record_transaction_step(self, query: Query) -> None:
        """Record when an open transaction sent its latest query, on any socket. Any thread may call this."""
        if query.mode in (Mode.COMMIT, Mode.ROLLBACK):
            self._last_query_at.pop(query.transaction, None)
        else:
            self._last_query_at[query.transaction] = boottime()
            if len(self._last_query_at) > limits.MAX_REQUESTS_PER_CONNECTION:  # abandoned ones
                self._last_query_at.pop(next(iter(self._last_query_at.copy())), None)

    def is_in_use(self, opened_at: float, transaction_seconds: float) -> bool:
        """Return whether closing the connection could fail a request, a transaction or a transfer."""
        now = boottime()
        return (
            self.pending_request_count > 0
            or bool(self.loans)
            or (not self._has_sent_request and now < opened_at + limits.CONNECT_TIMEOUT_SECONDS)
            or (
                self._last_request_at is not None
                and now < self._last_request_at + limits.TRANSFER_IDLE_SECONDS
            )
            # A transaction that got no COMMIT or ROLLBACK has ended at its time limit.
            or any(now < at + transaction_seconds for at in self._last_query_at.copy().values())
        )


class BorrowedHostConnection(BorrowedConnection):
    """The use of a host's blocking connection for one guest.

    It ends with the event loop's channel to that guest, because only the loop learns that the guest has moved.
    """

    def __init__(
        self,
        channel: HostedActorConnection,
        pool: BlockingConnectionPool,
        connection: BlockingConnection | None,
    ) -> None:
        super().__init__(pool, connection)
        self._channel = channel
        # A weak reference lets the garbage collector close the socket of an abandoned transaction.
        self._reference = weakref.ref(self, channel.loans.discard)
        channel.loans.add(self._reference)

    def send(self, query: Query, seconds: float) -> None:
        connection = cast("BlockingHostConnection", self._connection or self._dial(seconds))
        channel = self._channel
        if not channel.is_open:  # `abort` may have come before there was a socket to end
            raise Unreachable(channel.guest.actor, "the connection to this actor has closed")
        if query.transaction:
            channel.record_transaction_step(query)
        connection.guest = channel.guest
        connection.send(query, seconds)

    def release(self) -> None:
        super().release()
        self._channel.loans.discard(self._reference)

    def abort(self) -> None:
        """End the connection, unless it has been released. A thread that waits on it gets `NoReply`."""
        try:
            connection = self._unreleased.pop()
        except IndexError:
            return
        self._pool.discard(connection)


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

    def borrow_blocking_socket(self, actor: str) -> BorrowedConnection | None:
        """Lend a blocking connection to a guest that has a channel. Any thread may call this."""
        found = self._open_channels.get(actor)
        if found is None or not found[0].is_open:
            return None
        return found[0].blocking_pool.borrow(partial(BorrowedHostConnection, found[0]))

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

    def _on_channel_closed(self, actor: str, connection: HostedActorConnection) -> None:
        for reference in connection.loans.copy():
            if (loan := reference()) is not None:
                loan.abort()
        if actor in self._open_channels and self._open_channels[actor][0] is connection:
            del self._open_channels[actor]
