"""The recent log chunks that a leader keeps in memory.

Chunks are numbered by ordinals, which are local to one leader and never sent.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from raylite.actors.core.chunk import Chunk
from raylite.policies.bookmark import Bookmark


class ChunkWindow:
    """The recent log chunks that a leader keeps in memory, numbered by the ordinals `first` to `end - 1`.

    Attributes:
        start: The position before the first chunk. It is always the end of an entry.
        size: Bytes currently in the window.
        added: Bytes ever added to the window.
    """

    def __init__(self, start: Bookmark) -> None:
        self.start = start
        self.first = self.end = 0
        self.size = self.added = 0
        self._chunks: deque[Chunk] = deque()
        self._ordinals_by_digest: dict[bytes, int] = {start.digest: 0}

    def add(self, chunk: Chunk) -> None:
        """Append a chunk to the window."""
        self._chunks.append(chunk)
        self.end += 1
        self._ordinals_by_digest[chunk.position.digest] = self.end
        self.size += chunk.size
        self.added += chunk.size

    def chunk(self, ordinal: int) -> Chunk:
        """Return the chunk with this ordinal."""
        return self._chunks[ordinal - self.first]

    def run(self, first: int, end: int) -> Sequence[Chunk]:
        """Return the chunks with ordinals `first` to `end - 1`."""
        return [self._chunks[ordinal - self.first] for ordinal in range(first, end)]

    def position(self, ordinal: int) -> Bookmark:
        """Return the log position just before the chunk with this ordinal."""
        return self._chunks[ordinal - 1 - self.first].position if ordinal > self.first else self.start

    def find(self, position: Bookmark) -> int | None:
        """Return the ordinal of the chunk after `position`, or None if the position is outside the window."""
        return self._ordinals_by_digest.get(position.digest)

    def round_down_to_entry(self, ordinal: int) -> int:
        """Round an ordinal down to the end of a complete entry, or to the start of the window."""
        while ordinal > self.first and not self.chunk(ordinal - 1).last:
            ordinal -= 1
        return ordinal

    def shrink(self, limit: int, keep: int) -> None:
        """Evict complete entries below ordinal `keep`, oldest first, until at most `limit` bytes are left."""
        while self.size > limit:
            count = next((i for i, chunk in enumerate(self._chunks, 1) if chunk.last), None)
            if count is None or self.first + count > keep:
                return
            self._evict(count)

    def _evict(self, count: int) -> None:
        for _ in range(count):
            del self._ordinals_by_digest[self.start.digest]
            chunk = self._chunks.popleft()
            self.start = chunk.position
            self.first += 1
            self.size -= chunk.size
