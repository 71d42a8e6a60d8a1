"""The format of `keys.added`, to which a replica appends the idempotency keys of each checkpoint's entries.

Appending spares the replica from holding the whole table in memory, and from rewriting it every few seconds.
"""

from __future__ import annotations

import struct
from hashlib import blake2b
from typing import Final

from raylite.actors.core.idempotency import IdempotencyKeys
from raylite.protocol.bookmark import PACKED_BOOKMARK_BYTES, Bookmark

_CHECKSUM_BYTES: Final = 16
_HEADER: Final = struct.Struct(f">{PACKED_BOOKMARK_BYTES}s{PACKED_BOOKMARK_BYTES}sI")


def encode_added_keys(after: Bookmark, through: Bookmark, keys: IdempotencyKeys) -> bytes:
    """Return the record for the keys of the entries between two positions."""
    table = keys.encode()
    body = _HEADER.pack(after.pack(), through.pack(), len(table)) + table
    return body + blake2b(body, digest_size=_CHECKSUM_BYTES).digest()


def decode_added_keys(data: bytes) -> dict[Bookmark, tuple[Bookmark, bytes]]:
    """Return each record's start position and encoded table, by its end position. Stop at an invalid record."""
    records: dict[Bookmark, tuple[Bookmark, bytes]] = {}
    start = 0
    while start + _HEADER.size <= len(data):
        after, through, size = _HEADER.unpack_from(data, start)
        end = start + _HEADER.size + size
        if (
            blake2b(data[start:end], digest_size=_CHECKSUM_BYTES).digest()
            != data[end : end + _CHECKSUM_BYTES]
        ):
            break
        records[Bookmark.unpack(through)] = Bookmark.unpack(after), data[start + _HEADER.size : end]
        start = end + _CHECKSUM_BYTES
    return records
