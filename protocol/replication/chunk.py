"""The encoding of log entries.

An entry is one committed transaction. A large entry is split into chunks that share its sequence number, and the chunk
with the LAST flag completes it. A chunk's position is a bookmark whose digest covers the log up to and including that
chunk, so a digest identifies one prefix of one log.

Layout, big-endian (docs/internals/formats.md): header, extra, page numbers (u32 each), pages.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise

import msgspec

from raylite.protocol.bookmark import Bookmark, extend_log_digest
from raylite.protocol.errors import Corrupt
from raylite.protocol.quorum import Members
from raylite.protocol.versions import check_stored_format_version

CHUNK_FORMAT_VERSION = 2
"""The format version of new log chunks. Older chunks are never converted, as log digests cover their bytes."""
_CHUNK_HEADER_STRUCT = struct.Struct(">BBBBIQIQIIII")
_LAST_CHUNK_FLAG = 1


class EntryKind(enum.IntEnum):
    """The type of a log entry. `RESTORE` only reserves a number in the stored format."""

    WRITE = 1
    EMPTY = 2
    MEMBERS = 3
    RESTORE = 4


_ENTRY_KINDS_BY_NUMBER = {int(kind): kind for kind in EntryKind}


class ChunkHeader(msgspec.Struct, frozen=True):
    """The header of a log chunk, which is a log entry or one part of a large one.

    Attributes:
        index_in_entry: The index of the chunk within its entry.
        unix_time_us: The entry's timestamp. It decreases along a log only where a clock was set back.
        page_size: Bytes per page.
        database_page_count: The size of the database after the entry.
        members_or_write_outcomes: In a MEMBERS entry, the encoded membership. In an EMPTY entry and the
            last chunk of a WRITE entry, the idempotency keys and results of the entry's writes.
    """

    kind: EntryKind
    is_last_in_entry: bool
    epoch: int
    entry_sequence: int
    index_in_entry: int
    unix_time_us: int
    page_size: int
    database_page_count: int
    members_or_write_outcomes: bytes = b""
    version: int = CHUNK_FORMAT_VERSION


class Chunk(msgspec.Struct, frozen=True):
    """The metadata of a log chunk, which is a log entry or one part of a large one.

    `size_bytes` is its encoded length.
    """

    position: Bookmark
    kind: EntryKind
    index_in_entry: int
    is_last_in_entry: bool
    size_bytes: int
    unix_time_us: int = 0
    new_members: Members | None = None


class ChunkPages(msgspec.Struct, frozen=True):
    """The pages of one chunk: their page numbers (from 1), and their contents in the same order."""

    page_numbers: Sequence[int]
    contents: Sequence[bytes | memoryview]


def encode(header: ChunkHeader, pages: ChunkPages) -> bytes:
    """Encode a log chunk."""
    count = len(pages.page_numbers)
    head = _CHUNK_HEADER_STRUCT.pack(
        header.version, header.kind, _LAST_CHUNK_FLAG if header.is_last_in_entry else 0, 0, header.epoch,
        header.entry_sequence, header.index_in_entry,
        header.unix_time_us, header.page_size, header.database_page_count, len(header.members_or_write_outcomes), count,
    )  # fmt: skip
    return b"".join(
        (
            head,
            header.members_or_write_outcomes,
            struct.pack(f">{count}I", *pages.page_numbers),
            *pages.contents,
        )
    )


def decode_header(encoded: bytes | memoryview) -> tuple[ChunkHeader, int]:
    """Return a chunk's header and page count. Raise `Corrupt` if the header or the length is invalid."""
    if len(encoded) < _CHUNK_HEADER_STRUCT.size:
        raise Corrupt(
            "the database's replication log",
            "header",
            f"the chunk has only {len(encoded)} bytes, too few for a header",
        )
    version, kind, flags, zero, epoch, sequence, number, time_us, page_size, database_pages, extra, count = (
        _CHUNK_HEADER_STRUCT.unpack_from(encoded)
    )
    if (
        not 1 <= version <= CHUNK_FORMAT_VERSION
        or kind not in _ENTRY_KINDS_BY_NUMBER
        or flags & ~_LAST_CHUNK_FLAG
        or zero
    ):
        where = _format_chunk_location(epoch, sequence, number)
        raise Corrupt(
            "the database's replication log",
            where,
            f"the header is invalid (version {version}, kind {kind}, flags {flags})",
        )
    expected = _CHUNK_HEADER_STRUCT.size + extra + count * (4 + page_size)
    if len(encoded) != expected:
        where = _format_chunk_location(epoch, sequence, number)
        raise Corrupt(
            "the database's replication log",
            where,
            f"the chunk has {len(encoded)} bytes, but its header says {expected}",
        )
    blob = bytes(encoded[_CHUNK_HEADER_STRUCT.size : _CHUNK_HEADER_STRUCT.size + extra])
    header = ChunkHeader(
        _ENTRY_KINDS_BY_NUMBER[kind],
        flags == _LAST_CHUNK_FLAG,
        epoch,
        sequence,
        number,
        time_us,
        page_size,
        database_pages,
        blob,
        version,
    )
    return header, count


def check_chunk_format_version(encoded: bytes | memoryview, what: str) -> None:
    """Raise `UnsupportedVersion` for a stored chunk of an unknown version.

    Call this once a checksum has shown the bytes to be intact. Without one, `decode_header` cannot tell a new version
    from a flipped bit.
    """
    if encoded:
        check_stored_format_version(what, encoded[0], CHUNK_FORMAT_VERSION)


def _format_chunk_location(epoch: int, sequence: int, number: int) -> str:
    return f"epoch {epoch}, sequence {sequence}, chunk {number}"


def decode_page_numbers(encoded: bytes | memoryview) -> tuple[int, ...]:
    """Return the numbers of a chunk's pages, without checking their order."""
    header, count = decode_header(encoded)
    return struct.unpack_from(
        f">{count}I", encoded, _CHUNK_HEADER_STRUCT.size + len(header.members_or_write_outcomes)
    )


def decode_pages(encoded: bytes | memoryview) -> tuple[ChunkHeader, ChunkPages]:
    """Return a chunk's header and pages, or raise `Corrupt`. The page contents are views into `encoded`.

    The page numbers are checked to ascend and to lie within the database, so the caller can write each page at its
    offset without another check.
    """
    header, count = decode_header(encoded)
    view = memoryview(encoded)
    first = _CHUNK_HEADER_STRUCT.size + len(header.members_or_write_outcomes)
    numbers = struct.unpack_from(f">{count}I", view, first)
    if not all(one < other for one, other in pairwise((0, *numbers, header.database_page_count + 1))):
        where = _format_chunk_location(header.epoch, header.entry_sequence, header.index_in_entry)
        raise Corrupt(
            "the database's replication log",
            where,
            f"the page numbers are out of order or outside the range 1 to {header.database_page_count}",
        )
    first += 4 * count
    size = header.page_size
    return header, ChunkPages(
        numbers, [view[first + i * size : first + (i + 1) * size] for i in range(count)]
    )


def consecutive_page_runs(pages: ChunkPages) -> Iterator[tuple[int, bytes]]:
    """Yield each run of consecutive pages as its first page number and its concatenated contents."""
    first = 0
    for end, number in enumerate(pages.page_numbers, 1):
        if end == len(pages.page_numbers) or pages.page_numbers[end] != number + 1:
            yield pages.page_numbers[first], b"".join(pages.contents[first:end])
            first = end


def encoded_idempotency_records(header: ChunkHeader) -> bytes:
    """Return the encoded idempotency keys and write results in a chunk's header, or empty bytes if it has none."""
    if header.kind is EntryKind.MEMBERS or not header.members_or_write_outcomes:
        return b""
    if header.version == 1:  # version 1 stores a single outcome instead of an array
        return msgspec.msgpack.encode([header.members_or_write_outcomes])
    return header.members_or_write_outcomes


def parse_chunk_metadata(previous: Bookmark, encoded: bytes | memoryview) -> Chunk:
    """Parse the metadata of the encoded chunk that follows position `previous`.

    Raise `Corrupt` if it is out of order.
    """
    header, _ = decode_header(encoded)
    if (
        header.epoch < previous.epoch
        or not previous.sequence <= header.entry_sequence <= previous.sequence + 1
    ):
        raise Corrupt(
            "the database's log",
            f"epoch {header.epoch}, sequence {header.entry_sequence}",
            f"the entry is out of order after entry {previous}",
        )
    position = Bookmark(
        header.epoch, header.entry_sequence, previous.history, extend_log_digest(previous.digest, encoded)
    )
    members = decode_members(header.members_or_write_outcomes) if header.kind is EntryKind.MEMBERS else None
    return Chunk(
        position,
        header.kind,
        header.index_in_entry,
        header.is_last_in_entry,
        len(encoded),
        header.unix_time_us,
        members,
    )


def parse_chunks_metadata(previous: Bookmark, encoded: Iterable[bytes | memoryview]) -> list[Chunk]:
    """Parse the metadata of the consecutive encoded log chunks that follow position `previous`.

    Raises `Corrupt` if a chunk is invalid or out of order.
    """
    chunks: list[Chunk] = []
    for one in encoded:
        chunk = parse_chunk_metadata(previous, one)
        chunks.append(chunk)
        previous = chunk.position
    return chunks


def check_chunks_end_at_position(chunks: Sequence[Chunk], end: Bookmark) -> None:
    """Raise `Corrupt` if a message's log chunks do not end at `end`, the position that its sender claims.

    A message without chunks always passes.
    """
    if chunks and chunks[-1].position != end:
        raise Corrupt(
            "a replication message",
            f"entry {end}",
            f"the message should end at this entry, but its data ends at entry {chunks[-1].position}",
        )


def common_prefix_length(mine: Iterable[Chunk], theirs: Iterable[Chunk]) -> int:
    """Return the length of the common prefix of two chunk sequences that start at the same position."""
    count = 0
    for one, other in zip(mine, theirs, strict=False):
        if one.position.digest != other.position.digest:
            break
        count += 1
    return count


def encode_members(members: Members) -> bytes:
    """Encode a membership for the `members_or_write_outcomes` field of a MEMBERS entry."""
    return msgspec.msgpack.encode(members)


def decode_members(extra: bytes) -> Members:
    """Decode the membership in the `members_or_write_outcomes` field of a MEMBERS entry.

    Raise `Corrupt` if it is invalid.
    """
    try:
        return msgspec.msgpack.decode(extra, type=Members)
    except (ValueError, RecursionError) as error:
        raise Corrupt(
            "a log entry that changes the followers",
            "list of followers",
            f"the list cannot be decoded: {error}",
        ) from error
