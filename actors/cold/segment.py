"""The format of a log segment: one object that holds committed log chunks, byte for byte as followers store them.

A segment is an envelope with the index, zstd frames of several log chunks each, and a checksum of all that.
The index gives each log chunk's position and location, so a reader can start anywhere. The running digest
proves that the log chunks follow each other and the log before the segment. A segment can start and end
inside an entry.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final

import msgspec

from raylite.actors.cold.codec import (
    CHECKSUM_BYTES,
    checksum,
    compress,
    decode_envelope,
    decompress,
    encode_envelope,
)
from raylite.actors.cold.names import SegmentName, is_valid_database_id
from raylite.protocol.bookmark import DATABASE_ID_HASH_BYTES, LOG_DIGEST_BYTES, Bookmark, empty_log_bookmark
from raylite.protocol.errors import Corrupt
from raylite.protocol.limits import COLD_COMPRESSION_BLOCK_BYTES, MAX_COLD_OBJECT_BYTES
from raylite.protocol.replication.chunk import (
    check_chunk_format_version,
    decode_header,
    decode_page_numbers,
    parse_chunk_metadata,
)

MAGIC: Final = b"RLCS"
TRAILER_BYTES: Final = CHECKSUM_BYTES


class LogChunkIndexRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The record of one log chunk in a segment's index.

    Attributes:
        index_in_entry: The chunk's index within its entry.
        is_last_in_entry: Whether the chunk completes its entry.
        database_page_count: The size of the database after the entry, or 0 for an entry without pages.
        block_index: The index of the compressed block that holds the chunk.
        offset_in_block: The chunk's start in the uncompressed block, in bytes.
        page_runs: The first number and the length of each run of consecutive pages. None before format 4.
    """

    position: Bookmark
    index_in_entry: int
    is_last_in_entry: bool
    time_us: int
    page_size: int
    database_page_count: int
    block_index: int
    offset_in_block: int
    size_bytes: int
    page_runs: tuple[tuple[int, int], ...] | None = None


class CompressedBlock(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The record of one zstd frame in a log segment's index. `offset` counts bytes from the end of the index."""

    offset: int
    compressed_bytes: int
    uncompressed_bytes: int
    checksum: bytes


class SegmentIndex(msgspec.Struct, frozen=True, array_like=True):
    """The index of a log segment, which lists the segment's log chunks in order.

    `after_position` is the log position just before the first chunk.
    """

    database_id: str
    after_position: Bookmark
    log_chunks: tuple[LogChunkIndexRecord, ...]
    blocks: tuple[CompressedBlock, ...]

    @property
    def name(self) -> SegmentName:
        """The object name of the segment that this index describes."""
        last = self.log_chunks[-1]
        return SegmentName(
            self.database_id, self.after_position, last.position, last.time_us, last.is_last_in_entry
        )

    def count_chunks_up_to(self, position: Bookmark) -> int | None:
        """Return how many of the segment's log chunks lie at or before `position`, or None if it lacks that position.

        The result is 0 for `after_position`, the position just before the segment.
        """
        if position.digest == self.after_position.digest:
            return 0
        return next(
            (n for n, one in enumerate(self.log_chunks, 1) if one.position.digest == position.digest), None
        )

    def validate(self, where: str) -> None:
        """Raise `Corrupt` unless the index lists consecutive log chunks with valid offsets and sizes."""
        if (
            not self.log_chunks
            or not self.blocks
            or not is_valid_database_id(self.database_id)
            or not _has_consecutive_chunks(self)
        ):
            raise Corrupt(
                "cold storage",
                where,
                "the log segment's index does not list a contiguous range of log entries",
            )
        if not _has_valid_offsets_and_sizes(self):
            raise Corrupt("cold storage", where, "the log segment's index has invalid offsets or sizes")


class EncodedSegment(msgspec.Struct, frozen=True):
    """A log segment that is ready for upload: its object name, its bytes and its index."""

    name: SegmentName
    data: bytes
    index: SegmentIndex


def encode_segment(database_id: str, after: Bookmark, chunks: Iterable[bytes]) -> EncodedSegment:
    """Encode one or more log chunks that follow `after` as a segment.

    Raises `Corrupt` if they are not consecutive. The same log chunks always give the same object name.
    """
    log_chunks: list[LogChunkIndexRecord] = []
    blocks: list[CompressedBlock] = []
    frames: list[bytes] = []
    position = after
    offset = 0
    for block, group in enumerate(_group_into_blocks(chunks)):
        at = 0
        for encoded in group:
            log_chunks.append(_build_index_record(position, encoded, block, at))
            position = log_chunks[-1].position
            at = at + len(encoded)
        frames.append(compress(b"".join(group)))
        blocks.append(CompressedBlock(offset, len(frames[-1]), at, checksum(frames[-1])))
        offset += len(frames[-1])
    index = SegmentIndex(database_id, after, tuple(log_chunks), tuple(blocks))
    index.validate("a new segment")
    data = b"".join((encode_envelope(MAGIC, index), *frames))
    return EncodedSegment(index.name, data + checksum(data), index)


def open_segment(data: bytes, where: str) -> tuple[SegmentIndex, Iterator[bytes]]:
    """Return a whole segment's index, and an iterator that decodes its log chunks. Both steps can raise `Corrupt`."""
    if checksum(memoryview(data)[:-TRAILER_BYTES]) != data[-TRAILER_BYTES:]:
        raise Corrupt("cold storage", where, "checksum mismatch")
    index, first = decode_index(data, where)
    if first + index.blocks[-1].offset + index.blocks[-1].compressed_bytes + TRAILER_BYTES != len(data):
        raise Corrupt(
            "cold storage", where, f"the log segment's size ({len(data)} bytes) does not match its index"
        )
    frames = [data[first + one.offset : first + one.offset + one.compressed_bytes] for one in index.blocks]
    return index, decode_log_chunks(index, 0, len(index.log_chunks), frames, where)


def decode_index(data: bytes, where: str) -> tuple[SegmentIndex, int]:
    """Return the index at the start of a segment, and its size in bytes. Raise `Corrupt` if it is invalid."""
    index, size = decode_envelope(MAGIC, data, SegmentIndex, where)
    index.validate(where)
    return index, size


def decode_log_chunks(
    index: SegmentIndex, first: int, end: int, frames: Sequence[bytes], where: str
) -> Iterator[bytes]:
    """Yield a segment's encoded log chunks from number `first` up to but excluding `end`.

    `frames` holds the segment's zstd frames, starting with the one that contains chunk `first`. Raises
    `Corrupt`, naming the object `where`, if a checksum or a chunk's digest does not match `index`.
    """
    base = index.log_chunks[first].block_index
    position = index.log_chunks[first - 1].position if first else index.after_position
    current_block = -1
    raw = b""
    for indexed in index.log_chunks[first:end]:
        if indexed.block_index != current_block:
            block = index.blocks[indexed.block_index]
            frame = frames[indexed.block_index - base]
            current_block = indexed.block_index
            if checksum(frame) != block.checksum:
                raise Corrupt("cold storage", where, f"checksum mismatch in block {indexed.block_index}")
            raw = decompress(frame, block.uncompressed_bytes, where)
        encoded = raw[indexed.offset_in_block : indexed.offset_in_block + indexed.size_bytes]
        _check_chunk_against_index(position, encoded, indexed, where)
        position = indexed.position
        yield encoded


def _group_into_blocks(chunks: Iterable[bytes]) -> Iterator[list[bytes]]:
    group: list[bytes] = []
    size = 0
    for one in chunks:
        if group and size + len(one) > COLD_COMPRESSION_BLOCK_BYTES:
            yield group
            group = []
            size = 0
        group.append(one)
        size += len(one)
    if group:
        yield group


def page_runs(encoded: bytes) -> tuple[tuple[int, int], ...]:
    """Return the first number and the length of each run of consecutive pages in a log chunk."""
    numbers = decode_page_numbers(encoded)
    starts = [at for at, number in enumerate(numbers) if not at or number != numbers[at - 1] + 1]
    return tuple((numbers[start], end - start) for start, end in pairwise([*starts, len(numbers)]))


def _build_index_record(previous: Bookmark, encoded: bytes, block: int, offset: int) -> LogChunkIndexRecord:
    header, _ = decode_header(encoded)
    position = parse_chunk_metadata(previous, encoded).position
    return LogChunkIndexRecord(
        position, header.index_in_entry, header.is_last_in_entry, header.unix_time_us, header.page_size,
        header.database_page_count,
        block, offset, len(encoded), page_runs(encoded),
    )  # fmt: skip


def _check_chunk_against_index(
    previous: Bookmark, encoded: bytes, indexed: LogChunkIndexRecord, where: str
) -> None:
    check_chunk_format_version(encoded, f"a log entry in cold storage object {where}")
    try:
        actual = _build_index_record(previous, encoded, indexed.block_index, indexed.offset_in_block)
    except Corrupt as error:
        raise Corrupt("cold storage", where, f"invalid log entry: {error.reason}") from error
    if indexed.page_runs is None:
        actual = msgspec.structs.replace(actual, page_runs=None)
    if actual != indexed:
        raise Corrupt(
            "cold storage", where, f"log entry {indexed.position} does not match the log segment's index"
        )


def _has_consecutive_chunks(index: SegmentIndex) -> bool:
    """Return whether the positions and timestamps in the index are valid for consecutive chunks of one log."""
    positions = [index.after_position, *(one.position for one in index.log_chunks)]
    history = empty_log_bookmark(index.database_id).history
    is_well_formed = all(
        one.history == history and len(one.history) == DATABASE_ID_HASH_BYTES and len(one.digest) == LOG_DIGEST_BYTES
        and 0 <= one.epoch < 1 << 32 and 0 <= one.sequence < 1 << 64
        for one in positions
    )  # fmt: skip
    ascending = all(
        old.epoch <= new.epoch and old.sequence <= new.sequence <= old.sequence + 1
        for old, new in pairwise(positions)
    )
    times = [one.time_us for one in index.log_chunks]
    return is_well_formed and ascending and all(old <= new for old, new in pairwise([0, *times]))


def _has_valid_offsets_and_sizes(index: SegmentIndex) -> bool:
    """Return whether a segment's compressed blocks, and the log chunks in each, have no gaps or overlaps."""
    offset = 0
    for one in index.blocks:
        if (
            one.offset != offset
            or one.compressed_bytes <= 0
            or not 0 < one.uncompressed_bytes <= MAX_COLD_OBJECT_BYTES
        ):
            return False
        offset += one.compressed_bytes
    raw_sizes = [0] * len(index.blocks)
    block = 0
    for indexed in index.log_chunks:
        if (
            not block <= indexed.block_index <= block + 1
            or indexed.block_index >= len(raw_sizes)
            or indexed.size_bytes <= 0
        ):
            return False
        block = indexed.block_index
        if indexed.offset_in_block != raw_sizes[block]:
            return False
        raw_sizes[block] += indexed.size_bytes
    return raw_sizes == [one.uncompressed_bytes for one in index.blocks]
