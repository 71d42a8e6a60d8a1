"""Decides whether a primary must leave its node, and where it goes (docs/internals/failover.md).

The registry applies this rule to every database. The registry and its standby also apply it to the catalogue.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from raylite.protocol import limits
from raylite.protocol.health import Fault, Readiness, Trouble

PATIENCE_SECONDS: Final = 1.0
"""Time for which a fault must last. Disks often fill up together, and a crashed follower returns quickly."""
OPENING_PATIENCE_SECONDS: Final = 3.0
"""Time that a primary has to open, in addition to its predecessor's lease."""
POLL_SECONDS: Final = 0.75
"""Interval between polls of the nodes. The rest of a lease is the silence after which a node is lost."""
UNCERTAIN_SILENCE_SECONDS: Final = 10.0
"""Further silence that a node is allowed if a process that is starting would look the same."""
CUT_OFF_PATIENCE_SECONDS: Final = 30.0
"""Time after which primaries leave a node that a quorum reaches but the registry does not. They still serve."""
SILENT_PROCESS_SECONDS: Final = 10.0
"""Silence after which databases leave a process on a working node. A restart there, with its files, takes less."""
STARTING_PROCESS_SECONDS: Final = limits.PROCESS_START_TIMEOUT_SECONDS
"""The same for a process that has never responded."""
CRASH_LOOP_RESTARTS: Final = 3
CRASH_LOOP_SECONDS: Final = 60.0
SLOW_STARTS: Final = (Fault.OPENING, Fault.REPLAYING)
PROCESS_FAULTS: Final = (Fault.SILENT, Fault.CRASHING)
SUSPECT_DATABASE_SECONDS: Final = 300.0
"""Time for which a database that has left a failing process does not leave one on another node. It may be the cause."""


class Urgency(enum.IntEnum):
    """How much a move may cost the database's clients."""

    OPTIONAL = 0
    """The primary stays if it has a long transaction or an open cursor."""
    PLANNED = 1
    """Transactions get time to end."""
    FAULT = 2
    """All work ends after a short grace, because the fault may have blocked it."""
    LOST = 3
    """The primary serves no client, so nothing waits for it or for a download."""


class NodeState(enum.StrEnum):
    """The verdict on a storage node."""

    UP = "up"
    CANNOT_WRITE = "unable to write"
    CUT_OFF = "cut off from the registry"
    LOST = "lost"

    @property
    def is_silent(self) -> bool:
        """Whether the registry's calls get no response."""
        return self in (NodeState.CUT_OFF, NodeState.LOST)


class NodeReport(NamedTuple):
    """What an observer's polls have shown of one node.

    Attributes:
        silent_seconds: Its silence so far. See `count_silence`.
        may_be_starting: Whether it has never responded, or only one of its processes was asked.
        is_reached_by_quorum: Whether a quorum of followers that can write reaches it, although the observer does not.
        disk_problem: Why it cannot write, or "".
    """

    silent_seconds: float = 0.0
    may_be_starting: bool = False
    is_reached_by_quorum: bool = False
    disk_problem: str = ""

    def state(self, lease_seconds: float) -> NodeState:
        """Return the verdict. No successor could take over from a silent node before its leases expire."""
        limit = lease_seconds - POLL_SECONDS + UNCERTAIN_SILENCE_SECONDS * self.may_be_starting
        if self.silent_seconds >= limit:
            return NodeState.CUT_OFF if self.is_reached_by_quorum else NodeState.LOST
        return NodeState.CANNOT_WRITE if self.disk_problem else NodeState.UP


def count_silence(silent_seconds: float, seconds: float, *, has_quorum: bool) -> float:
    """Return a node's silence after another `seconds` without a response.

    An observer without a quorum may be the one that is cut off. That time counts in the node's favour, because
    connections resume one by one when a partition heals.
    """
    if has_quorum:
        return silent_seconds + seconds
    return max(min(silent_seconds, 0.0) - seconds, -UNCERTAIN_SILENCE_SECONDS)


def judge_process(
    silent_seconds: float, restart_ages: Collection[float], *, has_responded: bool
) -> Trouble | None:
    """Return the fault of a host or dedicated actor, given its silence and the seconds since each of its restarts."""
    if silent_seconds >= (SILENT_PROCESS_SECONDS if has_responded else STARTING_PROCESS_SECONDS):
        return Trouble(Fault.SILENT)
    is_looping = sum(age < CRASH_LOOP_SECONDS for age in restart_ages) >= CRASH_LOOP_RESTARTS
    return Trouble(Fault.CRASHING) if is_looping else None


class PrimaryReport(NamedTuple):
    """A primary's node, the primary's own report, and the time for which either has shown a fault.

    Attributes:
        readiness: What a host on the same node says. If that host has no better prospect, neither has a move.
        can_commit_elsewhere: Whether a quorum of the database's followers is on nodes that can write.
    """

    node: NodeReport
    trouble: Trouble | None
    seconds: float
    readiness: Readiness = Readiness.UNFIT
    can_commit_elsewhere: bool = True


class Candidate(NamedTuple):
    """A host with room, on another healthy node.

    Attributes:
        failed_at: When this database last failed on that node, or 0.
        distance_km: The distance from the database's region, or -1 within it.
        is_suspect: Whether any database has recently failed on that node.
        guests: The host's load, which decides between equal hosts.
    """

    host: str
    readiness: Readiness
    failed_at: float = 0.0
    distance_km: float = -1.0
    is_suspect: bool = False
    guests: float = 0


class Decision(NamedTuple):
    """Why a primary should leave, and its successor, which is None while no candidate would do better."""

    reason: str
    urgency: Urgency
    successor: Candidate | None


def decide_failover(
    primary: PrimaryReport, candidates: Iterable[Candidate], lease_seconds: float
) -> Decision | None:
    """Return what to do about a primary, or None if it should be left alone."""
    state = primary.node.state(lease_seconds)
    if state is NodeState.LOST:
        return Decision("its node is lost", Urgency.LOST, choose_successor(candidates))
    trouble = primary.trouble
    fault = trouble.fault if trouble else None
    if fault is Fault.BLOCKED:
        return None
    if fault is Fault.SILENT and state is not NodeState.CUT_OFF:
        return Decision(f"it {trouble}", Urgency.LOST, choose_successor(candidates))
    patience = PATIENCE_SECONDS
    to_beat = Readiness.UNFIT
    if state is NodeState.CUT_OFF:
        reason, patience = f"its node is {state}", CUT_OFF_PATIENCE_SECONDS
    elif state is NodeState.CANNOT_WRITE:
        reason = f"its node cannot write ({primary.node.disk_problem})"
    elif trouble is None:
        return None
    else:
        reason = f"it {trouble}"
        if fault in SLOW_STARTS:
            # A long download is no reason to begin another, even if its host is too busy to confirm its quorum.
            proven = Readiness.NEEDS_DOWNLOAD if fault is Fault.REPLAYING else Readiness.UNFIT
            patience, to_beat = lease_seconds + OPENING_PATIENCE_SECONDS, max(proven, primary.readiness)
        elif fault is Fault.NO_QUORUM and primary.readiness is not Readiness.UNFIT:
            to_beat = Readiness.HAS_FILE
    if primary.seconds < patience:
        return None
    better = [one for one in candidates if primary.can_commit_elsewhere and one.readiness > to_beat]
    # Cold storage may be the cause, so a node with the file comes before a nearer one.
    with_file = [one for one in better if one.readiness is Readiness.HAS_FILE and not one.failed_at]
    is_opening = fault in (*SLOW_STARTS, Fault.CANNOT_OPEN)
    return Decision(reason, Urgency.FAULT, choose_successor((is_opening and with_file) or better))


def choose_successor(candidates: Iterable[Candidate]) -> Candidate | None:
    """Return a host that has not been tried, in the nearest region, and there on a node with the file."""
    return min(
        candidates,
        key=lambda one: (one.failed_at, one.distance_km, -one.readiness, one.is_suspect, one.guests),
        default=None,
    )
