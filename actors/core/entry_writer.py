"""Turns commits into log entries, and assigns their sequence numbers, timestamps and digests."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import msgspec

from raylite.actors.core.chunk import (
    VERSION,
    Chunk,
    ChunkHeader,
    ChunkPages,
    EntryKind,
    encode,
    encode_members,
)
from raylite.policies.bookmark import Bookmark, extend
from raylite.policies.limits import CHUNK_BYTES, FOLLOWER_CLOCK_SKEW_SECONDS
from raylite.policies.quorum import Members


class WalChunk(msgspec.Struct, frozen=True):
    """A chunk whose pages are read from the WAL on demand. `read` returns the page in a WAL frame."""

    header: ChunkHeader
    numbers: Sequence[int]
    frames: Sequence[int]
    read: Callable[[int], bytes]

    def load(self) -> bytes:
        """Read the pages from the WAL and return the encoded chunk."""
        return encode(self.header, ChunkPages(self.numbers, [self.read(frame) for frame in self.frames]))


class NewChunk(Chunk, frozen=True, kw_only=True):
    """A log chunk that the leader has just created, with the source of its data.

    `source` holds the encoded bytes if the entry has only this chunk. Otherwise it refers to frames in the WAL.
    """

    source: bytes | WalChunk


class EntryWriter:
    """Creates the log entries of the leader of `epoch`. Only one thread may write.

    `clock_us` returns Unix time. Timestamps never decrease unless that clock is set back, which shows that the
    earlier timestamps were wrong.

    Attributes:
        tail: The position after the last chunk.
        last_entry_position: The position after the last complete entry. Any thread may read it.
    """

    def __init__(self, epoch: int, tail: Bookmark, tail_us: int, clock_us: Callable[[], int]) -> None:
        self.epoch, self.tail, self.last_entry_position = epoch, tail, tail
        self._last_us = tail_us
        self._clock_us = clock_us
        self._last_clock_reading_us = 0

    def empty(self, outcomes: bytes = b"", version: int = VERSION) -> NewChunk:
        """Create a log entry without pages: an epoch's initial no-op, or one that only logs idempotency keys."""
        return self._create_entry_without_pages(EntryKind.EMPTY, outcomes, None, version)

    def members(self, members: Members) -> NewChunk:
        """Create an entry that changes the membership."""
        return self._create_entry_without_pages(EntryKind.MEMBERS, encode_members(members), members)

    def write(
        self,
        page_size: int,
        database_pages: int,
        pages: Sequence[tuple[int, int]],
        read: Callable[[int], bytes],
        outcomes: bytes = b"",
    ) -> Iterator[NewChunk]:
        """Yield the chunks of the log entry for one SQLite commit.

        Args:
            page_size: Bytes per page.
            database_pages: The size of the database after the commit.
            pages: Pairs of a page number and its WAL frame, in ascending order of page number.
            read: Returns the page in a WAL frame.
            outcomes: The encoded idempotency keys and results of the commit's writes. The last chunk carries them.
        """
        per_chunk = max(1, CHUNK_BYTES // page_size)
        count = -(-len(pages) // per_chunk)
        sequence, time_us = self.tail.sequence + 1, self._next_timestamp_us()
        for number in range(count):
            part = pages[number * per_chunk : (number + 1) * per_chunk]
            last = number == count - 1
            header = ChunkHeader(
                EntryKind.WRITE, last, self.epoch, sequence, number, time_us, page_size, database_pages,
                outcomes if last else b"",
            )  # fmt: skip
            span = WalChunk(header, [page for page, _ in part], [frame for _, frame in part], read)
            encoded = span.load()
            yield self._add_chunk(header, encoded, None, encoded if count == 1 else span)

    def _create_entry_without_pages(
        self, kind: EntryKind, extra: bytes, members: Members | None, version: int = VERSION
    ) -> NewChunk:
        header = ChunkHeader(
            kind, True, self.epoch, self.tail.sequence + 1, 0, self._next_timestamp_us(), 0, 0, extra, version
        )
        encoded = encode(header, ChunkPages((), ()))
        return self._add_chunk(header, encoded, members, encoded)

    def _add_chunk(
        self, header: ChunkHeader, encoded: bytes, members: Members | None, source: bytes | WalChunk
    ) -> NewChunk:
        digest = extend(self.tail.digest, encoded)
        self.tail = Bookmark(self.epoch, header.sequence, self.tail.history, digest)
        if header.last:
            self.last_entry_position = self.tail
        return NewChunk(
            self.tail,
            header.kind,
            header.number,
            header.last,
            len(encoded),
            header.time_us,
            members,
            source=source,
        )

    def _next_timestamp_us(self) -> int:
        reading_us = self._clock_us()
        was_set_back = reading_us < self._last_clock_reading_us - FOLLOWER_CLOCK_SKEW_SECONDS * 1e6 / 2
        self._last_clock_reading_us = reading_us
        self._last_us = reading_us if was_set_back else max(self._last_us, reading_us)
        return self._last_us
