"""The encoding of journal records. A record is one change to one database's log.

Layout, big-endian (docs/internals/formats.md):

- magic, the segment's salt, version, kind, length of the database id
- length and checksum of the payload
- number of databases in the segment so far, including this one
- offset up to which the segment was fsynced when the record was written
- checksum of the fields above, the id and the record's offset
- id, payload

Checksums use zlib's CRC-32, which detects every single-bit error and every burst of up to 32 bits. It takes 2
microseconds per page and needs no dependency. The log's digest verifies chunks end to end. The salt is random, so that
blocks of an older segment, or a page that contains a copy of a journal, are never mistaken for a record.
"""

from __future__ import annotations

import enum
import struct
from zlib import crc32

import msgspec
from msgspec.structs import astuple

from raylite.actors.core.log_effects import (
    StoreChunk,
    StoreCommitPosition,
    StoreDatabaseDeleted,
    StoreInitialMembers,
    StoreLogBase,
    StoreLogDiscarded,
    StoreLogTruncation,
    StorePromisedEpoch,
)
from raylite.actors.core.log_index import JournalRecordLocation
from raylite.protocol.bookmark import PACKED_BOOKMARK_BYTES, Bookmark
from raylite.protocol.errors import Corrupt
from raylite.protocol.replication.chunk import check_chunk_format_version, decode_members, encode_members
from raylite.protocol.replication.log_base import LogBase
from raylite.protocol.versions import check_stored_format_version, unknown_format_error

RECORD_FORMAT_VERSION = 1
RECORD_MAGIC = b"RLJR"
SEGMENT_SALT_BYTES = 8
_FIXED_HEADER_STRUCT = struct.Struct(f">4s{SEGMENT_SALT_BYTES}sBBBxIIII")
CHECKSUM_STRUCT = struct.Struct(">I")
_EPOCH_STRUCT = struct.Struct(">Q")
ENCODED_LOG_POSITION_BYTES = PACKED_BOOKMARK_BYTES
RECORD_HEADER_BYTES = _FIXED_HEADER_STRUCT.size + CHECKSUM_STRUCT.size
MAX_DATABASE_ID_BYTES = 255


class StoreFollowerJoined(msgspec.Struct, frozen=True):
    """A journal change: this follower joined the database with an empty log, whose random id is `incarnation`."""

    incarnation: str


JournalChange = (
    StoreChunk
    | StoreCommitPosition
    | StorePromisedEpoch
    | StoreLogTruncation
    | StoreInitialMembers
    | StoreLogBase
    | StoreFollowerJoined
    | StoreLogDiscarded
    | StoreDatabaseDeleted
)


class JournalRecord(msgspec.Struct, frozen=True):
    """One change to one database. `database_id` is its id, of at most 255 bytes."""

    database_id: str
    change: JournalChange


class RecordKind(enum.IntEnum):
    """The type of a journal record."""

    FOLLOWER_JOINED = 1
    INITIAL_MEMBERS_SET = 2
    EPOCH_PROMISED = 3
    CHUNK = 4
    LOG_TRUNCATED = 5
    COMMIT_POSITION_SET = 6
    LOG_DISCARDED = 7
    SYNC_MARK = 8
    LOG_BASE_SET = 9
    DATABASE_DELETED = 11


_KNOWN_RECORD_KINDS = frozenset(map(int, RecordKind))
RECORD_KINDS_WITHOUT_FSYNC = frozenset((RecordKind.COMMIT_POSITION_SET, RecordKind.SYNC_MARK))
"""The kinds of record that need no fsync, because a log is still correct without them."""


class EncodedRecordFields(msgspec.Struct, frozen=True, gc=False):
    """The fields of a journal record that do not depend on its file offset.

    The payload is `payload_prefix` followed by `payload_body`.
    """

    kind: RecordKind
    database_id: bytes
    payload_prefix: bytes = b""
    payload_body: bytes | memoryview = b""

    @property
    def size_bytes(self) -> int:
        """The size of the encoded record in bytes, including its header."""
        return RECORD_HEADER_BYTES + len(self.database_id) + len(self.payload_prefix) + len(self.payload_body)


SYNC_MARK_RECORD = EncodedRecordFields(RecordKind.SYNC_MARK, b"")


class RecordHeader(msgspec.Struct, frozen=True, gc=False):
    """A decoded record header with a valid checksum.

    `start_offset`, `payload_offset` and `end_offset` are offsets in the segment.
    """

    kind: int
    database_id: str
    payload_checksum: int
    database_count_in_segment: int
    segment_fsynced_offset: int
    start_offset: int
    payload_offset: int
    end_offset: int


def encode_record_fields(record: JournalRecord) -> EncodedRecordFields:
    """Split a record into its encoded fields, without copying a chunk's data."""
    database_id = record.database_id.encode()
    if len(database_id) > MAX_DATABASE_ID_BYTES:
        raise ValueError(
            f"database id is too long: {len(database_id)} bytes (limit: {MAX_DATABASE_ID_BYTES})"
        )
    change = record.change
    if isinstance(change, StoreChunk):  # a class pattern is slower
        return EncodedRecordFields(
            RecordKind.CHUNK, database_id, change.chunk.position.pack(), change.encoded
        )
    if isinstance(change, StoreCommitPosition):
        return EncodedRecordFields(RecordKind.COMMIT_POSITION_SET, database_id, change.commit_position.pack())
    match change:
        case StorePromisedEpoch(epoch):
            return EncodedRecordFields(RecordKind.EPOCH_PROMISED, database_id, _EPOCH_STRUCT.pack(epoch))
        case StoreLogTruncation(position):
            return EncodedRecordFields(RecordKind.LOG_TRUNCATED, database_id, position.pack())
        case StoreInitialMembers(members):
            return EncodedRecordFields(RecordKind.INITIAL_MEMBERS_SET, database_id, encode_members(members))
        case StoreLogBase(base):
            return EncodedRecordFields(RecordKind.LOG_BASE_SET, database_id, msgspec.msgpack.encode(base))
        case StoreFollowerJoined(incarnation):
            return EncodedRecordFields(RecordKind.FOLLOWER_JOINED, database_id, incarnation.encode())
        case StoreLogDiscarded():
            return EncodedRecordFields(RecordKind.LOG_DISCARDED, database_id)
        case StoreDatabaseDeleted():
            return EncodedRecordFields(RecordKind.DATABASE_DELETED, database_id)


def check_supported_format(kind: int, payload: memoryview) -> None:
    """Raise `UnsupportedVersion` if a record with valid checksums has a kind or a chunk version that is unknown."""
    if kind not in _KNOWN_RECORD_KINDS:
        raise unknown_format_error(
            "a journal record", f"kind {kind}", f"kinds up to {max(_KNOWN_RECORD_KINDS)}"
        )
    if kind == RecordKind.CHUNK:
        check_chunk_format_version(payload[ENCODED_LOG_POSITION_BYTES:], "a log entry in a journal")


def decode_journal_change(kind: int, payload: memoryview) -> JournalChange:
    """Decode the payload of any record except a CHUNK. Raise `Corrupt` if it is invalid."""
    try:
        match kind:
            case RecordKind.COMMIT_POSITION_SET:
                return StoreCommitPosition(_decode_position_payload(payload))
            case RecordKind.EPOCH_PROMISED:
                return StorePromisedEpoch(_EPOCH_STRUCT.unpack(payload)[0])
            case RecordKind.LOG_TRUNCATED:
                return StoreLogTruncation(_decode_position_payload(payload))
            case RecordKind.INITIAL_MEMBERS_SET:
                return StoreInitialMembers(decode_members(bytes(payload)))
            case RecordKind.LOG_BASE_SET:
                return StoreLogBase(msgspec.msgpack.decode(payload, type=LogBase))
            case RecordKind.FOLLOWER_JOINED:
                return StoreFollowerJoined(str(payload, "utf-8"))
            case RecordKind.LOG_DISCARDED if not payload:
                return StoreLogDiscarded()
            case RecordKind.DATABASE_DELETED if not payload:
                return StoreDatabaseDeleted()
            case RecordKind.LOG_DISCARDED | RecordKind.DATABASE_DELETED:
                raise ValueError(f"payload has {len(payload)} bytes, expected none")
            case _:
                raise Corrupt("a follower's journal", f"a record of kind {kind}", "unknown record kind")
    except (struct.error, ValueError, RecursionError) as error:  # includes invalid UTF-8
        raise Corrupt(
            "a follower's journal", f"a record of kind {kind}", f"the record cannot be decoded: {error}"
        ) from error


def decode_log_position(payload: memoryview) -> Bookmark:
    """Decode the log position at the start of a payload. Raise `Corrupt` if the payload is too short."""
    if len(payload) < ENCODED_LOG_POSITION_BYTES:
        raise Corrupt(
            "a follower's journal",
            "a record's bookmark",
            f"record is truncated: {len(payload)} bytes, expected {ENCODED_LOG_POSITION_BYTES}",
        )
    return Bookmark.unpack(payload[:ENCODED_LOG_POSITION_BYTES])


def _decode_position_payload(payload: memoryview) -> Bookmark:
    if len(payload) != ENCODED_LOG_POSITION_BYTES:
        raise ValueError(f"bookmark has {len(payload)} bytes, expected {ENCODED_LOG_POSITION_BYTES}")
    return decode_log_position(payload)


class RecordEncoder:
    """Encodes consecutive journal records for one segment file.

    Each record's header states how many databases have records in the segment. For that count, `add` puts
    the record's database id into the caller's set `databases`, even if the bytes are never written. The
    count can therefore be too high, but never too low.
    """

    def __init__(self, segment: int, salt: bytes, offset: int, synced: int, databases: set[bytes]) -> None:
        self._segment_number = segment
        self._segment_salt = salt
        self._fsynced_offset = synced
        self._segment_database_ids = databases
        self._encoded_parts: list[bytes | memoryview] = []
        self.end_offset = offset

    def add(self, parts: EncodedRecordFields) -> JournalRecordLocation:
        """Encode one more record, and return the location that it will have."""
        kind, database_id, prefix, body = astuple(parts)
        if database_id:
            self._segment_database_ids.add(database_id)
        start = self.end_offset
        payload_bytes = len(prefix) + len(body)
        fixed = _FIXED_HEADER_STRUCT.pack(
            RECORD_MAGIC, self._segment_salt, RECORD_FORMAT_VERSION, kind, len(database_id), payload_bytes,
            crc32(body, crc32(prefix)), len(self._segment_database_ids), self._fsynced_offset,
        )  # fmt: skip
        checksum = CHECKSUM_STRUCT.pack(crc32(fixed + database_id, start))
        self._encoded_parts += (fixed, checksum, database_id, prefix, body)
        size = RECORD_HEADER_BYTES + len(database_id) + payload_bytes
        self.end_offset = start + size
        return JournalRecordLocation(self._segment_number, start, size)

    def to_bytes(self, *, zeros: int = 0) -> bytes:
        """Return the encoded records, followed by `zeros` zero bytes."""
        return b"".join((*self._encoded_parts, bytes(zeros)))


def decode_record_header(data: memoryview, index: int, offset: int, salt: bytes) -> RecordHeader | None:
    """Decode the record header at `data[index:]`, whose offset in the segment is `offset`. Return None if invalid.

    Raises `UnsupportedVersion` if the header is intact but has an unknown version, because the record's validity cannot
    be judged then.
    """
    if index + RECORD_HEADER_BYTES > len(data):
        return None
    fixed = data[index : index + _FIXED_HEADER_STRUCT.size]
    magic, found, version, kind, id_size, size, checksum, databases, synced = _FIXED_HEADER_STRUCT.unpack(
        fixed
    )
    if magic != RECORD_MAGIC or found != salt:
        return None
    database_id = data[index + RECORD_HEADER_BYTES : index + RECORD_HEADER_BYTES + id_size]
    (own,) = CHECKSUM_STRUCT.unpack_from(data, index + _FIXED_HEADER_STRUCT.size)
    if own != crc32(database_id, crc32(fixed, offset)):
        return None
    check_stored_format_version("a journal record", version, RECORD_FORMAT_VERSION)
    payload = offset + RECORD_HEADER_BYTES + id_size
    try:
        name = str(database_id, "utf-8")
    except UnicodeDecodeError:
        return None
    return RecordHeader(kind, name, checksum, databases, synced, offset, payload, payload + size)
