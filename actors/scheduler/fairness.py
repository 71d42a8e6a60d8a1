"""Limits that the databases of a process share, and that no single database can use up. For the event loop only."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raylite.actors.scheduler.request import SEE_QUERIES_ADVICE
from raylite.policies.errors import Overloaded

HOST_QUERIES: Final = 16_384
"""The most queries in flight in one host. Half of the limit is reserved for databases with few queries in flight."""
RESERVED_QUERIES_PER_GUEST: Final = 8
"""Queries that a hosted database may have in flight even when its host has used half of `HOST_QUERIES`.

The reserved half is enough for 1,000 databases.
"""

SlotHolderCallback = Callable[[], None]
"""A callback that tells a waiting database to try `FairSemaphore.take` again. It also identifies the database."""


class AdmissionControl:
    """Limits the queries in flight in one process.

    Attributes:
        queries_in_flight: The number of queries in flight. A database adds each query that it admits, and subtracts it
            later.
    """

    def __init__(self, limit: int) -> None:
        self._limit, self.queries_in_flight = limit, 0

    def check(self, database: str, own: int) -> None:
        """Raise `Overloaded` unless a database with `own` queries in flight may start another."""
        limit = self._limit if own < RESERVED_QUERIES_PER_GUEST else self._limit // 2
        if self.queries_in_flight >= limit:
            what = (
                f"the host of database {database!r} has reached its limit of {limit:,} queries in flight, "
                f"and {own:,} of them belong to this database"
            )
            raise Overloaded(what, limit, SEE_QUERIES_ADVICE)


class FairSemaphore:
    """A counting semaphore that databases share in FIFO order. Databases that hold no slot have priority.

    Args:
        limit: The number of slots.
        further_limit: A database that holds a slot gets another only while fewer than this are in use.
    """

    def __init__(self, limit: int, further_limit: int) -> None:
        self._limit, self._extra_slot_limit = limit, further_limit
        self._held: dict[SlotHolderCallback, int] = {}
        self._used_slots = 0
        self._waiting: dict[SlotHolderCallback, None] = {}
        self._holders_with_offer: set[SlotHolderCallback] = set()

    def take(self, holder: SlotHolderCallback) -> bool:
        """Take a slot and return True, or return False and call `holder` later, when a slot is reserved for it."""
        if holder in self._holders_with_offer:
            self._holders_with_offer.remove(holder)
        elif self._has_free_slot(holder):
            self._add(holder)
        else:
            self._waiting[holder] = None
            return False
        return True

    def release(self, holder: SlotHolderCallback) -> None:
        """Release one of the holder's slots, and offer free slots to waiting databases."""
        self._used_slots -= 1
        if remaining := self._held.pop(holder) - 1:
            self._held[holder] = remaining
        while self._waiting:
            first = next((one for one in self._waiting if one not in self._held), None)
            first = first or next((one for one in self._waiting if one not in self._holders_with_offer), None)
            if first is None or not self._has_free_slot(first):
                break
            self._add(first)
            self._holders_with_offer.add(first)
            asyncio.get_running_loop().call_soon(self._offer_slot, first)

    def cancel_wait(self, holder: SlotHolderCallback) -> None:
        """Stop waiting for a slot."""
        self._waiting.pop(holder, None)

    def _has_free_slot(self, holder: SlotHolderCallback) -> bool:
        return self._used_slots < (self._extra_slot_limit if holder in self._held else self._limit)

    def _add(self, holder: SlotHolderCallback) -> None:
        self._waiting.pop(holder, None)
        self._held[holder] = self._held.get(holder, 0) + 1
        self._used_slots += 1

    def _offer_slot(self, holder: SlotHolderCallback) -> None:
        try:
            holder()
        finally:
            if holder in self._holders_with_offer:  # its request has timed out
                self._holders_with_offer.remove(holder)
                self.release(holder)
