"""Routing policies, which choose the replica or primary that a session's read goes to first."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Protocol

import msgspec

from raylite.protocol.limits import ROUTING_LAG_MS, ROUTING_LATENCY_TIE_MS
from raylite.protocol.regions import Regions


class Candidate(msgspec.Struct, frozen=True):
    """A primary or replica that could serve a read, as the client sees it.

    Attributes:
        actor: The actor's name.
        region: The region in which the actor runs.
        round_trip_ms: The shortest round trip that the client has measured recently. A custom policy never gets None.
            Before the first measurement, it gets an estimate from the regions' coordinates, or else infinity.
        lag_ms: The age of the actor's data, or None if it is unknown.
        alive: Whether the actor is believed to respond.
        primary: Whether the actor is the primary.
        estimated: Whether `round_trip_ms` is an estimate.
    """

    actor: str
    region: str
    round_trip_ms: float | None = None
    lag_ms: float | None = None
    alive: bool = True
    primary: bool = False
    estimated: bool = False


class RoutingPolicy(Protocol):
    """The interface of a policy that decides which replica or primary a read is sent to.

    A custom policy is pickled with cloudpickle, and runs in every client.
    """

    def rank(self, caller_region: str, candidates: Sequence[Candidate]) -> list[Candidate]:
        """Return the replicas and primary to try for a read, best first. Candidates may be left out.

        `candidates` has the default order, followed by the replicas that the default leaves out. If a candidate does
        not respond, the client tries the next, and finally the primary. The client keeps the result for many reads.
        """


class Nearest:
    """The default routing policy, which ranks candidates by round-trip time.

    Until a round trip has been measured, it is estimated from the regions' coordinates. Times that differ by less than
    `near_ms` count as equal. Among equals, a replica precedes the primary, and then the distance between the regions
    and the time decide. Noise therefore moves no session to another region, and the primary is spared if a replica is
    as near.

    A candidate with neither a measurement nor coordinates comes last. Replicas that are dead or lag by more than
    `lag_ms` are left out. The primary is always the last resort, because it may be back even if it seems dead.
    """

    def __init__(
        self,
        regions: Regions | None = None,
        near_ms: float = ROUTING_LATENCY_TIE_MS,
        lag_ms: float = ROUTING_LAG_MS,
    ) -> None:
        self.regions = regions or Regions()
        self.near_ms = near_ms
        self.lag_ms = lag_ms

    def rank(self, caller_region: str, candidates: Sequence[Candidate]) -> list[Candidate]:
        """Return the usable candidates, nearest first, followed by the primary if it seems dead."""
        usable = [one for one in candidates if self.usable(one)]
        groups = self._group_by_round_trip(caller_region, usable)
        ranked = [
            one
            for group in groups
            for one in sorted(group, key=lambda c: self._tie_break_sort_key(caller_region, c))
        ]
        return ranked + [one for one in candidates if one.primary and not one.alive]

    def usable(self, candidate: Candidate) -> bool:
        """Return whether a candidate is alive, and is either the primary or not known to lag by more than `lag_ms`."""
        fresh = candidate.primary or candidate.lag_ms is None or candidate.lag_ms <= self.lag_ms
        return candidate.alive and fresh

    def time_ms(self, caller_region: str, candidate: Candidate) -> float:
        """Return the measured round-trip time, or else an estimate from the regions' coordinates, or else infinity."""
        if candidate.round_trip_ms is not None and not candidate.estimated:
            return candidate.round_trip_ms
        guess = self.regions.round_trip_ms(caller_region, candidate.region)
        return float("inf") if guess is None else guess

    def _group_by_round_trip(
        self, caller_region: str, candidates: Iterable[Candidate]
    ) -> list[list[Candidate]]:
        """Sort the candidates by round-trip time, and split them into groups that each span at most `near_ms`."""
        groups: list[list[Candidate]] = []
        first_ms = float("-inf")
        for one in sorted(candidates, key=lambda c: self.time_ms(caller_region, c)):
            time_ms = self.time_ms(caller_region, one)
            if not groups or time_ms > first_ms + self.near_ms:
                groups.append([])
                first_ms = time_ms
            groups[-1].append(one)
        return groups

    def _tie_break_sort_key(self, caller_region: str, candidate: Candidate) -> tuple[bool, float, float, str]:
        distance = self.regions.distance_km(caller_region, candidate.region)
        distance_km = float("inf") if distance is None else distance
        return candidate.primary, distance_km, self.time_ms(caller_region, candidate), candidate.actor
