"""Checks whether a bookmark belongs to a log's history (docs/internals/protocol.md)."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable

from raylite.protocol.bookmark import LOG_DIGEST_BYTES, Bookmark
from raylite.protocol.errors import BookmarkError
from raylite.protocol.limits import EPOCHS_SKIPPED_ON_COLD_RECOVERY, MAX_KEPT_LOG_DIGESTS
from raylite.protocol.replication.log_base import record_epoch_start

_ESTIMATED_BYTES_PER_TABLE_ITEM = 180
"""The approximate bytes of memory that `LogHistory` uses for each epoch that it keeps."""


class LogHistory:
    """Tells whether a position belongs to a log, by digest for recent entries and by epoch for older ones.

    Attributes:
        last_entry_position: The newest known entry.
        epoch_table: Pairs of an epoch and the sequence number of its first entry, in ascending order.
    """

    def __init__(self, end: Bookmark, epochs: Iterable[tuple[int, int]] = ()) -> None:
        self.last_entry_position = end
        self._epoch_table = list(epochs)
        self._digests = bytearray(end.digest)  # of the newest entries, in order

    @property
    def epoch_table(self) -> tuple[tuple[int, int], ...]:
        """The epoch table: pairs of an epoch and the sequence number of its first entry."""
        return tuple(self._epoch_table)

    @property
    def memory_bytes(self) -> int:
        """An estimate of the history's size in memory."""
        return len(self._digests) + len(self._epoch_table) * _ESTIMATED_BYTES_PER_TABLE_ITEM

    def merge_epoch_table(self, epochs: Iterable[tuple[int, int]]) -> None:
        """Adopt a leader's table of where each epoch starts in the log, but keep the local epochs that are newer."""
        reported = list(epochs)
        last = reported[-1] if reported else (0, 0)
        self._epoch_table = reported + [entry for entry in self._epoch_table if entry > last]

    def record_entry(self, position: Bookmark) -> None:
        """Record the position and digest of the log's next entry."""
        if not self._epoch_table or self._epoch_table[-1][0] != position.epoch:
            record_epoch_start(self._epoch_table, position)
        if position.sequence != self.last_entry_position.sequence + 1:
            self._digests.clear()
        self.last_entry_position = position
        self._digests += position.digest
        del self._digests[: -MAX_KEPT_LOG_DIGESTS * LOG_DIGEST_BYTES]

    def check_same_database(self, bookmark: Bookmark) -> None:
        """Raise `BookmarkError` if the bookmark belongs to another database."""
        if bookmark.history != self.last_entry_position.history:
            raise BookmarkError(str(bookmark), "belongs to another database")

    def ends_at_or_after(self, bookmark: Bookmark) -> bool:
        """Return whether the log's last entry is at or after this bookmark, comparing by epoch and then by sequence."""
        return (bookmark.epoch, bookmark.sequence) <= (
            self.last_entry_position.epoch,
            self.last_entry_position.sequence,
        )

    def check_bookmark(self, bookmark: Bookmark) -> None:
        """Raise `BookmarkError` if the bookmark is known not to be in this log."""
        self.check_same_database(bookmark)
        if not self.ends_at_or_after(bookmark) or not self._bookmark_matches_log_entry(bookmark):
            lost = "refers to a state that was lost when this database was rebuilt from cold storage"
            raise BookmarkError(
                str(bookmark),
                lost
                if self._was_entry_lost_in_cold_recovery(bookmark)
                else "is not in this database's history",
            )

    def contains(self, bookmark: Bookmark) -> bool:
        """Return whether the log has the entry at this bookmark.

        Recent entries are compared by digest. Older digests are not kept, so an older entry matches if the log
        has the same epoch at its sequence number.
        """
        return self.ends_at_or_after(bookmark) and self._bookmark_matches_log_entry(bookmark)

    def has_digest_for(self, bookmark: Bookmark) -> bool:
        """Return whether this log entry's digest is still in memory, so that its bookmark can be checked exactly."""
        return self._digest_at(bookmark.sequence) is not None

    def conflicts_with_committed_entry(self, committed: Bookmark) -> bool:
        """Return whether this log has a different entry at the position `committed`, which means data loss.

        The result is False if the log ends before that position, or if an operator gave up the entry with
        `raylite recover`.
        """
        return (
            self.ends_at_or_after(committed)
            and not self._bookmark_matches_log_entry(committed)
            and not self._was_entry_lost_in_cold_recovery(committed)
        )

    def _was_entry_lost_in_cold_recovery(self, bookmark: Bookmark) -> bool:
        """Return whether this bookmark's entry was lost when the database was recovered from cold storage.

        Such a recovery is recognized by its jump of at least `EPOCHS_SKIPPED_ON_COLD_RECOVERY` in the log's epochs.
        """
        before = 0
        for epoch, first in self._epoch_table:
            is_recovery_gap = epoch - before >= EPOCHS_SKIPPED_ON_COLD_RECOVERY
            if is_recovery_gap and before <= bookmark.epoch < epoch and bookmark.sequence >= first:
                return True
            before = epoch
        return False

    def _bookmark_matches_log_entry(self, bookmark: Bookmark) -> bool:
        digest = self._digest_at(bookmark.sequence)
        if digest is not None:
            return digest == bookmark.digest
        epoch = self._epoch_of_sequence(bookmark.sequence)
        return bookmark.sequence == 0 or epoch is None or epoch == bookmark.epoch

    def _digest_at(self, sequence: int) -> bytearray | None:
        end = len(self._digests) - (self.last_entry_position.sequence - sequence) * LOG_DIGEST_BYTES
        return self._digests[end - LOG_DIGEST_BYTES : end] if 0 < end <= len(self._digests) else None

    def _epoch_of_sequence(self, sequence: int) -> int | None:
        """Return the epoch of the entry with this sequence number, or None if the epoch table starts after it.

        That happens in a replica that has just started.
        """
        index = bisect_right(self._epoch_table, sequence, key=lambda entry: entry[1])
        return self._epoch_table[index - 1][0] if index else None
