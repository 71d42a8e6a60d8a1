"""The in-memory index of a log. It holds positions and metadata, but no page data."""

from __future__ import annotations

from collections.abc import Iterable
from sys import intern

import msgspec

from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication.chunk import Chunk, EntryKind
from raylite.protocol.replication.log_base import LogBase, record_epoch_start


class JournalRecordLocation(msgspec.Struct, frozen=True, gc=False):
    """The location of a record in the journal: its segment number, and its offset and size in bytes."""

    segment_number: int
    offset: int
    size_bytes: int


class LogIndex:
    """The in-memory metadata of a log's consecutive chunks after `base_position`.

    Only the last entry can be incomplete, and `last_entry_position` excludes it. The arguments `members`, `epochs` and
    `base_us` describe the log up to the base (see `LogBase`). The caller that stores the chunks fills in
    `chunk_journal_locations`.
    """

    __slots__ = (
        "_base_timestamp_us",
        "_compacted_chunk_count",
        "_complete_chunk_count",
        "_count_by_digest",
        "_membership_history",
        "base_position",
        "chunk_journal_locations",
        "chunks",
        "epoch_table",
    )

    def __init__(
        self,
        base: Bookmark,
        members: Members | None,
        chunks: Iterable[Chunk] = (),
        *,
        epochs: Iterable[tuple[int, int]] = (),
        base_us: int = 0,
    ) -> None:
        self.base_position = base
        self._base_timestamp_us = base_us
        self.chunks: list[Chunk] = []
        self.chunk_journal_locations: list[JournalRecordLocation] = []
        self._complete_chunk_count = self._compacted_chunk_count = 0
        self._count_by_digest: dict[bytes, int] = {base.digest: 0}
        self._membership_history: list[tuple[int, Members]] = (
            [] if members is None else [(-1, _share_names(members))]
        )
        self.epoch_table: list[tuple[int, int]] = list(epochs)
        for chunk in chunks:
            self.append(chunk)

    @classmethod
    def create_starting_after(cls, base: LogBase) -> LogIndex:
        return cls(base.position, base.members, (), epochs=base.epoch_table, base_us=base.entry_unix_time_us)

    @property
    def last_entry_position(self) -> Bookmark:
        """The position of the last complete entry, or the position after which the log starts if there is none."""
        return self.position_after_chunks(self._complete_chunk_count)

    @property
    def last_entry_timestamp_us(self) -> int:
        """The timestamp of the entry at `last_entry_position`, or 0 if the log has never had an entry."""
        return self._timestamp_us_of_nth_chunk(self._complete_chunk_count)

    @property
    def members(self) -> Members | None:
        """The newest membership in the log, committed or not.

        Without a membership entry, it is the membership at the start of the log.
        """
        return self._membership_history[-1][1] if self._membership_history else None

    def set_initial_members(self, members: Members) -> None:
        """Set the initial membership. Chunks that arrived earlier are kept."""
        self._membership_history.insert(0, (-1, _share_names(members)))

    def position_after_chunks(self, count: int) -> Bookmark:
        return self.chunks[count - 1].position if count else self.base_position

    def count_chunks_through(self, position: Bookmark) -> int | None:
        """Return the number of chunks up to and including `position`, or None if it is not in this index."""
        end = self._count_by_digest.get(position.digest)
        return None if end is None else end - self._compacted_chunk_count

    def round_down_to_entry_end(self, count: int) -> int:
        """Return how many of the first `count` chunks remain without those of an incomplete last log entry."""
        while count and not self.chunks[count - 1].is_last_in_entry:
            count -= 1
        return count

    def log_base_after_compacting(self, count: int) -> LogBase | None:
        """Return the start position and metadata that the log would have if its first `count` chunks were compacted.

        The chunks must end with a complete entry. Returns None if the log has no membership at that point.
        """
        position = self.position_after_chunks(count)
        members = next((one for end, one in reversed(self._membership_history) if end < count), None)
        if members is None:
            return None
        epochs = tuple(epoch for epoch in self.epoch_table if epoch[1] <= position.sequence)
        return LogBase(position, members, epochs, self._timestamp_us_of_nth_chunk(count))

    @property
    def log_start_with_earliest_members(self) -> LogBase | None:
        """The entry after which this index starts, with its membership and epochs.

        If the membership at that entry is unknown, the first membership in the log is used.
        """
        return self.log_base_after_compacting(0) or (
            LogBase(self.base_position, self._membership_history[0][1]) if self._membership_history else None
        )

    def _timestamp_us_of_nth_chunk(self, count: int) -> int:
        return self.chunks[count - 1].unix_time_us if count else self._base_timestamp_us

    def append(self, chunk: Chunk) -> None:
        """Append a chunk to the index. Raise `Corrupt` if it cannot follow the last chunk."""
        position = chunk.position
        last = self.chunks[-1] if self.chunks else None
        end = last.position if last else self.base_position
        if last is None or last.is_last_in_entry:  # the chunk must start the next entry
            fits = (
                chunk.index_in_entry == 0
                and position.sequence == end.sequence + 1
                and position.epoch >= end.epoch
            )
        else:  # the chunk must continue the incomplete entry
            same_entry = position.sequence == end.sequence and position.epoch == end.epoch
            fits = same_entry and chunk.index_in_entry == last.index_in_entry + 1
        if not fits or (chunk.kind is EntryKind.MEMBERS) != (chunk.new_members is not None):
            raise Corrupt(
                "the database's log",
                f"entry {position}",
                f"part {chunk.index_in_entry} of this entry arrived out of order",
            )
        self.chunks.append(chunk)
        count = len(self.chunks)
        self._count_by_digest[position.digest] = count + self._compacted_chunk_count
        if chunk.is_last_in_entry:
            self._complete_chunk_count = count
            if chunk.new_members is not None:
                self._membership_history.append((count - 1, chunk.new_members))
        if not self.epoch_table or self.epoch_table[-1][0] != position.epoch:
            record_epoch_start(self.epoch_table, position)

    def compact(self, count: int, base: LogBase) -> None:
        """Drop the first `count` chunks from the index. `base` is their last entry, after which it then starts."""
        for position in (self.base_position, *(chunk.position for chunk in self.chunks[: count - 1])):
            del self._count_by_digest[position.digest]
        del self.chunks[:count], self.chunk_journal_locations[:count]
        self._compacted_chunk_count += count
        self._complete_chunk_count -= count
        self.base_position = base.position
        self._base_timestamp_us = base.entry_unix_time_us
        later = [(at - count, members) for at, members in self._membership_history if at >= count]
        self._membership_history = [(-1, base.members), *later]

    def truncate(self, count: int) -> None:
        """Truncate the index to its first `count` chunks."""
        for chunk in self.chunks[count:]:
            del self._count_by_digest[chunk.position.digest]
        del self.chunks[count:], self.chunk_journal_locations[count:]
        self._complete_chunk_count = self.round_down_to_entry_end(count)
        while self._membership_history and self._membership_history[-1][0] >= count:
            self._membership_history.pop()
        end = self.position_after_chunks(count)
        while self.epoch_table and self.epoch_table[-1][1] > end.sequence:
            self.epoch_table.pop()


def _share_names(members: Members) -> Members:
    """Return equal members with interned names. A follower keeps a membership for each of thousands of idle logs."""
    return Members(
        tuple(Member(intern(one.follower), one.incarnation) for one in members.current), members.incoming
    )
