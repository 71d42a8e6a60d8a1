"""Decides when raylite tells Ray that a node is dead (docs/internals/failover.md).

Ray ends a node that it has declared dead, with all its actors, once that node is reachable again. Its head cannot know
which side of a partition it is on, so the supplied set-ups leave the verdict to raylite.
"""

from __future__ import annotations

from typing import NamedTuple

from raylite.protocol import limits


class Absence(NamedTuple):
    """An unbroken series of checks in which both an observer and Ray's head have missed a node.

    Attributes:
        since: The time of the first of these checks.
        refusing_since: The time since which the node's machine has refused them both, or None. A firewall can cause a
            refusal too, so one is not enough.
    """

    since: float
    refusing_since: float | None = None

    def extended(self, now: float, *, refuses: bool) -> Absence:
        """Return the absence after one more failed check."""
        if not refuses:
            return Absence(self.since)
        return Absence(self.since, now if self.refusing_since is None else self.refusing_since)

    def means_death(self, now: float) -> bool:
        """Return whether the node counts as dead."""
        if self.refusing_since is not None and now - self.refusing_since >= limits.REFUSING_NODE_SECONDS:
            return True
        return now - self.since >= limits.SILENT_NODE_SECONDS
