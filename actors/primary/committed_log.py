"""The committed part of a database's log, as the source of its uploads."""

from __future__ import annotations

from raylite.actors.core.entry_writer import NewlyWrittenChunk
from raylite.actors.primary.replicator import Replicator
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt, Unreachable
from raylite.protocol.replication import messages as m


class CommittedLog:
    """Reads a database's log from memory or from its followers, and leaves out uncommitted and conflicting entries."""

    def __init__(self, replicator: Replicator) -> None:
        self._replicator = replicator

    async def read(self, after: Bookmark, limit: int) -> list[bytes]:
        """Return the next committed chunks after a position, about as many as one request to a follower returns.

        Return [] at the log's end.

        Raises:
            Corrupt: The log no longer has the position `after`.
            Unreachable: No follower that responds has the chunks.
        """
        if not self.estimate_bytes_after(after):
            return []
        if chunks := self._read_from_memory(after, limit):
            return chunks
        response = await self._replicator.read_log_from_followers(
            after, committed=True, priority=m.ReadPriority.UPLOAD
        )
        if isinstance(response, m.PositionNotFound):
            raise Corrupt(
                "the database's log",
                f"entry {after}",
                f"the followers' logs start at {response.log_base_position} and lack this entry",
            )
        if not response.chunks:
            raise Unreachable(
                "cannot read the database's log",
                f"no follower that responds has the log entries after {after}",
            )
        return response.chunks

    def _read_from_memory(self, after: Bookmark, limit: int) -> list[bytes]:
        leader = self._replicator.state_machine.leader
        assert leader is not None, "the takeover is complete"
        first = leader.chunk_window.chunk_ordinal_after_position(after)
        chunks: list[bytes] = []
        for ordinal in () if first is None else range(first, leader.commit_index.committed_chunk_ordinal):
            chunk = leader.chunk_window.chunk_at_ordinal(ordinal)
            assert isinstance(chunk, NewlyWrittenChunk), "the window holds only this primary's chunks"
            if limit <= 0 or not isinstance(chunk.encoded_bytes_or_wal_chunk, bytes):
                break
            chunks.append(chunk.encoded_bytes_or_wal_chunk)
            limit -= chunk.size_bytes
        return chunks

    def newest_position(self) -> Bookmark:
        committed = self._replicator.state_machine.commit_position
        assert committed is not None, "the takeover is complete"
        return committed

    def bytes_committed_in_epoch(self) -> int:
        """Return the number of bytes of log that this primary has committed in its epoch (Raft term)."""
        leader = self._replicator.state_machine.leader
        assert leader is not None, "the takeover is complete"
        waiting = leader.chunk_window.chunks_in_range(
            leader.commit_index.committed_chunk_ordinal, leader.chunk_window.end_chunk_ordinal
        )
        return leader.chunk_window.total_added_bytes - sum(one.size_bytes for one in waiting)

    def compact(self, uploaded: Bookmark) -> None:
        """Let the followers compact their logs up to an entry that cold storage holds."""
        self._replicator.compact_follower_logs(uploaded)

    def epoch_table(self) -> tuple[tuple[int, int], ...]:
        """Return the table that says which epoch wrote each range of the log. See `LogHistory`."""
        history = self._replicator.state_machine.log_history
        assert history is not None, "the takeover is complete"
        return history.epoch_table

    async def contains_position(self, position: Bookmark) -> bool:
        """Return whether the entry at `position` belongs to this log's history.

        If the followers no longer hold the entry, its digest may be unknown. A matching epoch and sequence
        number then count as True.
        """
        history = self._replicator.state_machine.log_history
        assert history is not None, "the takeover is complete"
        if not history.contains(position):
            return False
        if history.has_digest_for(position):
            return True
        # A clone counts the same epochs and sequences as its original. Only the digest tells them apart.
        response = await self._replicator.read_log_from_followers(position, 0)
        return (
            isinstance(response, m.ReadChunksReply)
            or not response.log_base_position.sequence
            <= position.sequence
            <= response.last_entry_position.sequence
        )

    def estimate_bytes_after(self, after: Bookmark) -> int:
        """Return 1 if any committed entry follows this position, else 0, as a lower bound on the bytes to upload.

        The real size in bytes is not known.
        """
        committed = self.newest_position()
        if after.digest == committed.digest:
            return 0
        return int(after.sequence <= committed.sequence)  # if equal, `after` lies within that entry
