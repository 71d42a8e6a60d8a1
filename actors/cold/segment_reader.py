"""Reads log segments from a store: only the index, or any range of log chunks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from raylite.actors.cold.codec import envelope_size
from raylite.actors.cold.names import SegmentName
from raylite.actors.cold.segment import MAGIC, SegmentIndex, decode_index, decode_log_chunks, decode_segment
from raylite.actors.cold.store import Store, fetch_object, fetch_range
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt

_INITIAL_SEGMENT_READ_BYTES: Final = 64 << 10
_MAX_CACHED_SEGMENTS: Final = 16


class _CachedSegment(msgspec.Struct, frozen=True):
    """A cached segment: its index, the offset of its first zstd frame, and its first bytes (all, if it is small)."""

    index: SegmentIndex
    first_block_offset: int
    leading_segment_data: bytes


class SegmentReader:
    """Reads the log segments of one store, and caches the last few indexes. It is not thread-safe."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._cache: dict[SegmentName, _CachedSegment] = {}

    def read_index(self, name: SegmentName) -> SegmentIndex:
        """Return a segment's index.

        Raise `Corrupt` if the segment is missing, corrupt or does not match its name.
        """
        return self._get_cached_segment(name).index

    def read_log_chunks(self, name: SegmentName, after: Bookmark, last: Bookmark) -> Iterator[bytes]:
        """Yield a segment's log chunks that follow `after`, up to `last`, verified by the running digest.

        Only the zstd frames that hold them are read. Raises `Corrupt` if the segment is missing, corrupt, does not
        match its name, or lacks either position.
        """
        cached = self._get_cached_segment(name)
        index = cached.index
        first = index.count_chunks_up_to(after)
        end = index.count_chunks_up_to(last)
        if first is None or end is None or first > end:
            raise Corrupt(
                "cold storage",
                str(name),
                f"the log segment does not contain the entries from bookmark {after} to {last}",
            )
        if first == end:
            return
        blocks = index.blocks[index.log_chunks[first].block_index : index.log_chunks[end - 1].block_index + 1]
        base = blocks[0].offset
        stop = blocks[-1].offset + blocks[-1].compressed_bytes
        data = cached.leading_segment_data[
            cached.first_block_offset + base : cached.first_block_offset + stop
        ]
        if len(data) < stop - base:
            data = fetch_range(self._store, str(name), cached.first_block_offset + base, stop - base)
        frames = [data[one.offset - base : one.offset - base + one.compressed_bytes] for one in blocks]
        yield from decode_log_chunks(index, first, end, frames, str(name))

    def verify(self, name: SegmentName) -> SegmentIndex:
        """Read and verify every byte of a segment, and return its index. Raise `Corrupt` for any mismatch."""
        index, _ = decode_segment(fetch_object(self._store, str(name)), str(name))
        _check_index_matches_name(index, name)
        return index

    def clear_cache(self) -> None:
        self._cache.clear()

    def _get_cached_segment(self, name: SegmentName) -> _CachedSegment:
        cached = self._cache.get(name)
        if cached is None:
            cached = self._fetch_index_and_leading_data(name)
            if len(self._cache) >= _MAX_CACHED_SEGMENTS:
                del self._cache[next(iter(self._cache))]
            self._cache[name] = cached
        return cached

    def _fetch_index_and_leading_data(self, name: SegmentName) -> _CachedSegment:
        head = self._store.read(str(name), 0, _INITIAL_SEGMENT_READ_BYTES)
        if head is None:
            raise Corrupt("cold storage", str(name), "object is missing")
        size = envelope_size(MAGIC, head, str(name))
        if size > len(head) >= _INITIAL_SEGMENT_READ_BYTES:
            head += fetch_range(self._store, str(name), len(head), size - len(head))
        index, first = decode_index(head, str(name))
        _check_index_matches_name(index, name)
        return _CachedSegment(index, first, head)


def _check_index_matches_name(index: SegmentIndex, name: SegmentName) -> None:
    if index.name != name:
        raise Corrupt(
            "cold storage", str(name), f"the object has the contents of another log segment, {index.name}"
        )
