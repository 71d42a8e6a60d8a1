"""Finds the bytes of a SQLite file that hold no data, and so can hold deleted rows (https://sqlite.org/fileformat2.html).

They are the free pages, the gap and the freeblocks of each b-tree page, and the end of each last overflow page.
Fragments between cells, which have up to three bytes, are not found.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from typing import Final

from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.protocol.errors import Corrupt

ReadPage = Callable[[int], bytes]
"""Returns a page by its number, which starts at 1."""
_Span = tuple[int, int]
"""The start and the end of some bytes in a page."""

_FILE_HEADER_BYTES: Final = 100
_INDEX_INTERIOR, _TABLE_INTERIOR, _INDEX_LEAF, _TABLE_LEAF = _PAGE_TYPES = 2, 5, 10, 13
_OVERFLOW_BYTES: Final = PAGE_SIZE - 4
_PAGES_PER_POINTER_MAP: Final = PAGE_SIZE // 5 + 1
_LOCK_BYTE_PAGE: Final = (1 << 30) // PAGE_SIZE + 1
_MIN_LOCAL_BYTES: Final = (PAGE_SIZE - 12) * 32 // 255 - 23
_MAX_LOCAL_INDEX_BYTES: Final = (PAGE_SIZE - 12) * 64 // 255 - 23
_MAX_LOCAL_TABLE_BYTES: Final = PAGE_SIZE - 35


def zero_unused_bytes(read: ReadPage, page_count: int, numbers: range) -> dict[int, bytes]:
    """Return the pages that change if the unused bytes of the pages `numbers` are set to zero.

    The overflow pages of their cells count among them. Raises `Corrupt` if a page's structure is invalid.
    """
    changed: dict[int, bytes] = {}

    def zero(number: int, page: bytes, spans: list[_Span]) -> None:
        for start, end in spans:
            if page.count(0, start, end) != end - start:
                page = changed[number] = page[:start] + bytes(end - start) + page[end:]

    header = read(1)
    if header[20]:
        raise Corrupt("the database file", "page 1", "its pages have reserved bytes")
    has_pointer_maps = any(header[52:56])  # an imported file can have auto-vacuum
    free = _find_free_pages(read, page_count, numbers)
    for number in numbers:
        if has_pointer_maps and _is_pointer_map(number):  # its first byte can pass for a page type
            continue
        page = read(number)
        offset = _FILE_HEADER_BYTES if number == 1 else 0
        if number in free:
            zero(number, page, [(free[number], PAGE_SIZE)])
        # An overflow page starts with a page number, whose first byte is too small to pass for a type.
        elif page[offset] in _PAGE_TYPES and page[offset] > page_count >> 24:
            try:
                cells, spans = _parse_btree_page(page, offset)
                zero(number, page, spans)
                for first, size_bytes in _overflow_chains(page, page[offset], cells):
                    last, content, used_bytes = _read_last_overflow_page(read, page_count, first, size_bytes)
                    zero(last, content, [(used_bytes, PAGE_SIZE)])
            except (IndexError, ValueError, struct.error):
                raise _corrupt_page_error(number) from None
    return changed


def _is_pointer_map(number: int) -> bool:
    """Return whether this page of a file with auto-vacuum is a pointer map. None can be on the lock-byte page."""
    regular = number - (number - 2) % _PAGES_PER_POINTER_MAP
    return number > 1 and number == regular + (regular == _LOCK_BYTE_PAGE)


def _find_free_pages(read: ReadPage, page_count: int, numbers: range) -> dict[int, int]:
    """Return the free pages among `numbers`, each with the number of its leading bytes that the freelist uses."""
    import numpy as np  # noqa: PLC0415 - most primaries never need NumPy

    trunk, left = struct.unpack_from(">II", read(1), 32)
    found: dict[int, int] = {}
    while left > 0 and 1 < trunk <= page_count:
        page = read(trunk)
        following, count = struct.unpack_from(">II", page)
        if 8 + 4 * count > PAGE_SIZE:
            raise _corrupt_page_error(trunk)
        leaves = np.frombuffer(page, ">u4", count, 8)
        found |= dict.fromkeys(leaves[(leaves >= numbers.start) & (leaves < numbers.stop)].tolist(), 0)
        if trunk in numbers:
            found[trunk] = 8 + 4 * count
        trunk, left = following, left - 1 - count
    if trunk or left or 1 in found:
        raise _corrupt_page_error(1)
    return found


def _parse_btree_page(page: bytes, offset: int) -> tuple[tuple[int, ...], list[_Span]]:
    """Return the offsets of a page's cells, and its unused spans. Raise `ValueError` if they contradict each other."""
    kind, block, count, content = struct.unpack_from(">BHHH", page, offset)
    pointers = offset + (8 if kind in (_INDEX_LEAF, _TABLE_LEAF) else 12)
    cells = struct.unpack_from(f">{count}H", page, pointers)
    if not pointers + 2 * count <= content <= min(cells, default=PAGE_SIZE):
        raise ValueError
    spans, end = [(pointers + 2 * count, content)], content
    while block:
        following, size = struct.unpack_from(">HH", page, block)
        if not (end <= block <= block + size <= PAGE_SIZE and size >= 4):
            raise ValueError
        end = block + size
        spans.append((block + 4, end))
        block = following
    return cells, spans


def _overflow_chains(page: bytes, kind: int, cells: tuple[int, ...]) -> Iterator[tuple[int, int]]:
    """Yield the first page and the size in bytes of each overflow chain that starts in these cells."""
    if kind == _TABLE_INTERIOR:
        return
    max_local = _MAX_LOCAL_TABLE_BYTES if kind == _TABLE_LEAF else _MAX_LOCAL_INDEX_BYTES
    child_bytes = 4 if kind == _INDEX_INTERIOR else 0
    for cell in [one for one in cells if page[one + child_bytes] & 0x80]:
        size_bytes, at = read_varint(page, cell + child_bytes)
        if size_bytes > max_local:
            if kind == _TABLE_LEAF:
                _, at = read_varint(page, at)  # the rowid
            local = _MIN_LOCAL_BYTES + (size_bytes - _MIN_LOCAL_BYTES) % _OVERFLOW_BYTES
            local = local if local <= max_local else _MIN_LOCAL_BYTES
            yield struct.unpack_from(">I", page, at + local)[0], size_bytes - local


def _read_last_overflow_page(
    read: ReadPage, page_count: int, number: int, size_bytes: int
) -> tuple[int, bytes, int]:
    """Return the number, the content and the used size of a chain's last page. Raise `ValueError` if it is broken."""
    while 1 < number <= page_count and size_bytes <= page_count * PAGE_SIZE:
        page = read(number)
        following = int.from_bytes(page[:4])
        if size_bytes <= _OVERFLOW_BYTES and not following:
            return number, page, 4 + size_bytes
        if size_bytes <= _OVERFLOW_BYTES:
            break
        number, size_bytes = following, size_bytes - _OVERFLOW_BYTES
    raise ValueError


def read_varint(page: bytes, at: int) -> tuple[int, int]:
    """Return a variable-length integer and the offset after it."""
    value = 0
    for end in range(at, at + 8):
        value = value << 7 | page[end] & 0x7F
        if not page[end] & 0x80:
            return value, end + 1
    return value << 8 | page[at + 8], at + 9


def _corrupt_page_error(number: int) -> Corrupt:
    return Corrupt("the database file", f"page {number}", "the page's structure is invalid")
