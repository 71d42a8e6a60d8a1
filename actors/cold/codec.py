"""What all objects in cold storage are made of: a checked envelope, and zstd frames of known size.

An envelope, big-endian: magic (4 bytes), version (1), zeros (3), length of the body (4), BLAKE2b of all that and of the
body (16), body. The body is MessagePack.
"""

from __future__ import annotations

import struct
from hashlib import blake2b
from typing import Final, TypeVar

import msgspec
import zstandard

from raylite.policies.errors import Corrupt
from raylite.policies.versions import check_stored

T = TypeVar("T")

VERSION: Final = 1
CHECK_BYTES: Final = 16
_FIXED: Final = struct.Struct(">4sBxxxI")
ENVELOPE_BYTES: Final = _FIXED.size + CHECK_BYTES
_LEVEL: Final = 3


def check(data: bytes | memoryview) -> bytes:
    """The checksum of these bytes that objects in cold storage carry."""
    return blake2b(data, digest_size=CHECK_BYTES).digest()


def seal(magic: bytes, body: msgspec.Struct, version: int = VERSION) -> bytes:
    """An envelope with that body."""
    encoded = msgspec.msgpack.encode(body)
    fixed = _FIXED.pack(magic, version, len(encoded))
    return b"".join((fixed, check(fixed + encoded), encoded))


def sealed_bytes(magic: bytes, head: bytes, where: str) -> int:
    """How long the envelope is that begins with `head`; raises `Corrupt` if none does."""
    if len(head) < ENVELOPE_BYTES:
        raise Corrupt("cold storage", where, f"the object's header is truncated ({len(head)} bytes)")
    found, _, length = _FIXED.unpack_from(head)
    if found != magic:
        raise Corrupt(
            "cold storage", where, f"the object starts with the wrong magic number (0x{found.hex()})"
        )
    return ENVELOPE_BYTES + int(length)


def version_of(data: bytes) -> int:
    """Return the version of an envelope whose checksum has been verified."""
    return int(_FIXED.unpack_from(data)[1])


def unseal(magic: bytes, data: bytes, kind: type[T], where: str, newest: int = VERSION) -> tuple[T, int]:
    """The body of the envelope at the beginning of `data`, and its length.

    Raises `Corrupt` for any damage, and `UnsupportedVersion` for an intact envelope of a version above `newest`.
    """
    size = sealed_bytes(magic, data, where)
    body = data[ENVELOPE_BYTES:size]
    if len(data) < size or check(data[: _FIXED.size] + body) != data[_FIXED.size : ENVELOPE_BYTES]:
        raise Corrupt("cold storage", where, "header checksum mismatch")
    check_stored(f"cold storage object {where}", version_of(data), newest)
    try:
        return msgspec.msgpack.decode(body, type=kind), size
    except (ValueError, RecursionError) as error:
        raise Corrupt("cold storage", where, "the object's header has an invalid structure") from error


def unseal_all(magic: bytes, data: bytes, kind: type[T], where: str, newest: int = VERSION) -> T:
    """The body of an envelope that is a whole object."""
    body, size = unseal(magic, data, kind, where, newest)
    if size != len(data):
        raise Corrupt("cold storage", where, f"the object has {len(data)} bytes, expected {size}")
    return body


def pack(data: bytes) -> bytes:
    """A zstd frame, which tells the size of what is in it."""
    return zstandard.ZstdCompressor(level=_LEVEL).compress(data)


def unpack(frame: bytes, size: int, where: str) -> bytes:
    """What `pack` was given, `size` bytes; raises `Corrupt` if that is not in the frame.

    The size that the frame itself claims is compared before memory is taken for it.
    """
    try:
        if zstandard.frame_content_size(frame) != size:
            raise Corrupt(
                "cold storage",
                where,
                f"the header of the compressed data has the wrong size (expected {size} bytes)",
            )
        data = zstandard.ZstdDecompressor().decompress(frame, max_output_size=size)
    except zstandard.ZstdError as error:
        raise Corrupt("cold storage", where, f"decompression failed: {error}") from error
    if len(data) != size:
        raise Corrupt("cold storage", where, f"the decompressed data has {len(data)} bytes, expected {size}")
    return data
