"""Finds the chain of log segments that continues a log position, by comparing digests.

Two successive primaries may both have uploaded a range of the log, with different segment boundaries. Both
uploaded only committed entries, so their segments hold the same log. But a segment's name can be wrong, or
can describe entries that a recovery abandoned. A chain therefore continues only with a segment that contains
exactly the current position, at its start or inside it. Among several chains, the one that ends at the
highest epoch and sequence number wins.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate
from typing import Final

import msgspec

from raylite.actors.cold.names import LogPositionSortKey, SegmentName
from raylite.actors.cold.segment import SegmentIndex
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt

SegmentIndexReader = Callable[[SegmentName], SegmentIndex]
_MAX_CACHED_DIGESTS_PER_SEGMENT: Final = 64
"""The maximum number of log chunks in a segment for which `SegmentChainFinder` caches the chunks' log positions.

The segments of one large entry all start and end at the same sequence number, so each is checked many times.
"""


class LogRangeInSegment(msgspec.Struct, frozen=True):
    """The log chunks of a segment that follow `after_position`, up to `last_position`.

    The segment contains both positions. `segment_bytes` is its stored size, or 0 if that is unknown.
    """

    segment: SegmentName
    after_position: Bookmark
    last_position: Bookmark
    segment_bytes: int = 0


class SegmentChain(msgspec.Struct, frozen=True):
    """Consecutive ranges of log segments, which form an unbroken log from `start_position`.

    `end_position_sort_key` orders chains by where they end.
    """

    start_position: Bookmark
    ranges: tuple[LogRangeInSegment, ...]
    end_position_sort_key: LogPositionSortKey

    @property
    def end_position(self) -> Bookmark:
        """The log position at which the chain ends."""
        return self.ranges[-1].last_position if self.ranges else self.start_position


class SegmentChainFinder:
    """Searches one database's log segments for chains: sequences of segments that form an unbroken log.

    It calls `read_index` only where the segments' object names do not show whether two segments join.

    A segment whose index is corrupt is not used, and `corrupt_segments` maps its name to the reason.
    """

    def __init__(self, sizes: Mapping[SegmentName, int], read_index: SegmentIndexReader) -> None:
        self._sizes = sizes
        self._reader = read_index
        self.corrupt_segments: dict[SegmentName, str] = {}
        self._digests: dict[SegmentName, frozenset[bytes]] = {}
        self._names = sorted(
            sizes,
            key=lambda one: (
                one.after_position.epoch,
                one.after_position.sequence,
                one.end_position_sort_key,
            ),
        )
        self._starts = [(one.after_position.epoch, one.after_position.sequence) for one in self._names]
        self._prefix_max_ends = list(accumulate((one.end_position_sort_key[:2] for one in self._names), max))

    def find_longest_chain(self, start: Bookmark) -> SegmentChain:
        """Return the longest unbroken sequence of log segments that continues from the complete log entry `start`."""
        return self._search_depth_first(start, None)[0]

    def find_chain_to(self, start: Bookmark, goal: Bookmark) -> SegmentChain | None:
        """Return an unbroken sequence of log segments from `start` to the complete log entry `goal`, or None."""
        if start.digest == goal.digest:
            return SegmentChain(start, (), (goal.epoch, goal.sequence, True))
        if (start.epoch, start.sequence) >= (goal.epoch, goal.sequence):
            return None
        chain, reached_goal = self._search_depth_first(start, goal)
        return chain if reached_goal else None

    def _search_depth_first(self, start: Bookmark, goal: Bookmark | None) -> tuple[SegmentChain, bool]:
        """Search for an unbroken sequence of log segments from `start`. Return it, and whether it ends at `goal`.

        If none reaches `goal`, return the one that extends furthest. Each position is visited once, because all
        sequences that lead to a position hold the same log.
        """
        range_to: dict[bytes, LogRangeInSegment | None] = {start.digest: None}
        best = start
        end_position_sort_key = (start.epoch, start.sequence, True)
        stack = [start]
        while stack:
            for segment_range, end in self._segment_ranges_starting_at(stack.pop(), goal):
                if segment_range.last_position.digest in range_to:
                    continue
                range_to[segment_range.last_position.digest] = segment_range
                if goal is not None and segment_range.last_position.digest == goal.digest:
                    return _build_segment_chain_from_end(
                        start, segment_range.last_position, range_to, end
                    ), True
                stack.append(segment_range.last_position)
                if end >= end_position_sort_key:
                    best = segment_range.last_position
                    end_position_sort_key = end
        return _build_segment_chain_from_end(start, best, range_to, end_position_sort_key), False

    def _segment_ranges_starting_at(
        self, position: Bookmark, goal: Bookmark | None
    ) -> list[tuple[LogRangeInSegment, LogPositionSortKey]]:
        """Return the parts of log segments that continue the log from `position` without passing `goal`.

        Each is paired with the sort key of its end position, and they are sorted by that key. A segment that has been
        merged into another is left out.
        """
        limit = (goal.epoch, goal.sequence, True) if goal else None
        ranges: list[tuple[LogRangeInSegment, LogPositionSortKey]] = []
        used = list[SegmentName]()
        for name in sorted(self._segments_covering_position(position), key=lambda one: -one.entry_count):
            if (
                name.last_position.digest == position.digest
                or any(
                    one.spans(name)
                    and self._segment_contains_position(one, name.last_position, needs_index=True)
                    for one in used
                )
                or not self._segment_contains_position(name, position)
            ):
                continue
            used.append(name)
            stops = [
                (name.last_position, name.end_position_sort_key),
                *self._find_overlapping_segment_starts(name, position),
            ]
            if (
                goal
                and limit
                and name.end_position_sort_key >= limit
                and self._segment_contains_position(name, goal)
            ):
                stops.append((goal, limit))
            ranges += [
                (LogRangeInSegment(name, position, one, self._sizes[name]), end)
                for one, end in stops
                if not limit or end <= limit
            ]
        return sorted(ranges, key=lambda one: one[1])

    def _segments_covering_position(self, position: Bookmark) -> Iterable[SegmentName]:
        """Yield the segments that start at or before `position` and end at or after it.

        There are normally at most two, unless segments overlap.
        """
        here = (position.epoch, position.sequence)
        at = bisect_right(self._starts, here) - 1
        while at >= 0 and self._prefix_max_ends[at] >= here:
            if self._names[at].end_position_sort_key[:2] >= here:
                yield self._names[at]
            at -= 1

    def _find_overlapping_segment_starts(
        self, name: SegmentName, position: Bookmark
    ) -> Iterable[tuple[Bookmark, LogPositionSortKey]]:
        """Yield the positions after `position`, inside the segment `name`, at which segments that leave it start."""
        first = bisect_left(self._starts, (position.epoch, position.sequence))
        end = bisect_right(self._starts, name.end_position_sort_key[:2])
        ends = (position.digest, name.after_position.digest, name.last_position.digest)
        others = [one for one in self._names[first:end] if one.after_position.digest not in ends]
        if not others or not self._segment_contains_position(name, position, needs_index=True):
            return
        index = self._reader(name)
        held = {one.position.digest for one in index.log_chunks}
        starts = {one.after_position.digest for one in others if one.last_position.digest not in held}
        for indexed in index.log_chunks[index.count_chunks_up_to(position) :]:
            if indexed.position.digest in starts:
                yield (
                    indexed.position,
                    (indexed.position.epoch, indexed.position.sequence, indexed.is_last_in_entry),
                )

    def _segment_contains_position(
        self, name: SegmentName, position: Bookmark, *, needs_index: bool = False
    ) -> bool:
        if not needs_index and position.digest in (name.after_position.digest, name.last_position.digest):
            return True
        try:
            if name not in self._digests:
                index = self._reader(name)
                if len(index.log_chunks) > _MAX_CACHED_DIGESTS_PER_SEGMENT:
                    return index.count_chunks_up_to(position) is not None
                positions = (index.after_position, *(one.position for one in index.log_chunks))
                self._digests[name] = frozenset(one.digest for one in positions)
            return position.digest in self._digests[name]
        except Corrupt as error:
            self.corrupt_segments[name] = error.summary
            return False


def _build_segment_chain_from_end(
    start: Bookmark,
    end: Bookmark,
    range_to: dict[bytes, LogRangeInSegment | None],
    end_position_sort_key: LogPositionSortKey,
) -> SegmentChain:
    ranges: list[LogRangeInSegment] = []
    segment_range = range_to[end.digest]
    while segment_range is not None:
        ranges.append(segment_range)
        segment_range = range_to[segment_range.after_position.digest]
    return SegmentChain(start, tuple(reversed(ranges)), end_position_sort_key)
