"""A replica's state machine: it stores all chunks, and publishes the committed ones (docs/internals/protocol.md)."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from raylite.actors.core.history import LogHistory
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.chunk import (
    Chunk,
    check_chunks_end_at_position,
    common_prefix_length,
    parse_chunks_metadata,
)


class AppendChunksToWal(msgspec.Struct, frozen=True):
    """An effect: append these log chunks to the replica's WAL, without making them visible to readers."""

    chunks: Sequence[Chunk]
    encoded: Sequence[bytes]


class TruncateWalChunks(msgspec.Struct, frozen=True):
    """An effect: remove the log chunks after `position` from the replica's WAL. No reader has seen them."""

    position: Bookmark


class PublishToReaders(msgspec.Struct, frozen=True):
    """An effect: make the log entries up to `position` visible to the replica's readers.

    `commit_time_us` is the leader's wall clock at the commit in microseconds, or 0 if it is unknown.
    """

    position: Bookmark
    commit_time_us: int


class RebuildReplica(msgspec.Struct, frozen=True):
    """An effect: rebuild the replica from an empty file, as its readers saw an entry that the leader's log lacks."""

    reason: str


class ReplyToLeader(msgspec.Struct, frozen=True):
    """An effect: send the leader the replica's reply to an append."""

    message: m.FollowerReply


Effect = AppendChunksToWal | TruncateWalChunks | PublishToReaders | RebuildReplica | ReplyToLeader


class ReplicaLog:
    """A replica's view of one database's log.

    An entry is published (made visible to readers) only once the leader has reported that it, or a later entry of the
    same log, is committed. Entries are compared by digest.

    Attributes:
        reader_visible_position: The newest entry that is visible to readers. It is committed, and only
            `reset_to_visible_position` lowers it.
        chunks_hidden_from_readers: The consecutive chunks that are written after `reader_visible_position`.
    """

    parse_chunks = staticmethod(parse_chunks_metadata)

    def __init__(self, database_id: str, published: Bookmark, epoch: int = 0) -> None:
        self.database_id = database_id
        self.reader_visible_position = published
        self.epoch = max(epoch, published.epoch)
        self.chunks_hidden_from_readers: list[Chunk] = []
        self.log_history = LogHistory(published)

    @property
    def last_chunk_position(self) -> Bookmark:
        return (
            self.chunks_hidden_from_readers[-1].position
            if self.chunks_hidden_from_readers
            else self.reader_visible_position
        )

    def receive(self, message: m.AppendRequest) -> list[Effect]:
        """Handle an append and return its effects. A malformed append raises `Corrupt` and changes nothing."""
        if message.epoch < self.epoch:
            return [ReplyToLeader(m.StaleEpoch(self.database_id, message.message_number, self.epoch))]
        chunks = self.parse_chunks(message.previous_position, message.chunks)
        check_chunks_end_at_position(chunks, message.end_position)
        self.epoch = message.epoch
        if message.epoch_table:
            self.log_history.merge_epoch_table(message.epoch_table)
        start = self._find_where_append_attaches(message.previous_position, chunks)
        if start is None:
            return [ReplyToLeader(self._log_mismatch_reply(message))]
        skip, kept = start
        effects = self._append_chunks(kept, chunks[skip:], message.chunks[skip:])
        effects += self._publish_committed_entries(message)
        return [
            *effects,
            ReplyToLeader(
                m.AppendReply(self.database_id, message.message_number, message.epoch, message.end_position)
            ),
        ]

    def on_log_diverged(self, message: m.ReplicaLogDiverged) -> list[Effect]:
        """Handle a leader's report that its log lacks the newest entry that this replica's readers can see.

        Return an effect that rebuilds the replica, or none if the report is from an older epoch.
        """
        if message.epoch < self.epoch:
            return []
        self.epoch = message.epoch
        return [
            RebuildReplica(
                f"the primary of epoch {message.epoch} does not have this replica's "
                f"last log entry, {self.reader_visible_position}"
            )
        ]

    def reset_to_visible_position(self, published: Bookmark) -> None:
        """Reset the log to end at the position `published`, because the later chunks could not be written to disk."""
        self.chunks_hidden_from_readers.clear()
        self.reader_visible_position = published

    def _log_mismatch_reply(self, message: m.AppendRequest) -> m.LogMismatch:
        return m.LogMismatch(
            self.database_id,
            message.message_number,
            message.epoch,
            self.last_chunk_position,
            self.reader_visible_position,
        )

    def _find_where_append_attaches(
        self, previous: Bookmark, chunks: Sequence[Chunk]
    ) -> tuple[int, int] | None:
        """Find where an append's `chunks`, which follow the position `previous`, continue this replica's log.

        Return two counts: the leading `chunks` to skip because readers already see them, and the stored chunks
        that readers cannot see yet and that precede the rest. Return None if the append does not connect.
        """
        if previous.digest == self.reader_visible_position.digest:
            return 0, 0
        for count, chunk in enumerate(self.chunks_hidden_from_readers, 1):
            if chunk.position.digest == previous.digest:
                return 0, count
        for skip, chunk in enumerate(chunks, 1):
            if chunk.position.digest == self.reader_visible_position.digest:
                return skip, 0
        return None

    def _append_chunks(self, kept: int, chunks: Sequence[Chunk], encoded: Sequence[bytes]) -> list[Effect]:
        same = common_prefix_length(self.chunks_hidden_from_readers[kept:], chunks)
        if same == len(chunks):
            return []
        effects = self._truncate_unpublished_chunks(kept + same)
        self.chunks_hidden_from_readers += chunks[same:]
        return [*effects, AppendChunksToWal(chunks[same:], encoded[same:])]

    def _truncate_unpublished_chunks(self, count: int) -> list[Effect]:
        if count == len(self.chunks_hidden_from_readers):
            return []
        del self.chunks_hidden_from_readers[count:]
        return [TruncateWalChunks(self.last_chunk_position)]

    def _publish_committed_entries(self, message: m.AppendRequest) -> list[Effect]:
        count = self._count_committed_chunks(message.commit_position)
        if not count:
            return []
        for chunk in self.chunks_hidden_from_readers[:count]:
            if chunk.is_last_in_entry:
                self.log_history.record_entry(chunk.position)
        self.reader_visible_position = self.chunks_hidden_from_readers[count - 1].position
        del self.chunks_hidden_from_readers[:count]
        return [PublishToReaders(self.reader_visible_position, message.commit_time_us)]

    def _count_committed_chunks(self, committed: Bookmark) -> int:
        """Return how many of the chunks that readers cannot see yet lie at or before the entry `committed`.

        Returns 0 if that entry is not among them.
        """
        for count, chunk in enumerate(self.chunks_hidden_from_readers, 1):
            if chunk.is_last_in_entry and chunk.position.digest == committed.digest:
                return count
        return 0
