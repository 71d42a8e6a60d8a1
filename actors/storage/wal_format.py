"""SQLite's WAL file: header, frames and their checksums (https://sqlite.org/fileformat2.html, section 4).

A WAL has a 32-byte header, followed by frames that each have a 24-byte header and a page. Each frame's checksum
continues from the previous one, so a frame is valid only after the frames that preceded it when it was written. The
checksum is a linear recurrence modulo 2**32 over pairs of 32-bit words:

    s1 += x0 + s2;  s2 += x1 + s1
"""

from __future__ import annotations

import struct
import sys
from typing import Final, Literal

import msgspec

from raylite.protocol.errors import Corrupt

PAGE_SIZE: Final = 4096
_SQLITE_VERSION_NUMBER: Final = 3_045_000
_DATABASE_HEADER_STRUCT = struct.Struct(">16sHBBBBBBIIIIIIIIIIII20xII")
_BTREE_HEADER_STRUCT = struct.Struct(">BHHHB")
_TABLE_LEAF_PAGE_TYPE: Final = 13


def _build_empty_database() -> bytes:
    header = _DATABASE_HEADER_STRUCT.pack(
        b"SQLite format 3\0",
        PAGE_SIZE,
        2, 2,  # write and read version: WAL
        0,  # reserved bytes at the end of a page
        64, 32, 32,  # payload fractions, fixed by the format
        1,  # change counter
        1,  # size of the database in pages
        0, 0,  # first free page, number of free pages
        0, 4,  # schema cookie, schema format
        0,  # suggested cache size
        0,  # largest root page: no auto-vacuum
        1,  # text encoding: UTF-8
        0,  # user version
        0,  # incremental vacuum
        0,  # application id
        1,  # the change counter that the version below is valid for
        _SQLITE_VERSION_NUMBER,
    )  # fmt: skip
    schema = _BTREE_HEADER_STRUCT.pack(_TABLE_LEAF_PAGE_TYPE, 0, 0, PAGE_SIZE, 0)
    return (header + schema).ljust(PAGE_SIZE, b"\0")


EMPTY_DATABASE_FILE_CONTENT: Final[bytes] = _build_empty_database()
"""The empty database from which every log starts: page 1 in WAL mode, with the same bytes on every machine.

It follows https://sqlite.org/fileformat2.html, sections 1.3 and 1.6: 4096-byte pages, UTF-8, and write and read version
2 (WAL). Offset 92 ("version valid for") equals the change counter at offset 24, so that SQLite trusts the size at
offset 28. The SQLite version at offset 96 is a constant, not that of the build.
"""


ByteOrder = Literal["little", "big"]
Checksum = tuple[int, int]

WAL_HEADER_BYTES: Final = 32
FRAME_HEADER_BYTES: Final = 24
FRAME_BYTES: Final = FRAME_HEADER_BYTES + PAGE_SIZE
FRAMES_PER_IO_BATCH: Final = 256
"""The number of WAL frames that are read or written at once, which is about one mebibyte."""

_MAGIC: Final = 0x377F0682
_WAL_FORMAT_VERSION: Final = 3_007_000
_UINT32_MASK: Final = 0xFFFFFFFF
_WAL_HEADER_STRUCT = struct.Struct(">IIII8sII")
FRAME_HEADER_STRUCT: Final = struct.Struct(">II8sII")
"""A WAL frame header: page number, database size in pages (0 unless the frame commits), salts and checksum."""
_FRAME_HEADER_NO_CHECKSUM_STRUCT = struct.Struct(">II8s")
_CHECKSUM_STRUCT = struct.Struct(">II")


class WalHeader(msgspec.Struct, frozen=True):
    """The 32-byte header of a WAL file.

    Attributes:
        checksum_byte_order: The byte order of the words that the checksums cover.
        checkpoint_sequence: The checkpoint sequence number.
        salts: The two salts, 8 bytes in all.
    """

    checksum_byte_order: ByteOrder
    checkpoint_sequence: int
    salts: bytes

    def encode(self) -> tuple[bytes, Checksum]:
        """Return the encoded header and its checksum, from which the first frame's checksum continues."""
        magic = _MAGIC | (self.checksum_byte_order == "big")
        head = _WAL_HEADER_STRUCT.pack(
            magic, _WAL_FORMAT_VERSION, PAGE_SIZE, self.checkpoint_sequence, self.salts, 0, 0
        )[:-8]
        total = checksum(head, (0, 0), self.checksum_byte_order)
        return head + _CHECKSUM_STRUCT.pack(*total), total

    @classmethod
    def decode(cls, encoded: bytes) -> WalHeader:
        """Decode a WAL header. Raise `Corrupt` if it is invalid or its page size is not `PAGE_SIZE`."""
        if len(encoded) != WAL_HEADER_BYTES:
            raise Corrupt(
                "a SQLite WAL file", "header", f"header has {len(encoded)} bytes, expected {WAL_HEADER_BYTES}"
            )
        magic, version, page_size, checkpoint, salts, *total = _WAL_HEADER_STRUCT.unpack(encoded)
        if magic & ~1 != _MAGIC or version != _WAL_FORMAT_VERSION or page_size != PAGE_SIZE:
            raise Corrupt(
                "a SQLite WAL file",
                "header",
                f"unexpected magic number ({magic:x}), version ({version}) or page size ({page_size})",
            )
        order: ByteOrder = "big" if magic & 1 else "little"
        if checksum(encoded[:-8], (0, 0), order) != tuple(total):
            raise Corrupt("a SQLite WAL file", "header", "checksum mismatch")
        return cls(order, checkpoint, salts)


def frame_offset(frame: int) -> int:
    """Return the offset of a frame in the WAL file. Frames are numbered from 1."""
    return WAL_HEADER_BYTES + (frame - 1) * FRAME_BYTES


def native_byte_order() -> ByteOrder:
    """Return the byte order that SQLite uses for WAL checksums on this machine."""
    return "little" if sys.byteorder == "little" else "big"


def checksum(data: bytes | memoryview, start: Checksum, order: ByteOrder) -> Checksum:
    """Return SQLite's WAL checksum of `data`, continuing from the checksum `start`.

    The length must be a multiple of 8 bytes. This loops in Python, so use it only for short data.
    """
    s1, s2 = start
    words = struct.unpack(f"{'<' if order == 'little' else '>'}{len(data) // 4}I", data)
    for x0, x1 in zip(words[::2], words[1::2], strict=True):
        s1 = (s1 + x0 + s2) & _UINT32_MASK
        s2 = (s2 + x1 + s1) & _UINT32_MASK
    return s1, s2


def write_page_into_frame_buffer(
    frames: bytearray, index: int, page: int, database_pages: int, content: bytes | memoryview
) -> None:
    """Write page number `page` with its `content` into frame `index` (from 0) of a buffer of WAL frames.

    `database_pages` is the database's size for a commit frame, and otherwise 0. `fill_frame_checksums`
    adds the salts and the checksum later.
    """
    offset = index * FRAME_BYTES
    _FRAME_HEADER_NO_CHECKSUM_STRUCT.pack_into(frames, offset, page, database_pages, b"")
    frames[offset + FRAME_HEADER_BYTES : offset + FRAME_BYTES] = content
