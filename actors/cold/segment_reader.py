"""Reads log segments from a store: only the index, or any range of log chunks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from raylite.actors.cold.codec import sealed_bytes
from raylite.actors.cold.names import SegmentName
from raylite.actors.cold.segment import MAGIC, Contents, chunks_of, decode, decode_contents
from raylite.actors.cold.store import Store, fetch, fetch_small
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Corrupt

_HEAD_BYTES: Final = 64 << 10
_REMEMBERED: Final = 16


class _Known(msgspec.Struct, frozen=True):
    """A cached segment: its index, the offset of its first zstd frame, and its first bytes (all, if it is small)."""

    contents: Contents
    first: int
    data: bytes


class SegmentReader:
    """Reads the log segments of one store, and caches the last few indexes. It is not thread-safe."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._known: dict[SegmentName, _Known] = {}

    def contents(self, name: SegmentName) -> Contents:
        """Return a segment's index.

        Raise `Corrupt` if the segment is missing, corrupt or does not match its name.
        """
        return self._open(name).contents

    def chunks(self, name: SegmentName, after: Bookmark, last: Bookmark) -> Iterator[bytes]:
        """Yield a segment's log chunks that follow `after`, up to `last`, verified by the running digest.

        Only the zstd frames that hold them are read. Raises `Corrupt` as `read_index` does, or if the segment
        lacks either position.
        """
        known = self._open(name)
        contents = known.contents
        first, end = contents.index(after), contents.index(last)
        if first is None or end is None or first > end:
            raise Corrupt(
                "cold storage",
                str(name),
                f"the log segment does not contain the entries from bookmark {after} to {last}",
            )
        if first == end:
            return
        blocks = contents.blocks[contents.entries[first].block : contents.entries[end - 1].block + 1]
        base, stop = blocks[0].offset, blocks[-1].offset + blocks[-1].size
        data = known.data[known.first + base : known.first + stop]
        if len(data) < stop - base:
            data = fetch(self._store, str(name), known.first + base, stop - base)
        frames = [data[one.offset - base : one.offset - base + one.size] for one in blocks]
        yield from chunks_of(contents, first, end, frames, str(name))

    def verified(self, name: SegmentName) -> Contents:
        """Read and verify every byte of a segment, and return its index. Raise `Corrupt` for any mismatch."""
        contents, _ = decode(fetch_small(self._store, str(name)), str(name))
        _check_name(contents, name)
        return contents

    def forget(self) -> None:
        """Free the cached segments."""
        self._known.clear()

    def _open(self, name: SegmentName) -> _Known:
        found = self._known.get(name)
        if found is None:
            found = self._read(name)
            if len(self._known) >= _REMEMBERED:
                del self._known[next(iter(self._known))]
            self._known[name] = found
        return found

    def _read(self, name: SegmentName) -> _Known:
        head = self._store.read(str(name), 0, _HEAD_BYTES)
        if head is None:
            raise Corrupt("cold storage", str(name), "object is missing")
        size = sealed_bytes(MAGIC, head, str(name))
        if size > len(head) >= _HEAD_BYTES:
            head += fetch(self._store, str(name), len(head), size - len(head))
        contents, first = decode_contents(head, str(name))
        _check_name(contents, name)
        return _Known(contents, first, head)


def _check_name(contents: Contents, name: SegmentName) -> None:
    if contents.name != name:
        raise Corrupt(
            "cold storage", str(name), f"the object has the contents of another log segment, {contents.name}"
        )
