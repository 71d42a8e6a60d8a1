"""Bookmarks, which identify positions in one database's log (docs/internals/protocol.md).

The text form is `EEEEEEEE-SSSSSSSS-ssssssss-HHHHHHHHDDDDDDDDDDDDDDDDDDDDDDDD` in lower-case hexadecimal: the epoch, the
high and low halves of the sequence number, the history and the running digest. Its width is fixed, so bookmarks sort as
text in log order.
"""

from __future__ import annotations

import re
import struct
from functools import lru_cache
from hashlib import blake2b

import msgspec

from raylite.protocol.errors import BookmarkError

LOG_DIGEST_BYTES = 12
DATABASE_ID_HASH_BYTES = 4
_PACKED_BOOKMARK_STRUCT = struct.Struct(f">IQ{DATABASE_ID_HASH_BYTES}s{LOG_DIGEST_BYTES}s")
PACKED_BOOKMARK_BYTES = _PACKED_BOOKMARK_STRUCT.size
_PARSE_AND_FORMAT_CACHE_ENTRIES = 1024
"""Size of the caches for parsing and formatting bookmarks. Consecutive queries often carry the same bookmark."""
_BOOKMARK_PATTERN = re.compile(r"([0-9a-f]{8})-([0-9a-f]{8})-([0-9a-f]{8})-([0-9a-f]{8})([0-9a-f]{24})")


class Bookmark(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """The position of a log entry. Positions increase strictly along a log.

    Two bookmarks with the same history and digest stand for the same prefix of the log.

    Attributes:
        epoch: The epoch of the primary that wrote the entry, from 0 to 2**32-1.
        sequence: The sequence number, from 0 to 2**64-1.
        history: 4 bytes that are derived from the database's id.
        digest: A 12-byte hash of the log up to this position.
    """

    epoch: int
    sequence: int
    history: bytes
    digest: bytes

    @classmethod
    @lru_cache(_PARSE_AND_FORMAT_CACHE_ENTRIES)
    def parse(cls, text: str) -> Bookmark:
        """Parse the text form of a bookmark. Raises `BookmarkError` if it is malformed."""
        match = _BOOKMARK_PATTERN.fullmatch(text)
        if match is None:
            raise BookmarkError(
                text[:80], "is malformed", "Pass the bookmark exactly as raylite returned it."
            )
        epoch, high, low, history, digest = match.groups()
        return cls(int(epoch, 16), int(high + low, 16), bytes.fromhex(history), bytes.fromhex(digest))

    @classmethod
    def unpack(cls, packed: bytes | memoryview) -> Bookmark:
        """Decode a bookmark from the `PACKED_BOOKMARK_BYTES` bytes that `pack` returns."""
        return cls(*_PACKED_BOOKMARK_STRUCT.unpack(packed))

    def pack(self) -> bytes:
        """Encode the bookmark in `PACKED_BOOKMARK_BYTES` bytes."""
        return _PACKED_BOOKMARK_STRUCT.pack(self.epoch, self.sequence, self.history, self.digest)

    def __str__(self) -> str:
        return _format_bookmark(self)


@lru_cache(_PARSE_AND_FORMAT_CACHE_ENTRIES)
def _format_bookmark(bookmark: Bookmark) -> str:
    high, low = divmod(bookmark.sequence, 1 << 32)
    return f"{bookmark.epoch:08x}-{high:08x}-{low:08x}-{bookmark.history.hex()}{bookmark.digest.hex()}"


def empty_log_bookmark(database_id: str) -> Bookmark:
    """Return the bookmark of a database's empty log: epoch 0, sequence 0 and a digest of the database's id."""
    raw = database_id.encode()
    history = blake2b(raw, digest_size=DATABASE_ID_HASH_BYTES, person=b"raylite-history").digest()
    return Bookmark(0, 0, history, blake2b(raw, digest_size=LOG_DIGEST_BYTES).digest())


def extend_log_digest(digest: bytes, encoded: bytes | memoryview) -> bytes:
    """Return the log's running digest after the bytes `encoded`. It is BLAKE2b of `digest` followed by those bytes."""
    state = blake2b(digest, digest_size=LOG_DIGEST_BYTES)
    state.update(encoded)
    return state.digest()
