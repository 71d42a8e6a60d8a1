"""Finds the chain of log segments that continues a log position, by comparing digests.

Two successive primaries may both have uploaded a range of the log, with different segment boundaries. Both
uploaded only committed entries, so their segments hold the same log. But a segment's name can be wrong, or
can describe entries that a recovery abandoned. A chain therefore continues only with a segment that contains
exactly the current position, at its start or inside it. Among several chains, the one that ends at the
highest epoch and sequence number wins.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from itertools import accumulate
from typing import Final

import msgspec

from raylite.actors.cold.names import Reach, SegmentName
from raylite.actors.cold.segment import Contents
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Corrupt

Look = Callable[[SegmentName], Contents]
_FEW: Final = 64
"""A segment's positions are cached if it has at most this many log chunks.

The segments of one large entry all start and end at the same sequence number, so each is checked many times.
"""


class Step(msgspec.Struct, frozen=True):
    """The log chunks of a segment that follow `after`, up to `last`. The segment contains both positions."""

    segment: SegmentName
    after: Bookmark
    last: Bookmark


class Chain(msgspec.Struct, frozen=True):
    """Consecutive ranges of log segments, beginning at `start`. `end_key` orders chains by where they end."""

    start: Bookmark
    steps: tuple[Step, ...]
    reach: Reach

    @property
    def end(self) -> Bookmark:
        """The log position at which the chain ends."""
        return self.steps[-1].last if self.steps else self.start


class Segments:
    """Searches one database's log segments for chains. It calls `read_index` only where names are not enough.

    A segment whose index is corrupt is not used, and `corrupt` maps its name to the reason.
    """

    def __init__(self, names: Iterable[SegmentName], look: Look) -> None:
        self._look = look
        self.damaged: dict[SegmentName, str] = {}
        self._positions: dict[SegmentName, frozenset[bytes]] = {}
        self._names = sorted(names, key=lambda one: (one.after.epoch, one.after.sequence, one.reach))
        self._starts = [(one.after.epoch, one.after.sequence) for one in self._names]
        self._farthest = list(accumulate((one.reach[:2] for one in self._names), max))

    def follow(self, start: Bookmark) -> Chain:
        """Return the chain from the complete entry `start` that extends furthest."""
        return self._search(start, None)[0]

    def lead(self, start: Bookmark, goal: Bookmark) -> Chain | None:
        """Return a chain from `start` that ends at the complete entry `goal`, or None if there is none."""
        if start.digest == goal.digest:
            return Chain(start, (), (goal.epoch, goal.sequence, True))
        if (start.epoch, start.sequence) >= (goal.epoch, goal.sequence):
            return None
        chain, found = self._search(start, goal)
        return chain if found else None

    def _search(self, start: Bookmark, goal: Bookmark | None) -> tuple[Chain, bool]:
        """Search depth first, and return the best chain and whether it ends at `goal`.

        Each position is visited once, because all chains that lead to a position hold the same log.
        """
        came: dict[bytes, Step | None] = {start.digest: None}
        best, reach = start, (start.epoch, start.sequence, True)
        waiting = [start]
        while waiting:
            for step, end in self._steps(waiting.pop(), goal):
                if step.last.digest in came:
                    continue
                came[step.last.digest] = step
                if goal is not None and step.last.digest == goal.digest:
                    return _walked(start, step.last, came, end), True
                waiting.append(step.last)
                if end >= reach:
                    best, reach = step.last, end
        return _walked(start, best, came, reach), False

    def _steps(self, position: Bookmark, goal: Bookmark | None) -> list[tuple[Step, Reach]]:
        """Return the ranges that start at `position` and do not pass `goal`, ordered by their ends."""
        limit = (goal.epoch, goal.sequence, True) if goal else None
        found: list[tuple[Step, Reach]] = []
        for name in self._around(position):
            if name.last.digest == position.digest or not self._has(name, position):
                continue
            stops = [(name.last, name.reach), *self._inside(name, position)]
            if goal and limit and name.reach >= limit and self._has(name, goal):
                stops.append((goal, limit))
            found += [(Step(name, position, one), end) for one, end in stops if not limit or end <= limit]
        return sorted(found, key=lambda one: one[1])

    def _around(self, position: Bookmark) -> Iterable[SegmentName]:
        """Yield the segments that start at or before `position` and end at or after it: two, unless some overlap."""
        here = (position.epoch, position.sequence)
        at = bisect_right(self._starts, here) - 1
        while at >= 0 and self._farthest[at] >= here:
            if self._names[at].reach[:2] >= here:
                yield self._names[at]
            at -= 1

    def _inside(self, name: SegmentName, position: Bookmark) -> Iterable[tuple[Bookmark, Reach]]:
        """Yield the positions after `position`, inside the segment `name`, at which other segments start."""
        first = bisect_left(self._starts, (position.epoch, position.sequence))
        end = bisect_right(self._starts, name.reach[:2])
        starts = {one.after.digest: one.after for one in self._names[first:end]}
        for digest in (position.digest, name.after.digest, name.last.digest):
            starts.pop(digest, None)
        if not starts or not self._has(name, position, look=True):
            return
        contents = self._look(name)
        for entry in contents.entries[contents.index(position) :]:
            if entry.position.digest in starts:
                yield entry.position, (entry.position.epoch, entry.position.sequence, entry.last)

    def _has(self, name: SegmentName, position: Bookmark, *, look: bool = False) -> bool:
        if not look and position.digest in (name.after.digest, name.last.digest):
            return True
        try:
            if name not in self._positions:
                contents = self._look(name)
                if len(contents.entries) > _FEW:
                    return contents.index(position) is not None
                positions = (contents.after, *(one.position for one in contents.entries))
                self._positions[name] = frozenset(one.digest for one in positions)
            return position.digest in self._positions[name]
        except Corrupt as error:
            self.damaged[name] = error.summary
            return False


def _walked(start: Bookmark, end: Bookmark, came: dict[bytes, Step | None], reach: Reach) -> Chain:
    steps: list[Step] = []
    step = came[end.digest]
    while step is not None:
        steps.append(step)
        step = came[step.after.digest]
    return Chain(start, tuple(reversed(steps)), reach)
