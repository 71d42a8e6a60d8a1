"""Merges small log segments into larger ones, so that an archive's objects do not grow with the number of uploads.

A merged segment is an ordinary segment with the same log chunks, so every bookmark stays restorable. One rule makes
merging safe without a lock: a segment is deleted only after a larger one that holds all its log chunks has been read
back. A crash or a second merger can therefore leave duplicates, which the next merge removes, but no gap. A reader
that misses a segment finds the larger one (`segment_reader`). A merge ignores the trimmed segments of an erasure, for
whose sake larger ones are deleted.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain, pairwise
from typing import Final

from raylite.actors.cold.archive import Archive, ListedSegment
from raylite.actors.cold.names import SegmentName
from raylite.actors.cold.read_ahead import map_with_read_ahead
from raylite.actors.cold.segment import encode_segment, open_segment
from raylite.actors.cold.segment_reader import check_index_matches_name
from raylite.actors.cold.store import PAGE_OBJECTS
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt

_LEVEL_FACTOR: Final = 4
"""At the end of the log, a segment is merged only into one this many times as large, which bounds the rewrites."""
_MAX_SEGMENTS_PER_MERGE: Final = PAGE_OBJECTS // 2
"""Less than a page, so that one listing leads from a deleted segment to the merged one."""
_CONCURRENT_REQUESTS: Final = 8


def fill(name: SegmentName, size_bytes: int) -> float:
    """Return the share of a merged segment that this segment would take."""
    return max(name.entry_count / limits.MERGED_SEGMENT_ENTRIES, size_bytes / limits.MERGED_SEGMENT_BYTES)


def is_small(name: SegmentName, size_bytes: int) -> bool:
    """Return whether a segment is worth merging. The parts of a large entry are not."""
    return name.ends_with_complete_entry and name.entry_count > 0 and fill(name, size_bytes) < 0.5


def plan_merges(listed: Sequence[ListedSegment], snapshots: Collection[Bookmark]) -> list[list[SegmentName]]:
    """Return the groups of consecutive segments that should each become one.

    No group crosses one of the `snapshots`, because restores begin there and retention ends there. The end of the log
    is merged in levels, unless it has a snapshot.
    """
    runs: list[list[tuple[SegmentName, float]]] = [[]]
    for (previous, _), (name, one) in pairwise(listed):
        if name.after_position != previous.last_position:
            runs.append([])
        # A segment whose name shows that the clock was set back must stay. The first listed one might be such.
        is_mergeable = is_small(name, one.size_bytes) and name.last_timestamp_us >= previous.last_timestamp_us
        if is_mergeable:
            runs[-1].append((name, fill(name, one.size_bytes)))
        if not is_mergeable or name.last_position in snapshots:
            runs.append([])
    end = runs[-1]
    while end and end[0][1] * _LEVEL_FACTOR > sum(share for _, share in end):
        del end[0]
    return [group for run in runs for group in _pack(run) if len(group) > 1]


def _pack(run: Iterable[tuple[SegmentName, float]]) -> Iterator[list[SegmentName]]:
    group = list[SegmentName]()
    filled = 0.0
    for name, share in run:
        if filled + share > 1 or len(group) == _MAX_SEGMENTS_PER_MERGE:
            yield group
            group, filled = [], 0.0
        group.append(name)
        filled += share
    yield group


def merge_segments(
    archive: Archive, listed: Sequence[ListedSegment], snapshots: Collection[Bookmark]
) -> list[str]:
    """Merge listed segments as `plan_merges` says. Return descriptions of the corrupt ones, which are left alone.

    The store's errors propagate.
    """
    problems = list[str]()
    listed = [one for one in listed if not one[0].is_trimmed]
    duplicates = _find_duplicates(archive, listed, problems)
    for group in plan_merges([one for one in listed if one[0] not in duplicates], snapshots):
        for parts in _download_joinable_parts(archive, group, problems):
            if len(parts) > 1:
                try:
                    after = next(iter(parts)).after_position
                    merged = encode_segment(archive.database_id, after, chain.from_iterable(parts.values()))
                    archive.put_segment(merged, reads_back=True)
                except Corrupt as error:
                    problems.append(error.summary)
                else:
                    _delete(archive, parts)
    _delete(archive, (name for name, _ in listed if name in duplicates))
    return problems


def _find_duplicates(
    archive: Archive, listed: Sequence[ListedSegment], problems: list[str]
) -> set[SegmentName]:
    """Return the segments whose log chunks are all in a larger segment that is intact and durable."""
    spanned: dict[SegmentName, list[SegmentName]] = {}
    outer = None
    whole = [name for name, _ in listed if name.ends_with_complete_entry and name.entry_count > 0]
    for name in sorted(whole, key=lambda one: (one.end_position_sort_key, one.entry_count), reverse=True):
        if outer and outer.spans(name):
            spanned.setdefault(outer, []).append(name)
        else:
            outer = name
    found = set[SegmentName]()
    for outer, inner in spanned.items():
        try:
            index = archive.segment_reader.verify(outer)
        except Corrupt as error:
            problems.append(error.summary)
            continue
        archive.store.ensure_object_durable(str(outer))
        held = {index.after_position, *(one.position for one in index.log_chunks)}
        found.update(one for one in inner if one.after_position in held and one.last_position in held)
    return found


def _download_joinable_parts(
    archive: Archive, group: Sequence[SegmentName], problems: list[str]
) -> Iterator[dict[SegmentName, Iterator[bytes]]]:
    """Yield the log chunks of consecutive segments. A missing or corrupt segment splits the group."""

    def download(name: SegmentName) -> tuple[int, Iterator[bytes]] | None:
        try:
            if (data := archive.store.read(str(name), 0, limits.MAX_COLD_OBJECT_BYTES)) is None:
                return None  # another merger or retention came first
            index, chunks = open_segment(data, str(name))
            check_index_matches_name(index, name)
        except Corrupt as error:
            problems.append(error.summary)
            return None
        return index.log_chunks[0].time_us, chunks

    parts: dict[SegmentName, Iterator[bytes]] = {}
    last_us = 0
    for name, found in zip(
        group, map_with_read_ahead(download, group, _CONCURRENT_REQUESTS, retries=0), strict=True
    ):
        if found is None or found[0] < last_us:  # timestamps never decrease within a segment
            yield parts
            parts = {}
        if found is not None:
            parts[name] = found[1]
        last_us = name.last_timestamp_us
    yield parts


def _delete(archive: Archive, segments: Iterable[SegmentName]) -> None:
    for _ in map_with_read_ahead(archive.store.delete, map(str, segments), _CONCURRENT_REQUESTS, retries=0):
        pass
