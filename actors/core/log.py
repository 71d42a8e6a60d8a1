"""A follower's log of one database: append, truncate, commit and compact."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence

import msgspec

from raylite.actors.core import messages as m
from raylite.actors.core.chunk import Chunk
from raylite.actors.core.log_effects import (
    Store,
    StoreBase,
    StoreBootstrap,
    StoreChunk,
    StoreCommitted,
    StoreTruncate,
)
from raylite.actors.core.log_index import LogBase, LogIndex
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Corrupt
from raylite.policies.quorum import Members


class UnindexedRange(msgspec.Struct, frozen=True):
    """A committed part of a follower's log that is still in the journal on disk, but no longer in the in-memory index.

    Its chunks follow `start`, end at `end`, and are stored in the journal segments `first` to `last`.
    """

    start: LogBase
    end: Bookmark
    first: int
    last: int


class StoredLog:
    """A follower's log of one database, and its commit position.

    Attributes:
        index: The in-memory index of the newest part of the log.
        unindexed_ranges: The committed ranges before the index.
        committed: The commit position. It lies within the index and never decreases. Entries up to it are never
            truncated.
        join_segment: The journal segment that records the follower's join.
        base_segment: The journal segment that records the log's base.
    """

    def __init__(self, index: LogIndex, committed: Bookmark | None = None, *, join_segment: int = 0) -> None:
        self.index, self.unindexed_ranges = index, list[UnindexedRange]()
        self.committed = committed or index.base
        self.join_segment = self.base_segment = join_segment

    @property
    def base(self) -> Bookmark:
        """The position after which the log starts."""
        return self.unindexed_ranges[0].start.position if self.unindexed_ranges else self.index.base

    @property
    def start(self) -> LogBase | None:
        """The position after which the log starts, with its membership and epochs.

        None if the log has no members yet.
        """
        return self.unindexed_ranges[0].start if self.unindexed_ranges else self.index.base_after_chunks(0)

    @property
    def oldest_segment(self) -> int | None:
        """The number of the journal segment with the log's first chunk, or None if the log has no chunks."""
        if self.unindexed_ranges:
            return self.unindexed_ranges[0].first
        return self.index.record_locations[0].segment if self.index.record_locations else None

    def unindex_before_segment(self, segment: int) -> None:
        """Drop the committed chunks before this segment from the index. They stay on disk."""
        index = self.index
        if not index.record_locations or index.record_locations[0].segment >= segment:
            return
        count = bisect_left(index.record_locations, segment, key=lambda location: location.segment)
        count = index.round_down_to_entry(count)
        while count and index.position(count).sequence > self.committed.sequence:
            count = index.round_down_to_entry(count - 1)
        start, end = index.base_with_earliest_members, index.base_after_chunks(count)
        if count and start and end:
            first, last = index.record_locations[0].segment, index.record_locations[count - 1].segment
            self.unindexed_ranges.append(UnindexedRange(start, end.position, first, last))
            index.compact(count, end)

    def unindexed_range_after(self, position: Bookmark) -> UnindexedRange | None:
        """Return the range of chunks that follows `position` and is on disk but not in the in-memory index, or None."""
        if position == self.index.base or position.sequence > self.index.base.sequence:
            return None
        starts = ((part, part.start.position) for part in reversed(self.unindexed_ranges))
        return next((part for part, at in starts if at == position or at.sequence < position.sequence), None)

    def bootstrap(self, members: Members, base: LogBase | None) -> list[Store]:
        """Set the log's initial membership unless it already has one. With `base`, start the log after that entry.

        A follower that missed the bootstrap when the database was created may already have entries, which are kept.
        """
        if self.index.members is not None:
            return []
        if base is not None:
            return self.rebase(base)  # one record stores both the base and the members, atomically
        self.index.bootstrap(members)
        return [StoreBootstrap(members)]

    def rebase(self, base: LogBase) -> list[Store]:
        """Restart the log after the committed entry `base`. Do nothing if the log has that entry or a later commit."""
        if self.index.find(base.position) is not None or self.committed.sequence >= base.position.sequence:
            return []
        self.start_after(base)
        return [StoreBase(base)]

    def compact(self, archived: Bookmark) -> list[Store]:
        """Drop the entries up to `archived`, which cold storage has, but not beyond the local commit position.

        An unindexed range is dropped only as a whole, because the metadata of its entries is not in memory.
        """
        end = min(archived, self.committed, key=lambda position: position.sequence)
        base: LogBase | None = None
        if end.sequence < self.index.base.sequence:
            passed = bisect_right(
                self.unindexed_ranges, end.sequence, key=lambda part: part.start.position.sequence
            )
            base = self.unindexed_ranges[passed - 1].start if passed else None
        elif (count := self.index.find(end)) is not None and self.index.round_down_to_entry(count) == count:
            base = self.index.base_after_chunks(count)
        if base is None or base.position == self.base:
            return []
        self.start_after(base)
        return [StoreBase(base)]

    def start_after(self, base: LogBase) -> None:
        """Make the log start after the entry `base`. Later entries are kept only if the log contains that entry."""
        count = self.index.find(base.position)
        if count is None and base.position.sequence <= self.index.base.sequence:
            passed = bisect_right(
                self.unindexed_ranges, base.position.sequence, key=lambda part: part.start.position.sequence
            )
            if passed:
                self.unindexed_ranges[:passed] = [
                    msgspec.structs.replace(self.unindexed_ranges[passed - 1], start=base)
                ]
            return
        self.unindexed_ranges = []
        if count is None:
            self.index = LogIndex.starting_after(base)
        elif count:
            self.index.compact(count, base)
        self.committed = max(self.committed, base.position, key=lambda position: position.sequence)

    def clear(self) -> None:
        """Drop all entries and the membership of this log."""
        self.index, self.unindexed_ranges = LogIndex(self.index.base, None), []
        self.committed = self.index.base

    def extend(self, start: int, chunks: Sequence[Chunk], encoded: Sequence[bytes]) -> list[Store]:
        """Store `chunks` at index `start`, truncating a conflicting suffix.

        Raise `Corrupt` if that suffix is committed.
        """
        index, effects = self.index, list[Store]()
        kept = self._count_chunks_to_keep(start, chunks) if start < len(index.chunks) else start
        if kept < len(index.chunks):
            committed = index.find(self.committed)
            if committed is None or kept < committed:
                raise Corrupt(
                    "the database's log",
                    f"entry {self.committed}",
                    "the primary's log conflicts with entries that are already committed",
                )
            index.truncate(kept)
            effects.append(StoreTruncate(index.position(kept)))
        for chunk, data in zip(chunks[kept - start :], encoded[kept - start :], strict=True):
            index.append(chunk)
            effects.append(StoreChunk(chunk, data))
        return effects

    def would_truncate_committed(self, start: int, chunks: Sequence[Chunk]) -> bool:
        """Return whether `extend` would have to replace a committed chunk."""
        committed = self.index.chunks[start : self.index.find(self.committed) or 0]
        return any(old.position != new.position for old, new in zip(committed, chunks, strict=False))

    def _count_chunks_to_keep(self, start: int, chunks: Sequence[Chunk]) -> int:
        """Return how many chunks of the log to keep: all, or those before the first that differs from `chunks`."""
        for count, chunk in enumerate(self.index.chunks[start : start + len(chunks)], start):
            if chunk.position.digest != chunks[count - start].position.digest:
                return count
        return len(self.index.chunks)

    def advance_commit(self, message: m.Append) -> list[Store]:
        """Advance the commit position to the leader's, as far as this stored append proves that the logs match."""
        committed = message.committed
        if committed.sequence <= self.committed.sequence:
            return []
        if committed.sequence >= message.position.sequence:  # otherwise this append covers that whole entry
            committed = self._capped_commit_position(message)
            if committed.sequence <= self.committed.sequence:
                return []
        self.committed = committed
        return [StoreCommitted(committed)]

    def _capped_commit_position(self, message: m.Append) -> Bookmark:
        """Return the leader's commit position, capped at the last complete entry that this append proves to match."""
        shared = self.index.position(self.index.round_down_to_entry(self.index.find(message.position) or 0))
        return shared if shared.sequence < message.committed.sequence else message.committed

    def read(self, after: Bookmark, limit: int) -> slice | None:
        """Return the slice of indexed chunks that follows position `after`, or None if that position is not indexed.

        The slice has up to about `limit` bytes, but at least one chunk if there is one. It never includes chunks of an
        incomplete last entry.
        """
        start = self.index.find(after)
        if start is None:
            return None
        size, end, whole = 0, start, self.index.round_down_to_entry(len(self.index.chunks))
        for chunk in self.index.chunks[start:whole]:
            size += chunk.size
            if end > start and size > limit:
                break
            end += 1
        return slice(start, end)
