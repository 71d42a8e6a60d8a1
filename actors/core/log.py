"""A follower's log of one database: append, truncate, commit and compact."""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import chain

import msgspec

from raylite.actors.core.log_effects import (
    JournalWriteEffect,
    StoreChunk,
    StoreCommitPosition,
    StoreInitialMembers,
    StoreLogBase,
    StoreLogTruncation,
)
from raylite.actors.core.log_index import JournalRecordLocation, LogIndex
from raylite.protocol.bookmark import LOG_DIGEST_BYTES, Bookmark
from raylite.protocol.errors import Corrupt
from raylite.protocol.quorum import Members
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.chunk import Chunk
from raylite.protocol.replication.log_base import LogBase

_PACKED_CHUNK = struct.Struct(f"={LOG_DIGEST_BYTES}sIII")
"""A chunk's digest, and its record's segment (counted from the range's first), offset and size."""


class UnindexedLogRange(msgspec.Struct, frozen=True):
    """A committed part of a follower's log that is still in the journal on disk, but no longer in the in-memory index.

    Its chunks follow `log_state_before_range`. `packed_chunks` keeps 24 bytes for each, so that a read need not scan
    the journal, most of which belongs to other databases. It may begin with chunks that have been compacted since.
    """

    log_state_before_range: LogBase
    first_journal_segment: int
    packed_chunks: bytes

    def locations_after(self, position: Bookmark) -> Iterator[JournalRecordLocation] | None:
        """Return the locations of this range's chunks after `position`, or None if the range lacks that position."""
        start = self.packed_chunks.find(position.digest)
        if start >= 0 and not start % _PACKED_CHUNK.size:
            return self.locations(start + _PACKED_CHUNK.size)
        return self.locations() if position == self.log_state_before_range.position else None

    def locations(self, start: int = 0) -> Iterator[JournalRecordLocation]:
        """Yield the locations in `packed_chunks`, from the byte `start`."""
        for _, segment, offset, size in _PACKED_CHUNK.iter_unpack(memoryview(self.packed_chunks)[start:]):
            yield JournalRecordLocation(self.first_journal_segment + segment, offset, size)


class StoredLog:
    """A follower's log of one database, and its commit position.

    The log is stored in the follower's journal: numbered segment files that all its databases share.

    Attributes:
        log_index: The in-memory index of the newest part of the log.
        unindexed_ranges: The older, committed parts of the log, which are only on disk.
        commit_position: The commit position. It lies within the index and never decreases. Entries up to
            it are never truncated.
        segment_recording_log_creation: The number of the segment that records this log's creation.
        segment_recording_log_start: The number of the segment that records where the log starts.
    """

    __slots__ = (
        "commit_position",
        "log_index",
        "segment_recording_log_creation",
        "segment_recording_log_start",
        "unindexed_ranges",
    )

    def __init__(self, index: LogIndex, committed: Bookmark | None = None, *, join_segment: int = 0) -> None:
        self.log_index = index
        self.unindexed_ranges = list[UnindexedLogRange]()
        self.commit_position = committed or index.base_position
        self.segment_recording_log_creation = self.segment_recording_log_start = join_segment

    @property
    def base_position(self) -> Bookmark:
        """The position after which the log starts."""
        return (
            self.unindexed_ranges[0].log_state_before_range.position
            if self.unindexed_ranges
            else self.log_index.base_position
        )

    @property
    def log_start_with_metadata(self) -> LogBase | None:
        """The position after which the log starts, with its membership and epochs.

        None if the log has no members yet.
        """
        return (
            self.unindexed_ranges[0].log_state_before_range
            if self.unindexed_ranges
            else self.log_index.log_base_after_compacting(0)
        )

    @property
    def oldest_journal_segment_number(self) -> int | None:
        """The number of the journal segment with the log's first chunk, or None if the log has no chunks."""
        if self.unindexed_ranges:
            return self.unindexed_ranges[0].first_journal_segment
        return (
            self.log_index.chunk_journal_locations[0].segment_number
            if self.log_index.chunk_journal_locations
            else None
        )

    def evict_index_before_segment(self, segment_number: int) -> None:
        """Drop from the in-memory index the committed chunks in journal segments before this one. They stay on disk."""
        index = self.log_index
        if (
            not index.chunk_journal_locations
            or index.chunk_journal_locations[0].segment_number >= segment_number
        ):
            return
        count = bisect_left(
            index.chunk_journal_locations, segment_number, key=lambda location: location.segment_number
        )
        count = index.round_down_to_entry_end(count)
        while count and index.position_after_chunks(count).sequence > self.commit_position.sequence:
            count = index.round_down_to_entry_end(count - 1)
        start = index.log_start_with_earliest_members
        end = index.log_base_after_compacting(count)
        if count and start and end:
            first = index.chunk_journal_locations[0].segment_number
            packed = b"".join(
                _PACKED_CHUNK.pack(chunk.position.digest, at.segment_number - first, at.offset, at.size_bytes)
                for chunk, at in zip(index.chunks[:count], index.chunk_journal_locations, strict=False)
            )
            self.unindexed_ranges.append(UnindexedLogRange(start, first, packed))
            index.compact(count, end)

    def unindexed_locations_after(self, position: Bookmark, limit: int) -> list[JournalRecordLocation]:
        """Return the locations of the unindexed chunks after `position`: up to `limit` bytes, but at least one.

        The list is empty if no such chunk follows that position.
        """
        ranges = self.unindexed_ranges
        if not ranges or (
            position.sequence <= self.base_position.sequence and position != self.base_position
        ):
            return []
        following = bisect_left(
            ranges, position.sequence, lo=1, key=lambda part: part.log_state_before_range.position.sequence
        )
        first = ranges[following - 1].locations_after(position)
        if first is None:
            return []
        chosen: list[JournalRecordLocation] = []
        for location in chain(first, chain.from_iterable(part.locations() for part in ranges[following:])):
            limit -= location.size_bytes
            if chosen and limit < 0:
                break
            chosen.append(location)
        return chosen

    def bootstrap(self, members: Members, base: LogBase | None) -> list[JournalWriteEffect]:
        """Set the log's initial membership unless it already has one. With `base`, start the log after that entry.

        A follower that missed the bootstrap when the database was created may already have entries, which are kept.
        """
        if self.log_index.members is not None:
            return []
        if base is not None:
            # One record stores both the base and the members, atomically.
            return self.reset_to_start_after_entry(base)
        self.log_index.set_initial_members(members)
        return [StoreInitialMembers(members)]

    def reset_to_start_after_entry(self, base: LogBase) -> list[JournalWriteEffect]:
        """Drop the log's entries, and make it start after the committed entry `base`.

        Does nothing if the log has that entry, or if its commit position is already at or beyond it.
        """
        if (
            self.log_index.count_chunks_through(base.position) is not None
            or self.commit_position.sequence >= base.position.sequence
        ):
            return []
        self.set_log_start(base)
        return [StoreLogBase(base)]

    def compact(self, archived: Bookmark) -> list[JournalWriteEffect]:
        """Drop the log's entries up to `archived`, which cold storage has, but not beyond the commit position.

        Return the effects that record this on disk. A range of old entries that was evicted from the in-memory
        index is dropped only as a whole, because the metadata of its entries is not in memory.
        """
        end = min(archived, self.commit_position, key=lambda position: position.sequence)
        base: LogBase | None = None
        if end.sequence < self.log_index.base_position.sequence:
            passed = bisect_right(
                self.unindexed_ranges,
                end.sequence,
                key=lambda part: part.log_state_before_range.position.sequence,
            )
            base = self.unindexed_ranges[passed - 1].log_state_before_range if passed else None
        elif (
            count := self.log_index.count_chunks_through(end)
        ) is not None and self.log_index.round_down_to_entry_end(count) == count:
            base = self.log_index.log_base_after_compacting(count)
        if base is None or base.position == self.base_position:
            return []
        self.set_log_start(base)
        return [StoreLogBase(base)]

    def set_log_start(self, base: LogBase) -> None:
        """Make the log start after the entry `base`. Later entries are kept only if the log contains that entry."""
        count = self.log_index.count_chunks_through(base.position)
        if count is None and base.position.sequence <= self.log_index.base_position.sequence:
            passed = bisect_right(
                self.unindexed_ranges,
                base.position.sequence,
                key=lambda part: part.log_state_before_range.position.sequence,
            )
            if passed:
                self.unindexed_ranges[:passed] = [
                    msgspec.structs.replace(self.unindexed_ranges[passed - 1], log_state_before_range=base)
                ]
            return
        self.unindexed_ranges = []
        if count is None:
            self.log_index = LogIndex.create_starting_after(base)
        elif count:
            self.log_index.compact(count, base)
        self.commit_position = max(
            self.commit_position, base.position, key=lambda position: position.sequence
        )

    def clear(self) -> None:
        """Drop all entries and the membership of this log."""
        self.log_index = LogIndex(self.log_index.base_position, None)
        self.unindexed_ranges = []
        self.commit_position = self.log_index.base_position

    def append_chunks(
        self, start: int, chunks: Sequence[Chunk], encoded: Sequence[bytes]
    ) -> list[JournalWriteEffect]:
        """Append `chunks` after the first `start` chunks of the in-memory index, truncating a conflicting suffix.

        `encoded` holds the chunks' bytes. Return the effects that write the changes to disk. Raise `Corrupt` if
        a committed chunk would be truncated.
        """
        index = self.log_index
        effects: list[JournalWriteEffect] = []
        if start < len(index.chunks):
            kept = self._count_chunks_to_keep(start, chunks)
            chunks, encoded = chunks[kept - start :], encoded[kept - start :]
            if kept < len(index.chunks):
                committed = index.count_chunks_through(self.commit_position)
                if committed is None or kept < committed:
                    raise Corrupt(
                        "the database's log",
                        f"entry {self.commit_position}",
                        "the primary's log conflicts with entries that are already committed",
                    )
                index.truncate(kept)
                effects.append(StoreLogTruncation(index.position_after_chunks(kept)))
        for number, chunk in enumerate(chunks):
            index.append(chunk)
            effects.append(StoreChunk(chunk, encoded[number]))
        return effects

    def would_truncate_committed(self, start: int, chunks: Sequence[Chunk]) -> bool:
        """Return whether `append_chunks` would have to replace a committed chunk."""
        committed = self.log_index.chunks[
            start : self.log_index.count_chunks_through(self.commit_position) or 0
        ]
        return any(old.position != new.position for old, new in zip(committed, chunks, strict=False))

    def _count_chunks_to_keep(self, start: int, chunks: Sequence[Chunk]) -> int:
        """Return how many indexed chunks remain when `chunks` are appended after the first `start` of them.

        That is all of them if none conflicts with `chunks`, and otherwise those before the first conflict.
        """
        for count, chunk in enumerate(self.log_index.chunks[start : start + len(chunks)], start):
            if chunk.position.digest != chunks[count - start].position.digest:
                return count
        return len(self.log_index.chunks)

    def advance_commit(self, message: m.AppendRequest) -> list[JournalWriteEffect]:
        """Advance the commit position towards the leader's, but only as far as the two logs are known to match.

        The append that was just stored shows how far they match.
        """
        commit_position = message.commit_position
        if commit_position.sequence <= self.commit_position.sequence:
            return []
        # With an earlier commit position, this append covers that whole entry.
        if commit_position.sequence >= message.end_position.sequence:
            commit_position = self._commit_position_capped_to_append(message)
            if commit_position.sequence <= self.commit_position.sequence:
                return []
        self.commit_position = commit_position
        return [StoreCommitPosition(commit_position)]

    def commit_if_stored(self, committed: Bookmark) -> list[JournalWriteEffect]:
        """Advance the commit position to a committed entry, if its digest shows that this log has it."""
        if (
            committed.sequence <= self.commit_position.sequence
            or self.log_index.count_chunks_through(committed) is None
        ):
            return []
        self.commit_position = committed
        return [StoreCommitPosition(committed)]

    def _commit_position_capped_to_append(self, message: m.AppendRequest) -> Bookmark:
        """Return the leader's commit position, capped at the last entry that is complete at the append's end.

        Only up to there is this log known to match the leader's.
        """
        shared = self.log_index.position_after_chunks(
            self.log_index.round_down_to_entry_end(
                self.log_index.count_chunks_through(message.end_position) or 0
            )
        )
        return shared if shared.sequence < message.commit_position.sequence else message.commit_position

    def chunk_slice_after(self, after: Bookmark, limit: int) -> slice | None:
        """Return the slice of indexed chunks that follows position `after`, or None if that position is not indexed.

        The slice has up to about `limit` bytes, but at least one chunk if there is one. It never includes chunks of an
        incomplete last entry.
        """
        start = self.log_index.count_chunks_through(after)
        if start is None:
            return None
        size = 0
        end = start
        whole = self.log_index.round_down_to_entry_end(len(self.log_index.chunks))
        for chunk in self.log_index.chunks[start:whole]:
            size += chunk.size_bytes
            if end > start and size > limit:
                break
            end += 1
        return slice(start, end)
