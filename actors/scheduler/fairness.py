"""Limits that the databases of a process share, and that no single database can use up. For the event loop only."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raylite.actors.scheduler.request import SEE_QUERIES_COMMAND_HINT
from raylite.protocol.errors import Overloaded

MAX_HOST_QUERIES_IN_FLIGHT: Final = 16_384
"""The most queries in flight in one host. Half of the limit is reserved for databases with few queries in flight."""
RESERVED_QUERY_SLOTS_PER_DATABASE: Final = 8
"""Queries that a hosted database may have in flight even when its host has used half of `MAX_HOST_QUERIES_IN_FLIGHT`.

The reserved half is enough for 1,000 databases.
"""

SlotAvailableCallback = Callable[[], None]
"""A callback that tells a waiting database to try `FairSemaphore.try_acquire` again.

It also identifies the database.
"""


class AdmissionControl:
    """Limits the queries in flight in one process.

    Attributes:
        queries_in_flight: The number of queries in flight. A database adds each query that it admits, and subtracts it
            later.
    """

    def __init__(self, limit: int) -> None:
        self._max_queries_in_flight = limit
        self.queries_in_flight = 0

    def raise_if_too_many_queries(self, database: str, own: int) -> None:
        """Raise `Overloaded` if a database may not start another query. `own` counts its queries in flight."""
        limit = (
            self._max_queries_in_flight
            if own < RESERVED_QUERY_SLOTS_PER_DATABASE
            else self._max_queries_in_flight // 2
        )
        if self.queries_in_flight >= limit:
            what = (
                f"the host of database {database!r} has reached its limit of {limit:,} queries in flight, "
                f"and {own:,} of them belong to this database"
            )
            raise Overloaded(what, limit, SEE_QUERIES_COMMAND_HINT)


class FairSemaphore:
    """A counting semaphore that databases share.

    A free slot goes to the longest-waiting database that holds none. If every waiting database holds a
    slot, it goes to the one that has waited longest.

    Args:
        limit: The number of slots.
        further_limit: A database that holds a slot gets another only while fewer than this are in use.
    """

    def __init__(self, limit: int, further_limit: int) -> None:
        self._total_slot_count = limit
        self._extra_grant_limit = further_limit
        self._slots_by_holder: dict[SlotAvailableCallback, int] = {}
        self._used_slot_count = 0
        self._waiter_callbacks: dict[SlotAvailableCallback, None] = {}
        self._reserved_waiters: set[SlotAvailableCallback] = set()

    def try_acquire(self, holder: SlotAvailableCallback) -> bool:
        """Take a slot for the database that the callback `holder` identifies, and return whether it got one.

        If not, `holder` is called once a slot is reserved for it, and must call this method again to take it.
        """
        if holder in self._reserved_waiters:
            self._reserved_waiters.remove(holder)
        elif self._has_free_slot(holder):
            self._grant_slot(holder)
        else:
            self._waiter_callbacks[holder] = None
            return False
        return True

    def release(self, holder: SlotAvailableCallback) -> None:
        """Release one of the holder's slots, and offer free slots to waiting databases."""
        self._used_slot_count -= 1
        if remaining := self._slots_by_holder.pop(holder) - 1:
            self._slots_by_holder[holder] = remaining
        while self._waiter_callbacks:
            first = next((one for one in self._waiter_callbacks if one not in self._slots_by_holder), None)
            first = first or next(
                (one for one in self._waiter_callbacks if one not in self._reserved_waiters), None
            )
            if first is None or not self._has_free_slot(first):
                break
            self._grant_slot(first)
            self._reserved_waiters.add(first)
            asyncio.get_running_loop().call_soon(self._notify_waiter_of_reserved_slot, first)

    def cancel_wait(self, holder: SlotAvailableCallback) -> None:
        self._waiter_callbacks.pop(holder, None)

    def _has_free_slot(self, holder: SlotAvailableCallback) -> bool:
        return self._used_slot_count < (
            self._extra_grant_limit if holder in self._slots_by_holder else self._total_slot_count
        )

    def _grant_slot(self, holder: SlotAvailableCallback) -> None:
        self._waiter_callbacks.pop(holder, None)
        self._slots_by_holder[holder] = self._slots_by_holder.get(holder, 0) + 1
        self._used_slot_count += 1

    def _notify_waiter_of_reserved_slot(self, holder: SlotAvailableCallback) -> None:
        try:
            holder()
        finally:
            if holder in self._reserved_waiters:  # its request has timed out
                self._reserved_waiters.remove(holder)
                self.release(holder)
