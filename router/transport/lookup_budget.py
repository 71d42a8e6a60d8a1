"""Limits how often a client asks the registry about databases that do not respond."""

from __future__ import annotations

from typing import Final

from raylite.protocol.catalogue import ActorPlacement
from raylite.protocol.lru import BoundedStringKeyCache

MAX_REGISTRY_LOOKUP_BURST: Final = 8
"""The capacity of the token bucket that limits the registry lookups caused by one failing host or actor."""
REGISTRY_LOOKUPS_PER_SECOND: Final = 2.0
"""The refill rate of the token bucket that limits the registry lookups for one host or actor."""
UNRESPONSIVE_REPORT_INTERVAL_SECONDS: Final = 2.0
"""The minimum interval between two reports to the registry that the same host or actor is unresponsive."""
_MAX_TRACKED_PRIMARY_PROCESSES: Final = 1024


class RegistryLookupBudget:
    """Rate-limits a client's registry lookups for databases that do not respond.

    There is one token bucket for each process that runs primaries, and one process can run many. A lookup
    wakes a hibernating database, and its token is refunded if the database then responds. A healthy process
    can therefore have any number of databases woken, while a failed one causes only a few lookups.
    """

    def __init__(self) -> None:
        self._bucket_full_at: BoundedStringKeyCache[float] = BoundedStringKeyCache(
            _MAX_TRACKED_PRIMARY_PROCESSES
        )
        self._reported_at: BoundedStringKeyCache[float] = BoundedStringKeyCache(
            _MAX_TRACKED_PRIMARY_PROCESSES
        )

    def try_take_token(self, primary: ActorPlacement, now: float) -> bool:
        """Take a token for one registry lookup from the bucket of the primary's process.

        Return False if it is empty.
        """
        process = primary.process
        full_at = max(now, self._bucket_full_at.get(process, now)) + 1 / REGISTRY_LOOKUPS_PER_SECOND
        if full_at - now > MAX_REGISTRY_LOOKUP_BURST / REGISTRY_LOOKUPS_PER_SECOND:
            return False
        self._bucket_full_at.put(process, full_at)
        return True

    def refund_rate_limit_token(self, primary: ActorPlacement) -> None:
        """Put a lookup's token back into the bucket, because the database responded after that lookup."""
        if primary.process in self._bucket_full_at:
            self._bucket_full_at[primary.process] -= 1 / REGISTRY_LOOKUPS_PER_SECOND

    def admit_unresponsive_primary_report(self, process: str, now: float) -> bool:
        """Return whether a process that runs primaries may be reported as unresponsive now, and if so, record the time.

        Reports are rate-limited per process, so one report covers all databases of a host actor.
        """
        if (
            now - self._reported_at.get(process, -UNRESPONSIVE_REPORT_INTERVAL_SECONDS)
            < UNRESPONSIVE_REPORT_INTERVAL_SECONDS
        ):
            return False
        self._reported_at.put(process, now)
        return True
