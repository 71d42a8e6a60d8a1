"""Decides when raylite tells Ray that a node is dead (docs/internals/failover.md).

Ray ends a node that it has declared dead, with all its actors, once that node is reachable again. Its head cannot know
which side of a partition it is on, so the supplied set-ups leave the verdict to raylite.
"""

from __future__ import annotations

from typing import NamedTuple

from raylite.protocol import limits


class UnreachableNode(NamedTuple):
    """A node that Ray lists as alive, and whose raylet does not respond.

    Attributes:
        has_successor: Whether a newer node has its address or its follower's journal.
        refuses: Whether its address refuses connections. A firewall can cause that too.
        seconds: The time for which an observer with a quorum has missed it, or None for an observer without one.
    """

    has_successor: bool
    refuses: bool
    seconds: float | None

    @property
    def is_dead(self) -> bool:
        if self.has_successor or self.seconds is None:
            return self.has_successor
        return self.seconds >= (limits.REFUSING_NODE_SECONDS if self.refuses else limits.SILENT_NODE_SECONDS)
