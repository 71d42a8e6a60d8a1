"""Samples the activity of a host's guests, which have no timers of their own."""

from __future__ import annotations

import heapq
from collections.abc import Collection, Container, Iterable
from functools import partial
from itertools import chain, islice
from operator import itemgetter
from typing import Final, NamedTuple

from raylite.actors.host.guest import PrimaryOrReplica
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.hosting import HostedActorBookmarkChanges
from raylite.runtime.platform.machine import boottime, token_hex

MAX_REPORTED_IDLE_GUESTS: Final = 64
"""The most idle guests that a host lists in `ProcessReport.longest_idle_actors_and_seconds`."""
MAX_REPORTED_BUSY_GUESTS: Final = 8
"""The most busy guests that a host lists in `ProcessReport.busiest_actor_query_rates`."""
QUIET_AFTER_SECONDS: Final = 10.0
"""Time without a request or a log entry after which a host stops sampling a guest."""
_MIN_QUERY_RATE_WINDOW_SECONDS: Final = 0.5
"""The shortest period over which a guest's queries per second are measured."""

GuestActivityRanking = tuple[tuple[str, float], ...]
"""Names of guests, each with its idle seconds or its queries per second, largest first."""


class GuestActivitySampler:
    """Measures the idle times, query rates, buffers and log positions of a host's running guests.

    Only active guests are sampled. A guest becomes quiet after `QUIET_AFTER_SECONDS` without work, and is active again
    from its next request or log entry.
    """

    def __init__(self) -> None:
        self._active_at: dict[PrimaryOrReplica, float] = {}
        self._quiet: dict[PrimaryOrReplica, _QuietGuest] = {}  # the longest idle first
        self._quiet_buffer_bytes = 0
        self._untaken_idle_since: dict[PrimaryOrReplica, float] = {}
        self._last_sampled_at = boottime()
        self._last_query_counts: dict[PrimaryOrReplica, int] = {}
        self._busiest_guests: GuestActivityRanking = ()
        self._positions = _PositionReporter()

    @property
    def active_guests(self) -> Collection[PrimaryOrReplica]:
        return self._active_at.keys()

    @property
    def buffer_bytes(self) -> int:
        """The memory of all guests' buffers. A quiet guest's buffers may have shrunk since they were counted."""
        return self._quiet_buffer_bytes + sum(one.memory_bytes for one in self._active_at)

    def add(self, guest: PrimaryOrReplica) -> None:
        guest.idle_timer.on_activity = partial(self._activate, guest)
        self._last_query_counts[guest] = guest.query_responder.overall_query_statistics.queries
        self._activate(guest)

    def remove(self, guest: PrimaryOrReplica, *, keeps_position: bool = False) -> None:
        """Stop sampling a guest. The position of one that sleeps is reported until `remove_position`."""
        guest.idle_timer.on_activity = lambda: None
        self._activate(guest)
        del self._active_at[guest], self._last_query_counts[guest]
        if keeps_position:
            self._positions.record(guest)
        else:
            self.remove_position(guest.name)

    def remove_position(self, name: str) -> None:
        self._positions.remove(name)

    def _activate(self, guest: PrimaryOrReplica) -> None:
        self._active_at[guest] = boottime()
        if guest in self._quiet:
            self._quiet_buffer_bytes -= self._quiet.pop(guest).buffer_bytes
            self._untaken_idle_since.pop(guest, None)

    def find_quiet_guests(self) -> None:
        """Stop sampling the guests that can serve queries, and have had no work for `QUIET_AFTER_SECONDS`."""
        now = boottime()
        found = {
            one: _QuietGuest(now - seconds, one.memory_bytes)
            for one, active_at in self._active_at.items()
            if now - active_at >= QUIET_AFTER_SECONDS
            and one.position is not None
            and (seconds := one.idle_timer.idle_seconds) > 0
        }
        for one, quiet in found.items():
            del self._active_at[one]
            self._quiet_buffer_bytes += quiet.buffer_bytes
            self._untaken_idle_since[one] = quiet.idle_since
            self._last_query_counts[one] = one.query_responder.overall_query_statistics.queries
            self._positions.record(one)
        if found:
            self._quiet = dict(sorted((self._quiet | found).items(), key=itemgetter(1)))

    def take_long_idle_guests(self, seconds: float) -> set[PrimaryOrReplica]:
        """Return the quiet guests that have been idle for `seconds`, each only once until it has had work again."""
        latest = boottime() - seconds
        found = {one for one, since in self._untaken_idle_since.items() if since <= latest}
        for one in found:
            del self._untaken_idle_since[one]
        return found

    def rank_idle_and_busy_guests(
        self, kept: Container[str]
    ) -> tuple[GuestActivityRanking, GuestActivityRanking]:
        """Return two rankings of the hosted primaries and replicas: by idle seconds, and by queries per second.

        The idle ranking leaves out the names in `kept`, which the registry cannot close for now.
        """
        idle = chain(
            islice(_idle_times(self._quiet, kept), MAX_REPORTED_IDLE_GUESTS),
            _idle_times(self._active_at, kept),
        )
        seconds_passed = boottime() - self._last_sampled_at
        if seconds_passed >= _MIN_QUERY_RATE_WINDOW_SECONDS:
            counts = {one: one.query_responder.overall_query_statistics.queries for one in self._active_at}
            rates = (
                (one.name, added / seconds_passed)
                for one, count in counts.items()
                if (added := count - self._last_query_counts[one]) > 0
            )
            self._busiest_guests = _highest_ranked_guests(MAX_REPORTED_BUSY_GUESTS, rates)
            self._last_query_counts |= counts
            self._last_sampled_at = boottime()
        return _highest_ranked_guests(MAX_REPORTED_IDLE_GUESTS, idle), self._busiest_guests

    def log_positions_changed_since(self, source: str, version: int) -> HostedActorBookmarkChanges:
        """Return the log positions that changed since the previous response, for the routing actor.

        The caller copies `source` and `version` from that response. If either does not match, all positions are
        returned.
        """
        for one in self._active_at:
            self._positions.record(one)
        return self._positions.report(source, version)


class _QuietGuest(NamedTuple):
    idle_since: float
    buffer_bytes: int


def _idle_times(guests: Iterable[PrimaryOrReplica], kept: Container[str]) -> Iterable[tuple[str, float]]:
    return (
        (one.name, seconds)
        for one in guests
        if one.name not in kept and (seconds := one.idle_timer.idle_seconds) > 0
    )


def _highest_ranked_guests(count: int, pairs: Iterable[tuple[str, float]]) -> GuestActivityRanking:
    return tuple(heapq.nlargest(count, pairs, key=itemgetter(1)))


class _PositionReporter:
    """Collects changes of log positions until they are reported. A guest that serves no queries has no position."""

    def __init__(self) -> None:
        self._id = token_hex(8)
        self._version = 0
        self._reported: dict[str, Bookmark] = {}
        self._changes: dict[str, Bookmark | None] = {}

    def record(self, guest: PrimaryOrReplica) -> None:
        self._set(guest.name, guest.position)

    def remove(self, name: str) -> None:
        self._set(name, None)

    def _set(self, name: str, position: Bookmark | None) -> None:
        if position is self._reported.get(name):
            self._changes.pop(name, None)
        else:
            self._changes[name] = position

    def report(self, source: str, version: int) -> HostedActorBookmarkChanges:
        changes = self._changes
        self._changes = {}
        for name, position in changes.items():
            if position is None:
                del self._reported[name]
            else:
                self._reported[name] = position
        listed = changes if (source, version) == (self._id, self._version) else self._reported
        self._version += 1
        return HostedActorBookmarkChanges(
            self._id, self._version, {name: str(position or "") for name, position in listed.items()}
        )
