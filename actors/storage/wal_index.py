"""SQLite's WAL-index, the `-shm` file (https://sqlite.org/walformat.html, section 2; `wal.c`).

The file consists of 32 KiB blocks. Each has a 32-bit page number for each frame, followed by 8192 hash slots
of 16 bits. A slot holds a frame's index in its block, counted from 1. In the first block, a 136-byte header
replaces 34 page numbers. It has two 48-byte copies of the WAL's committed state, and 40 bytes for checkpoints
and locks, which belong to SQLite and are never touched here.

A reader accepts the header if both copies are equal and their checksum is valid, and ignores all later
frames. The holder of SQLite's write lock can therefore index later frames, which become visible when it
publishes a new header.
"""

from __future__ import annotations

import mmap
import os
import struct
import sys
from pathlib import Path
from typing import Final

import msgspec
import numpy as np

from raylite.actors.storage.files import WalFileOperations, to_storage_full_if_no_space
from raylite.actors.storage.wal_format import PAGE_SIZE, Checksum, checksum, native_byte_order
from raylite.protocol.errors import Corrupt
from raylite.runtime.platform import machine

BLOCK_BYTES: Final = 32 << 10
HEADER_BYTES: Final = 136
HASH_SLOTS_PER_BLOCK: Final = 8192
FIRST_BLOCK_FRAMES: Final = 4062
"""The number of WAL frames that the first block of the WAL-index covers."""
FRAMES_PER_BLOCK: Final = 4096
"""The number of WAL frames that each block of the WAL-index after the first covers."""

_BYTES_PER_HEADER_COPY: Final = 48
_HASH_SLOTS_OFFSET: Final = BLOCK_BYTES - 2 * HASH_SLOTS_PER_BLOCK
_SHORT_PROBE_SLOTS = 8
_BLOCKS_PER_MMAP: Final = 2
"""The number of blocks per memory map. Every machine allows a map to start at a multiple of 64 KiB."""
_WAL_INDEX_FORMAT_VERSION: Final = 3_007_000
_HEADER_STRUCT = struct.Struct("=III?BHIIII8s")
_CHECKSUM_STRUCT = struct.Struct("=II")


class WalIndexHeader(msgspec.Struct, frozen=True):
    """The fields of the WAL-index header, which stores its numbers in the machine's byte order.

    Attributes:
        change_counter: A counter that increases with each published header.
        committed_frame_count: The number of committed frames.
        database_page_count: The size of the database after those frames.
        last_frame_checksum: The running checksum of the last committed frame.
        salts: The WAL's two salts, 8 bytes in all.
    """

    change_counter: int
    committed_frame_count: int
    database_page_count: int
    last_frame_checksum: Checksum
    salts: bytes

    def encode(self) -> bytes:
        """Encode the header as 48 bytes. The WAL-index stores two copies of them."""
        head = _HEADER_STRUCT.pack(
            _WAL_INDEX_FORMAT_VERSION, 0, self.change_counter & 0xFFFFFFFF, True, sys.byteorder == "big", PAGE_SIZE,
            self.committed_frame_count, self.database_page_count, *self.last_frame_checksum, self.salts,
        )  # fmt: skip
        return head + _CHECKSUM_STRUCT.pack(*checksum(head, (0, 0), native_byte_order()))

    @classmethod
    def decode(cls, encoded: bytes) -> WalIndexHeader:
        """Decode one copy of the header. Raise `Corrupt` if SQLite would reject it."""
        if len(encoded) != _BYTES_PER_HEADER_COPY:
            raise Corrupt(
                "a SQLite WAL-index",
                "header",
                f"header has {len(encoded)} bytes, expected {_BYTES_PER_HEADER_COPY}",
            )
        head = encoded[: _HEADER_STRUCT.size]
        version, _, change, is_init, _, _, frames, pages, s1, s2, salts = _HEADER_STRUCT.unpack(head)
        stored_checksum = _CHECKSUM_STRUCT.unpack(encoded[_HEADER_STRUCT.size : _BYTES_PER_HEADER_COPY])
        if (
            not is_init
            or version != _WAL_INDEX_FORMAT_VERSION
            or checksum(head, (0, 0), native_byte_order()) != stored_checksum
        ):
            raise Corrupt(
                "a SQLite WAL-index",
                "header",
                f"uninitialized header, unexpected version ({version}) or checksum mismatch",
            )
        return cls(change, frames, pages, (s1, s2), salts)


class WalIndexBlock(msgspec.Struct, frozen=True):
    """Views of the page numbers and hash slots in one WAL-index block.

    Earlier blocks index `frames_in_earlier_blocks` frames.
    """

    frames_in_earlier_blocks: int
    mapped_memory_view: memoryview
    page_numbers: memoryview
    hash_slots: memoryview

    @classmethod
    def from_memory(cls, number: int, memory: memoryview) -> WalIndexBlock:
        """Return the WAL-index block with this number, counted from 0, as views of its 32 KiB of `memory`."""
        start = HEADER_BYTES if number == 0 else 0
        frames_before = 0 if number == 0 else FIRST_BLOCK_FRAMES + (number - 1) * FRAMES_PER_BLOCK
        pages = memory[start:_HASH_SLOTS_OFFSET].cast("I")
        return cls(frames_before, memory[start:], pages, memory[_HASH_SLOTS_OFFSET:].cast("H"))

    def release_views(self) -> None:
        """Release the memory views, so that the file can be unmapped."""
        for view in (self.page_numbers, self.hash_slots, self.mapped_memory_view):
            view.release()


class WalIndex:
    """The memory-mapped `-shm` file of a database. Except to read the header, callers hold SQLite's write lock.

    The descriptor stays open until `close`, because closing any descriptor drops all of the process's locks
    on the file, including SQLite's. The caller therefore first closes all of the process's connections to the
    database.
    """

    def __init__(self, path: Path, medium: WalFileOperations) -> None:
        """Map a `-shm` file that SQLite has created."""
        self._file_operations = medium
        self._fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        self._mmaps: list[mmap.mmap] = []
        self._mmap_views: list[memoryview] = []
        self._blocks: list[WalIndexBlock] = []
        self._grow_and_map_shm_file()

    def read_header(self) -> WalIndexHeader:
        """Return the WAL-index header.

        Raise `Corrupt` if its two copies differ, which means that another connection is writing it.
        """
        first, second = (
            self._mmap_views[0][at : at + _BYTES_PER_HEADER_COPY].tobytes()
            for at in (0, _BYTES_PER_HEADER_COPY)
        )
        if first != second:
            raise Corrupt("a SQLite WAL-index", "header", "the two copies of the header differ")
        return WalIndexHeader.decode(first)

    def publish_header(self, header: WalIndexHeader) -> None:
        """Store a new header, so that every later read snapshot includes the frames that it counts."""
        encoded = header.encode()
        self._file_operations.copy_to_mapped_memory(self._mmap_views[0], _BYTES_PER_HEADER_COPY, encoded)
        self._file_operations.memory_barrier()
        self._file_operations.copy_to_mapped_memory(self._mmap_views[0], 0, encoded)

    def reserve_space_for_frames(self, frames: int) -> None:
        """Grow the `-shm` file to index this many WAL frames, so that `add_frame` cannot run out of space.

        Raises `StorageFull` if the disk is full.
        """
        while _block_number_of_frame(frames) >= len(self._blocks):
            self._grow_and_map_shm_file()

    def add_frame(self, frame: int, page: int) -> None:
        """Record in the index that the next WAL frame holds page number `page`.

        Readers see it only after `publish_header`.
        """
        block = self._blocks[_block_number_of_frame(frame)]
        index_in_block = frame - block.frames_in_earlier_blocks
        if index_in_block == 1:
            self._file_operations.copy_to_mapped_memory(
                block.mapped_memory_view, 0, bytes(len(block.mapped_memory_view))
            )
        slots = block.hash_slots
        first = (page * 383) & (HASH_SLOTS_PER_BLOCK - 1)
        slot = _next_free_slot(slots, first)
        if slots[slot] or (slot - first) % HASH_SLOTS_PER_BLOCK >= index_in_block:
            raise Corrupt("a SQLite WAL-index", f"frame {frame}", "hash table has more entries than frames")
        self._file_operations.store_shm_integer_atomically(block.page_numbers, index_in_block - 1, page)
        self._file_operations.store_shm_integer_atomically(slots, slot, index_in_block)

    def truncate(self, frames: int) -> None:
        """Keep only the first `frames` WAL frames in the index, like SQLite's `walCleanupHash`.

        The removed frames must not be visible to readers yet.

        Later blocks are left alone, because a block is zeroed when its first frame is added. Clearing the
        slots of later frames breaks no hash probe for an earlier frame, which got its slot before them.
        """
        if not frames:
            return
        block = self._blocks[_block_number_of_frame(frames)]
        kept = frames - block.frames_in_earlier_blocks
        slots = np.frombuffer(block.hash_slots, np.uint16)
        for slot in np.flatnonzero(slots > kept).tolist():
            self._file_operations.store_shm_integer_atomically(block.hash_slots, slot, 0)
        beyond = np.frombuffer(block.page_numbers, np.uint32)[kept:]
        self._file_operations.copy_to_mapped_memory(block.mapped_memory_view, 4 * kept, bytes(beyond.nbytes))

    def close(self) -> None:
        """Unmap and close the file. No connection in this process may still have the database open."""
        for block in self._blocks:
            block.release_views()
        for memory, mapped in zip(self._mmap_views, self._mmaps, strict=True):
            memory.release()
            mapped.close()
        self._blocks = []
        self._mmap_views = []
        self._mmaps = []
        fd = self._fd
        self._fd = -1
        if fd >= 0:
            os.close(fd)

    def _grow_and_map_shm_file(self) -> None:
        offset = len(self._blocks) * BLOCK_BYTES
        size = _BLOCKS_PER_MMAP * BLOCK_BYTES
        try:
            # storing to a mapped page without a disk block raises SIGBUS
            machine.current_machine.preallocate_file(self._fd, offset, size)
        except OSError as error:
            raise to_storage_full_if_no_space(error, "a replica's WAL-index") from error
        mapped = mmap.mmap(self._fd, size, offset=offset)
        memory = memoryview(mapped)
        self._mmaps.append(mapped)
        self._mmap_views.append(memory)
        for number in range(_BLOCKS_PER_MMAP):
            part = memory[number * BLOCK_BYTES : (number + 1) * BLOCK_BYTES]
            self._blocks.append(WalIndexBlock.from_memory(len(self._blocks), part))


def _next_free_slot(slots: memoryview, first: int) -> int:
    """Probe the hash table as SQLite does. A busy page has a slot for each of its frames, so a probe can be long."""
    for slot in range(first, min(first + _SHORT_PROBE_SLOTS, HASH_SLOTS_PER_BLOCK)):
        if not slots[slot]:
            return slot
    table = np.frombuffer(slots, np.uint16)
    slot = first + int(table[first:].argmin())
    return int(table.argmin()) if slots[slot] else slot


def _block_number_of_frame(frame: int) -> int:
    """Return the number of the block that indexes a frame."""
    return (frame - 1 - FIRST_BLOCK_FRAMES) // FRAMES_PER_BLOCK + 1
