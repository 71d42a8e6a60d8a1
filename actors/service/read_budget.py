"""Limits the log that the primaries of one process request from followers at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

BUDGET_BYTES: Final = 8 << 20
MIN_READ_BYTES: Final = 32 << 10
MAX_CONCURRENT_TAKEOVER_READS: Final = 32


class LogReadBudget:
    """Makes reads smaller while many are in flight.

    The replies of a follower share one socket, and arrive interleaved. If a restarted host asked for the full size for
    each database, all replies would be late together, and every retry would add as much again.

    A reply has at least one log chunk, however large, so `takeover_slots` limits the number of reads too. Uploads and
    catch-up have slots of their own.
    """

    def __init__(self) -> None:
        self._reserved_bytes = 0
        self.takeover_slots = asyncio.Semaphore(MAX_CONCURRENT_TAKEOVER_READS)

    @contextmanager
    def reserve(self, wanted_bytes: int) -> Iterator[int]:
        """Yield the size to ask for."""
        size = min(wanted_bytes, max(MIN_READ_BYTES, (BUDGET_BYTES - self._reserved_bytes) // 2))
        self._reserved_bytes += size
        try:
            yield size
        finally:
            self._reserved_bytes -= size
