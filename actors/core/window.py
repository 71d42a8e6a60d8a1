"""The recent log pieces that a leader keeps in memory.

Pieces are numbered by ordinals, which are local to one leader and never sent.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from raylite.actors.core.chunk import Chunk
from raylite.policies.bookmark import Bookmark


class Window:
    """The pieces with ordinals `first` to `end - 1`.

    Attributes:
        start: The position before the first piece. It is always the end of an entry.
        size: Bytes currently in the window.
        added: Bytes ever added to the window.
    """

    def __init__(self, start: Bookmark) -> None:
        self.start = start
        self.first = self.end = 0
        self.size = self.added = 0
        self._chunks: deque[Chunk] = deque()
        self._ordinals: dict[bytes, int] = {start.digest: 0}

    def add(self, chunk: Chunk) -> None:
        """Put a piece at the end."""
        self._chunks.append(chunk)
        self.end += 1
        self._ordinals[chunk.position.digest] = self.end
        self.size += chunk.size
        self.added += chunk.size

    def chunk(self, ordinal: int) -> Chunk:
        """The piece of this ordinal."""
        return self._chunks[ordinal - self.first]

    def run(self, first: int, end: int) -> Sequence[Chunk]:
        """The pieces from ordinal `first` to before `end`."""
        return [self._chunks[ordinal - self.first] for ordinal in range(first, end)]

    def position(self, ordinal: int) -> Bookmark:
        """The place where everything below `ordinal` ends."""
        return self._chunks[ordinal - 1 - self.first].position if ordinal > self.first else self.start

    def find(self, position: Bookmark) -> int | None:
        """The ordinal that follows `position`, None if it lies outside."""
        return self._ordinals.get(position.digest)

    def whole(self, ordinal: int) -> int:
        """The end of the last whole entry at or below `ordinal`."""
        while ordinal > self.first and not self.chunk(ordinal - 1).last:
            ordinal -= 1
        return ordinal

    def shrink(self, limit: int, keep: int) -> None:
        """Forget whole entries below ordinal `keep` until at most `limit` bytes are left."""
        while self.size > limit:
            count = next((i for i, chunk in enumerate(self._chunks, 1) if chunk.last), None)
            if count is None or self.first + count > keep:
                return
            self._forget(count)

    def _forget(self, count: int) -> None:
        for _ in range(count):
            del self._ordinals[self.start.digest]
            chunk = self._chunks.popleft()
            self.start = chunk.position
            self.first += 1
            self.size -= chunk.size
