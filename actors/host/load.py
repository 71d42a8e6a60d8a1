"""Samples the activity of a host's guests, which have no timers of their own."""

from __future__ import annotations

import heapq
from collections.abc import Container, Iterable
from operator import itemgetter
from typing import Final

from raylite.actors.host.guest import PrimaryOrReplica
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.hosting import HostedActorBookmarkChanges
from raylite.runtime.platform.machine import boottime, token_hex

MAX_REPORTED_IDLE_GUESTS: Final = 64
"""The most idle guests that a host lists in `HostActorLoadReport.longest_idle_actors_and_seconds`."""
MAX_REPORTED_BUSY_GUESTS: Final = 8
"""The most busy guests that a host lists in `HostActorLoadReport.busiest_actor_query_rates`."""
_MIN_QUERY_RATE_WINDOW_SECONDS: Final = 0.5
"""The shortest period over which a guest's queries per second are measured."""

GuestActivityRanking = tuple[tuple[str, float], ...]
"""Names of guests, each with its idle seconds or its queries per second, largest first."""


class GuestActivitySampler:
    """Ranks a host actor's primaries and replicas by their idle time and by their rate of queries."""

    def __init__(self) -> None:
        self._last_sampled_at = boottime()
        self._last_query_counts: dict[str, int] = {}
        self._busiest_guests: GuestActivityRanking = ()

    def rank_idle_and_busy_guests(
        self, services: Iterable[PrimaryOrReplica], kept: Container[str]
    ) -> tuple[GuestActivityRanking, GuestActivityRanking]:
        """Return two rankings of the hosted primaries and replicas: by idle seconds, and by queries per second.

        The idle ranking leaves out the names in `kept`, which the registry cannot close for now.
        """
        running = [*services]
        idle = (
            (one.name, seconds)
            for one in running
            if one.name not in kept and (seconds := one.idle_timer.idle_seconds) > 0
        )
        seconds_passed = boottime() - self._last_sampled_at
        if seconds_passed >= _MIN_QUERY_RATE_WINDOW_SECONDS:
            before = self._last_query_counts
            self._last_query_counts = {
                one.name: one.query_responder.overall_query_statistics.queries for one in running
            }
            rates = (
                (name, added / seconds_passed)
                for name, count in self._last_query_counts.items()
                if (added := count - before.get(name, 0)) > 0
            )
            self._busiest_guests = _highest_ranked_guests(MAX_REPORTED_BUSY_GUESTS, rates)
            self._last_sampled_at = boottime()
        return _highest_ranked_guests(MAX_REPORTED_IDLE_GUESTS, idle), self._busiest_guests


def _highest_ranked_guests(count: int, pairs: Iterable[tuple[str, float]]) -> GuestActivityRanking:
    return tuple(heapq.nlargest(count, pairs, key=itemgetter(1)))


class GuestPositionReporter:
    """Reports the changed log positions of a host actor's primaries and replicas.

    The routing actor computes replica lag from them.
    """

    def __init__(self) -> None:
        self._reporter_id = token_hex(8)
        self._report_version = 0
        self._last_reported: dict[str, Bookmark | None] = {}

    def log_positions_changed_since(
        self, source: str, version: int, services: Iterable[PrimaryOrReplica]
    ) -> HostedActorBookmarkChanges:
        """Return the log positions of hosted primaries and replicas that changed since the previous response.

        The caller copies `source` (this reporter's id) and `version` from that response. If either does not
        match, all positions are returned.
        """
        before = self._last_reported if (source, version) == (self._reporter_id, self._report_version) else {}
        now = self._last_reported = {one.name: one.position for one in services}
        changed = {
            name: str(position or "")
            for name, position in now.items()
            if name not in before or before[name] is not position
        }
        self._report_version += 1
        return HostedActorBookmarkChanges(
            self._reporter_id, self._report_version, dict.fromkeys(before.keys() - now.keys(), "") | changed
        )
