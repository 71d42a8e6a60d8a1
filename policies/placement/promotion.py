"""Decides which hosted database gets dedicated actors, and which database loses them in exchange."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from raylite.protocol.system import database_of_actor

BUSY_THRESHOLD_QUERIES_PER_SECOND: Final = 20.0
"""The query rate from which a hosted database counts as busy. Below it, a dedicated process gains nothing."""
BUSY_SECONDS_BEFORE_PROMOTION: Final = 30.0
"""Time that a database must stay busy before it moves from a shared host to its own actors.

A burst does not justify starting processes.
"""
QUIET_SECONDS_TO_END_BUSY_PERIOD: Final = 5.0
"""The longest drop in load that does not end a database's busy period."""
DATABASE_MOVE_COOLDOWN_SECONDS: Final = 300.0
"""Minimum time before a change in load moves a database between a shared host and its own actors again."""
MIN_LOAD_RATIO_TO_DISPLACE_DATABASE: Final = 4.0
"""How many times busier a database in a shared host must be than a database with its own actors to replace it."""


class _BusyPeriod(msgspec.Struct):
    started_at: float
    last_busy_at: float
    queries_per_second: float


class BusyDatabaseTracker:
    """Tracks which databases in shared host actors stay busy, and so may deserve their own Ray actors.

    Its memory use is bounded, because each host actor reports only its busiest primaries and replicas.
    """

    def __init__(self) -> None:
        self._periods: dict[str, _BusyPeriod] = {}

    def record_query_rates(self, busy: Iterable[tuple[str, float]], now: float) -> None:
        """Record the queries per second that a host actor reported for its primaries and replicas.

        A database's rate is the rate of its busiest primary or replica.
        """
        self._periods = {
            name: one
            for name, one in self._periods.items()
            if now - one.last_busy_at <= QUIET_SECONDS_TO_END_BUSY_PERIOD
        }
        for actor, rate in busy:
            if rate >= BUSY_THRESHOLD_QUERIES_PER_SECOND:
                period = self._periods.setdefault(database_of_actor(actor), _BusyPeriod(now, now, rate))
                period.last_busy_at = now
                period.queries_per_second = 0.9 * period.queries_per_second + 0.1 * rate

    def persistently_busy_databases(self, now: float) -> list[tuple[str, float]]:
        """Return the databases that have been busy long enough to get their own actors, busiest first.

        Each comes with its smoothed number of queries per second.
        """
        found = [
            (name, one.queries_per_second)
            for name, one in self._periods.items()
            if one.last_busy_at - one.started_at >= BUSY_SECONDS_BEFORE_PROMOTION
            and now - one.last_busy_at <= QUIET_SECONDS_TO_END_BUSY_PERIOD
        ]
        return sorted(found, key=lambda one: (-one[1], one[0]))


def database_to_move_to_shared_host(rates: Mapping[str, float], candidate_rate: float) -> str:
    """Return the database that should give up its own Ray actors to a busier one, and move to host actors.

    The busier database has `candidate_rate` queries per second. The result is "" if no database in `rates`
    is quiet enough in comparison.
    """
    name = min(rates, key=lambda one: (rates[one], one), default="")
    return name if name and rates[name] * MIN_LOAD_RATIO_TO_DISPLACE_DATABASE <= candidate_rate else ""
