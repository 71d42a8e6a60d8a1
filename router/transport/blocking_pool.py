"""The blocking connections that a client's threads borrow to query one dedicated actor or host."""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable

from raylite.protocol import limits
from raylite.protocol.query import Answer, Failure, Query
from raylite.runtime.stream.blocking import BlockingConnection

LoanFactory = Callable[["BlockingConnectionPool", BlockingConnection | None], "BorrowedConnection"]


class BlockingConnectionPool:
    """Lends blocking connections to one process. Any thread may use it.

    The pool lives as long as the event loop's connection to the process, because only the pings on that connection
    detect a dead peer. It takes no lock, because a finalizer can use it at any point.
    """

    def __init__(self, connect: Callable[[float], BlockingConnection]) -> None:
        self._connect = connect
        self._idle: deque[BlockingConnection] = deque()
        self._connections: set[weakref.ref[BlockingConnection]] = set()
        self._is_closed = False

    def borrow(self, lend: LoanFactory | None = None) -> BorrowedConnection | None:
        """Return a connection, which dials on first use, or None if too many are in use."""
        try:
            connection = self._idle.pop()
        except IndexError:
            if len(self._connections) >= limits.MAX_BLOCKING_SOCKETS:
                return None
            connection = None
        return (lend or BorrowedConnection)(self, connection)

    def dial(self, seconds: float) -> BlockingConnection:
        """Open another connection."""
        connection = self._connect(min(seconds, limits.BLOCKING_SOCKET_READ_TIMEOUT_SECONDS))
        self._connections.add(weakref.ref(connection, self._connections.discard))
        if self._is_closed:
            connection.shut_down()
        return connection

    def give_back(self, connection: BlockingConnection) -> None:
        """Keep a connection for the next query, unless a response may still arrive on it."""
        if connection.is_idle:
            self._idle.append(connection)
        else:
            self.discard(connection)
        if self._is_closed:
            self.close()

    def discard(self, connection: BlockingConnection) -> None:
        """End a borrowed connection, which makes room for another."""
        connection.shut_down()
        self._connections.discard(weakref.ref(connection))

    def close(self) -> None:
        """End all connections. A thread that waits for a response gets `NoReply` at once."""
        self._is_closed = True
        for reference in self._connections.copy():
            if (connection := reference()) is not None:
                connection.shut_down()
        self._idle.clear()


class BorrowedConnection:
    """The use of a pooled connection for one query. Implements `BlockingSocket`."""

    def __init__(self, pool: BlockingConnectionPool, connection: BlockingConnection | None) -> None:
        self._pool = pool
        self._connection = connection
        self._unreleased = [connection] if connection else []  # `pop` is atomic

    def send(self, query: Query, seconds: float) -> None:
        """Send the query, and dial first if necessary."""
        (self._connection or self._dial(seconds)).send(query, seconds)

    def _dial(self, seconds: float) -> BlockingConnection:
        connection = self._connection = self._pool.dial(seconds)
        self._unreleased.append(connection)
        return connection

    def receive(self, seconds: float) -> Answer | Failure | None:
        """Return the response, or None if it has not arrived within `seconds`."""
        assert self._connection is not None, "the query was sent"
        return self._connection.receive(seconds)

    def release(self) -> None:
        """Return the connection to the pool. Safe to repeat."""
        try:
            connection = self._unreleased.pop()
        except IndexError:
            return
        self._pool.give_back(connection)
