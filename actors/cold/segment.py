"""The format of a log segment: one object that holds committed log chunks, byte for byte as followers store them.

A segment is an envelope with the index, zstd frames of several log chunks each, and a checksum of all that.
The index gives each log chunk's position and location, so a reader can start anywhere. The running digest
proves that the log chunks follow each other and the log before the segment. A segment can start and end
inside an entry.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final

import msgspec

from raylite.actors.cold.codec import CHECK_BYTES, check, pack, seal, unpack, unseal
from raylite.actors.cold.names import SegmentName, is_id
from raylite.actors.core.chunk import check_version, decode_header, describe
from raylite.policies.bookmark import DIGEST_BYTES, HISTORY_BYTES, Bookmark, origin
from raylite.policies.errors import Corrupt
from raylite.policies.limits import COLD_BLOCK_BYTES, COLD_OBJECT_BYTES

MAGIC: Final = b"RLCS"
TRAILER_BYTES: Final = CHECK_BYTES


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The record of one log chunk in a segment's index.

    Attributes:
        number: The chunk's index within its entry.
        last: Whether the chunk completes its entry.
        database_pages: The size of the database after the entry, or 0 for an entry without pages.
        block: The index of the compressed block that holds the chunk.
        offset: The chunk's start in the uncompressed block, in bytes.
    """

    position: Bookmark
    number: int
    last: bool
    time_us: int
    page_size: int
    database_pages: int
    block: int
    offset: int
    size: int


class Block(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The record of one zstd frame in a segment's index.

    `offset` counts bytes from the end of the envelope.
    """

    offset: int
    size: int
    raw: int
    check: bytes


class Contents(msgspec.Struct, frozen=True, array_like=True):
    """The index of a log segment, which lists its log chunks after the position `after`, in order."""

    database_id: str
    after: Bookmark
    entries: tuple[Entry, ...]
    blocks: tuple[Block, ...]

    @property
    def name(self) -> SegmentName:
        """The object name of the segment that this index describes."""
        last = self.entries[-1]
        return SegmentName(self.database_id, self.after, last.position, last.time_us, last.last)

    def index(self, position: Bookmark) -> int | None:
        """Return the number of log chunks up to `position`: 0 for `after`, or None if the segment lacks it."""
        if position.digest == self.after.digest:
            return 0
        return next(
            (n for n, one in enumerate(self.entries, 1) if one.position.digest == position.digest), None
        )

    def validate(self, where: str) -> None:
        """Raise `Corrupt` unless the index is consistent, as every index from `encode_segment` is."""
        if not self.entries or not self.blocks or not is_id(self.database_id) or not _follows(self):
            raise Corrupt(
                "cold storage",
                where,
                "the log segment's index does not list a contiguous range of log entries",
            )
        if not _fits(self):
            raise Corrupt("cold storage", where, "the log segment's index has invalid offsets or sizes")


class Segment(msgspec.Struct, frozen=True):
    """A log segment that is ready for upload: its object name, its bytes and its index."""

    name: SegmentName
    data: bytes
    contents: Contents


def cut(database_id: str, after: Bookmark, chunks: Sequence[bytes]) -> Segment:
    """Encode one or more log chunks that follow `after` as a segment.

    Raises `Corrupt` if they are not consecutive. The same log chunks always give the same object name.
    """
    entries: list[Entry] = []
    blocks: list[Block] = []
    frames: list[bytes] = []
    position, offset = after, 0
    for block, group in enumerate(_groups(chunks)):
        at = 0
        for encoded in group:
            entries.append(_entry(position, encoded, block, at))
            position, at = entries[-1].position, at + len(encoded)
        frames.append(pack(b"".join(group)))
        blocks.append(Block(offset, len(frames[-1]), at, check(frames[-1])))
        offset += len(frames[-1])
    contents = Contents(database_id, after, tuple(entries), tuple(blocks))
    contents.validate("a new segment")
    data = b"".join((seal(MAGIC, contents), *frames))
    return Segment(contents.name, data + check(data), contents)


def decode(data: bytes, where: str) -> tuple[Contents, list[bytes]]:
    """Verify a whole segment, and return its index and log chunks. Raise `Corrupt` for any corruption."""
    if check(memoryview(data)[:-TRAILER_BYTES]) != data[-TRAILER_BYTES:]:
        raise Corrupt("cold storage", where, "checksum mismatch")
    contents, first = decode_contents(data, where)
    if first + contents.blocks[-1].offset + contents.blocks[-1].size + TRAILER_BYTES != len(data):
        raise Corrupt(
            "cold storage", where, f"the log segment's size ({len(data)} bytes) does not match its index"
        )
    frames = [data[first + one.offset : first + one.offset + one.size] for one in contents.blocks]
    return contents, list(chunks_of(contents, 0, len(contents.entries), frames, where))


def decode_contents(data: bytes, where: str) -> tuple[Contents, int]:
    """Return the index at the start of a segment, and its size in bytes. Raise `Corrupt` if it is invalid."""
    contents, size = unseal(MAGIC, data, Contents, where)
    contents.validate(where)
    return contents, size


def chunks_of(
    contents: Contents, first: int, end: int, frames: Sequence[bytes], where: str
) -> Iterator[bytes]:
    """Yield a segment's log chunks from index `first` up to but excluding `end`, verified by the running digest.

    `frames` starts with the zstd frame that holds the first of them. Raises `Corrupt` for any corruption.
    """
    base = contents.entries[first].block
    position = contents.entries[first - 1].position if first else contents.after
    opened, raw = -1, b""
    for entry in contents.entries[first:end]:
        if entry.block != opened:
            block = contents.blocks[entry.block]
            frame, opened = frames[entry.block - base], entry.block
            if check(frame) != block.check:
                raise Corrupt("cold storage", where, f"checksum mismatch in block {entry.block}")
            raw = unpack(frame, block.raw, where)
        encoded = raw[entry.offset : entry.offset + entry.size]
        _check_chunk(position, encoded, entry, where)
        position = entry.position
        yield encoded


def _groups(chunks: Sequence[bytes]) -> Iterator[list[bytes]]:
    group: list[bytes] = []
    size = 0
    for one in chunks:
        if group and size + len(one) > COLD_BLOCK_BYTES:
            yield group
            group, size = [], 0
        group.append(one)
        size += len(one)
    if group:
        yield group


def _entry(previous: Bookmark, encoded: bytes, block: int, offset: int) -> Entry:
    header, _ = decode_header(encoded)
    position = describe(previous, encoded).position
    return Entry(
        position, header.number, header.last, header.time_us, header.page_size, header.database_pages,
        block, offset, len(encoded),
    )  # fmt: skip


def _check_chunk(previous: Bookmark, encoded: bytes, entry: Entry, where: str) -> None:
    check_version(encoded, f"a log entry in cold storage object {where}")
    try:
        found = _entry(previous, encoded, entry.block, entry.offset)
    except Corrupt as error:
        raise Corrupt("cold storage", where, f"invalid log entry: {error.reason}") from error
    if found != entry:
        raise Corrupt(
            "cold storage", where, f"log entry {entry.position} does not match the log segment's index"
        )


def _follows(contents: Contents) -> bool:
    """Return whether the index's positions and timestamps can be those of consecutive chunks of one log."""
    positions = [contents.after, *(one.position for one in contents.entries)]
    history = origin(contents.database_id).history
    shaped = all(
        one.history == history and len(one.history) == HISTORY_BYTES and len(one.digest) == DIGEST_BYTES
        and 0 <= one.epoch < 1 << 32 and 0 <= one.sequence < 1 << 64
        for one in positions
    )  # fmt: skip
    ascending = all(
        old.epoch <= new.epoch and old.sequence <= new.sequence <= old.sequence + 1
        for old, new in pairwise(positions)
    )
    times = [one.time_us for one in contents.entries]
    return shaped and ascending and all(old <= new for old, new in pairwise([0, *times]))


def _fits(contents: Contents) -> bool:
    """Return whether the index's blocks are adjacent, and its log chunks fill them exactly."""
    offset = 0
    for one in contents.blocks:
        if one.offset != offset or one.size <= 0 or not 0 < one.raw <= COLD_OBJECT_BYTES:
            return False
        offset += one.size
    raws = [0] * len(contents.blocks)
    block = 0
    for entry in contents.entries:
        if not block <= entry.block <= block + 1 or entry.block >= len(raws) or entry.size <= 0:
            return False
        block = entry.block
        if entry.offset != raws[block]:
            return False
        raws[block] += entry.size
    return raws == [one.raw for one in contents.blocks]
