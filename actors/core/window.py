"""The recent log chunks that a leader keeps in memory.

Chunks are numbered by ordinals, which are local to one leader and never sent.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from raylite.protocol.bookmark import Bookmark
from raylite.protocol.replication.chunk import Chunk


class RecentLogChunkWindow:
    """The recent log chunks that a leader keeps in memory.

    They are numbered from `first_chunk_ordinal` to `end_chunk_ordinal - 1`.

    Attributes:
        start_position: The position before the first chunk. It is always the end of an entry.
        size_bytes: Bytes currently in the window.
        total_added_bytes: Bytes ever added to the window.
    """

    def __init__(self, start: Bookmark) -> None:
        self.start_position = start
        self.first_chunk_ordinal = self.end_chunk_ordinal = 0
        self.size_bytes = self.total_added_bytes = 0
        self._chunks: deque[Chunk] = deque()
        self._ordinals_by_digest: dict[bytes, int] = {start.digest: 0}

    def add(self, chunk: Chunk) -> None:
        self._chunks.append(chunk)
        self.end_chunk_ordinal += 1
        self._ordinals_by_digest[chunk.position.digest] = self.end_chunk_ordinal
        self.size_bytes += chunk.size_bytes
        self.total_added_bytes += chunk.size_bytes

    def chunk_at_ordinal(self, ordinal: int) -> Chunk:
        return self._chunks[ordinal - self.first_chunk_ordinal]

    def chunks_in_range(self, first: int, end: int) -> Sequence[Chunk]:
        """Return the chunks with ordinals `first` to `end - 1`."""
        return [self._chunks[ordinal - self.first_chunk_ordinal] for ordinal in range(first, end)]

    def position_before_chunk(self, ordinal: int) -> Bookmark:
        return (
            self._chunks[ordinal - 1 - self.first_chunk_ordinal].position
            if ordinal > self.first_chunk_ordinal
            else self.start_position
        )

    def chunk_ordinal_after_position(self, position: Bookmark) -> int | None:
        """Return the ordinal of the chunk after `position`, or None if the position is outside the window."""
        return self._ordinals_by_digest.get(position.digest)

    def round_down_to_entry_end(self, ordinal: int) -> int:
        """Round a log chunk's number down to the end of a complete log entry, or to the start of this window."""
        while ordinal > self.first_chunk_ordinal and not self.chunk_at_ordinal(ordinal - 1).is_last_in_entry:
            ordinal -= 1
        return ordinal

    def evict_to_byte_limit(self, limit: int, keep: int) -> None:
        """Evict complete entries below ordinal `keep`, oldest first, until at most `limit` bytes are left."""
        while self.size_bytes > limit:
            count = next((i for i, chunk in enumerate(self._chunks, 1) if chunk.is_last_in_entry), None)
            if count is None or self.first_chunk_ordinal + count > keep:
                return
            self._evict_oldest_chunks(count)

    def _evict_oldest_chunks(self, count: int) -> None:
        for _ in range(count):
            del self._ordinals_by_digest[self.start_position.digest]
            chunk = self._chunks.popleft()
            self.start_position = chunk.position
            self.first_chunk_ordinal += 1
            self.size_bytes -= chunk.size_bytes
