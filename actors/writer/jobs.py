"""A request for the primary's writer, and the interactive transaction that it may belong to."""

from __future__ import annotations

import asyncio
import enum
import math
from collections.abc import Callable
from typing import Final

from raylite.actors.scheduler.request import Request
from raylite.actors.sqlite.authorizer import keeps_compiled
from raylite.actors.stream.connection import Connection
from raylite.actors.writer.file import PrimaryFile, Ran
from raylite.policies.errors import Error
from raylite.policies.features.calls import Call
from raylite.policies.query import Mode, Query

FileJob = Callable[[PrimaryFile, float, Error | None], Ran]
"""Work other than a query, such as an import. It gets the file, the seconds left, and why it may not write, if so."""


class TransactionState(enum.IntEnum):
    """The state of an interactive transaction."""

    BUSY = enum.auto()
    """One of its queries is queued or running."""
    IDLE = enum.auto()
    """It holds the writer and waits for the client's next query."""
    ENDED = enum.auto()


class Transaction:
    """An interactive transaction.

    Attributes:
        caller: The connection on which the transaction began. The transaction ends when that connection closes.
        first: The first query, as `raylite queries` shows it.
        request: The newest request.
        ends_at: When the transaction times out. The clock starts when the transaction gets the writer.
        idle_until: When the transaction times out unless its next query has arrived.
        timer: Fires no later than the timeout of an idle transaction. It is kept between steps.
        is_small: Whether the transaction has run only a few point statements, so that its commit is short too.
        reason: Why the transaction ended or must end, or "".
    """

    def __init__(self, name: str, caller: Connection | None, first: Query, request: WriteRequest) -> None:
        self.name, self.caller, self.first, self.request = name, caller, first, request
        self.state = TransactionState.BUSY
        self.ends_at = self.idle_until = math.inf
        self.timer: asyncio.TimerHandle | None = None
        self.reason = ""
        self.is_small = True


_GROUP_MODES: Final = (Mode.RUN, Mode.BATCH)


class WriteRequest(Request):
    """A request that needs the writer's connection.

    Attributes:
        job: Runs instead of the query, if set.
        is_call: Whether the query is a `Call`. Calls form groups only with each other.
        may_group: Whether the request may share a SQLite transaction with other requests.
        gather_until: Until when the request may wait for others to join its group.
    """

    __slots__ = ("gather_until", "is_call", "job", "may_group", "transaction")

    def __init__(self, query: Query, arrived: float, seconds: float, job: FileJob | None = None) -> None:
        super().__init__(query, arrived, seconds)
        self.job, self.gather_until, self.is_call = job, 0.0, type(query) is Call
        self.transaction: Transaction | None = None
        # A retry runs alone, so that two attempts at one write are never in the same group.
        self.may_group = (
            query.mode in _GROUP_MODES
            and not (query.transaction or query.repeated)
            and (self.is_call or all(keeps_compiled(one.sql) for one in query.statements))
        )
