"""The building blocks of objects in cold storage: a checksummed envelope, and zstd frames of known size.

An envelope is big-endian: magic (4 bytes), version (1), zeros (3), length of the body (4), BLAKE2b of those
fields and the body (16), and the body in MessagePack.
"""

from __future__ import annotations

import struct
from hashlib import blake2b
from typing import Final, TypeVar

import msgspec
import zstandard

from raylite.protocol.errors import Corrupt
from raylite.protocol.versions import check_stored_format_version

EnvelopeBodyT = TypeVar("EnvelopeBodyT")

ENVELOPE_VERSION: Final = 1
CHECKSUM_BYTES: Final = 16
_ENVELOPE_HEADER_STRUCT: Final = struct.Struct(">4sBxxxI")
ENVELOPE_HEADER_BYTES: Final = _ENVELOPE_HEADER_STRUCT.size + CHECKSUM_BYTES
_ZSTD_LEVEL: Final = 3


def checksum(data: bytes | memoryview) -> bytes:
    """Return the 16-byte BLAKE2b checksum of `data`, as stored in cold storage objects."""
    return blake2b(data, digest_size=CHECKSUM_BYTES).digest()


def encode_envelope(magic: bytes, body: msgspec.Struct, version: int = ENVELOPE_VERSION) -> bytes:
    """Encode `body` as an envelope: a header with magic number, version, length and checksum, then MessagePack."""
    encoded = msgspec.msgpack.encode(body)
    header = _ENVELOPE_HEADER_STRUCT.pack(magic, version, len(encoded))
    return b"".join((header, checksum(header + encoded), encoded))


def envelope_size(magic: bytes, head: bytes, where: str) -> int:
    """Return the size in bytes of the envelope (checksummed header and body) whose first bytes are `head`.

    Raise `Corrupt` if the header is invalid.
    """
    if len(head) < ENVELOPE_HEADER_BYTES:
        raise Corrupt("cold storage", where, f"the object's header is truncated ({len(head)} bytes)")
    actual_magic, _, length = _ENVELOPE_HEADER_STRUCT.unpack_from(head)
    if actual_magic != magic:
        raise Corrupt(
            "cold storage", where, f"the object starts with the wrong magic number (0x{actual_magic.hex()})"
        )
    return ENVELOPE_HEADER_BYTES + int(length)


def envelope_version(data: bytes) -> int:
    """Return the format version in a stored object's header. The caller has already verified the checksum."""
    return int(_ENVELOPE_HEADER_STRUCT.unpack_from(data)[1])


def decode_envelope(
    magic: bytes, data: bytes, kind: type[EnvelopeBodyT], where: str, max_version: int = ENVELOPE_VERSION
) -> tuple[EnvelopeBodyT, int]:
    """Decode the envelope (checksummed header and body) at the start of `data`.

    Return its body and the envelope's size in bytes. Raises `Corrupt` for any corruption, and
    `UnsupportedVersion` for an intact envelope with a version above `max_version`.
    """
    size = envelope_size(magic, data, where)
    body = data[ENVELOPE_HEADER_BYTES:size]
    if (
        len(data) < size
        or checksum(data[: _ENVELOPE_HEADER_STRUCT.size] + body)
        != data[_ENVELOPE_HEADER_STRUCT.size : ENVELOPE_HEADER_BYTES]
    ):
        raise Corrupt("cold storage", where, "header checksum mismatch")
    check_stored_format_version(f"cold storage object {where}", envelope_version(data), max_version)
    try:
        return msgspec.msgpack.decode(body, type=kind), size
    except (ValueError, RecursionError) as error:
        raise Corrupt("cold storage", where, "the object's header has an invalid structure") from error


def decode_single_envelope(
    magic: bytes, data: bytes, kind: type[EnvelopeBodyT], where: str, max_version: int = ENVELOPE_VERSION
) -> EnvelopeBodyT:
    """Decode a stored object that consists of exactly one checksummed envelope, and return the envelope's body."""
    body, size = decode_envelope(magic, data, kind, where, max_version)
    if size != len(data):
        raise Corrupt("cold storage", where, f"the object has {len(data)} bytes, expected {size}")
    return body


def compress(data: bytes) -> bytes:
    """Compress `data` into a zstd frame that records the uncompressed size."""
    return zstandard.ZstdCompressor(level=_ZSTD_LEVEL).compress(data)


def decompress(frame: bytes, size: int, where: str) -> bytes:
    """Decompress a zstd frame. Raise `Corrupt` unless it holds exactly `size` bytes.

    The size in the frame's header is checked before any memory is allocated.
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
