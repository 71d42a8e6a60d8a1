"""What the simulated database holds, and how a change of it becomes an entry.

A page's content is the number of the write that made it; page 1 is part of every write, so it names the newest one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import msgspec

from raylite.actors.core.idempotency import encode_idempotency_records
from raylite.actors.core.takeover import LogChosenAtTakeover
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.query import IDEMPOTENCY_KEY_BYTES
from raylite.protocol.quorum import Members
from raylite.protocol.replication.chunk import (
    Chunk,
    ChunkHeader,
    ChunkPages,
    EntryKind,
    decode_pages,
    encode,
    encode_members,
)

PAGE_BYTES = 64
FIRST_PAGE = 1
PAGES = 9

State = dict[int, int]
"""Which write made each page; a page that no write made is missing."""
Describe = Callable[[Bookmark, Sequence[bytes]], list[Chunk]]


class NewChunk(msgspec.Struct, frozen=True):
    """A new chunk and its bytes."""

    chunk: Chunk
    encoded: bytes


def content(write: int) -> bytes:
    """The page that a write makes."""
    return write.to_bytes(8) * (PAGE_BYTES // 8)


def key(write: int) -> bytes:
    """The key that all attempts at a write share."""
    return write.to_bytes(IDEMPOTENCY_KEY_BYTES)


def changes(encoded: bytes) -> Mapping[int, int]:
    """What a chunk changes: the write that made each of its pages."""
    _, pages = decode_pages(encoded)
    return {
        number: int.from_bytes(one[:8])
        for number, one in zip(pages.page_numbers, pages.contents, strict=True)
    }


class Writer:
    """The end of the log as one leader writes it."""

    def __init__(self, adopted: LogChosenAtTakeover, clock_us: Callable[[], int], describe: Describe) -> None:
        self.epoch, self.tail = adopted.epoch, adopted.tail
        self._last_us = adopted.tail_time_us
        self._clock_us, self._describe = clock_us, describe

    def empty(self) -> list[NewChunk]:
        """Create the first entry of an epoch."""
        return self._entry(EntryKind.EMPTY, b"", [()], 0)

    def members(self, members: Members) -> list[NewChunk]:
        """An entry that changes the members."""
        return self._entry(EntryKind.MEMBERS, encode_members(members), [()], 0)

    def write(self, write: int, pages: Sequence[int], per_chunk: int) -> list[NewChunk]:
        """An entry of this write, with so many pages in a chunk."""
        parts = [pages[first : first + per_chunk] for first in range(0, len(pages), per_chunk)]
        return self._entry(EntryKind.WRITE, encode_idempotency_records([key(write)]), parts, write)

    def _entry(
        self, kind: EntryKind, extra: bytes, parts: Sequence[Sequence[int]], write: int
    ) -> list[NewChunk]:
        self._last_us = max(self._last_us, self._clock_us())
        sequence = self.tail.sequence + 1
        data: list[bytes] = []
        for number, part in enumerate(parts):
            last = number == len(parts) - 1
            size = PAGE_BYTES if part else 0
            header = ChunkHeader(
                kind, last, self.epoch, sequence, number, self._last_us, size, PAGES if part else 0,
                extra if last else b"",
            )  # fmt: skip
            data.append(encode(header, ChunkPages(part, [content(write)] * len(part))))
        chunks = self._describe(self.tail, data)
        self.tail = chunks[-1].position
        return [NewChunk(chunk, one) for chunk, one in zip(chunks, data, strict=True)]
