"""Decoders of what followers and copies keep on their disks, with values that these really write."""

from __future__ import annotations

import struct
import zlib

import msgspec
from tests.fuzz.decoder import Decoder
from tests.support.log_disk import Disk
from tests.support.log_model import DIRECTORY, OWNER, opened

from raylite.actors.core.idempotency import IdempotencyKeys, encode_idempotency_records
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
from raylite.actors.follower import records
from raylite.actors.follower.checkpoint import DatabaseCheckpointEntry, JournalCheckpoint, ReplayStartRecord
from raylite.actors.follower.checkpoint import decode as decode_checkpoint
from raylite.actors.follower.checkpoint import encode as encode_checkpoint
from raylite.actors.follower.ownership import OWNER_FILE
from raylite.actors.follower.segment import DISK_BLOCK_BYTES, SegmentHeader, decode_header, encode_header
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.storage.directory import DatabaseFileMetadata as CopyRecord
from raylite.actors.storage.directory import decode_idempotency_keys_file, encode_idempotency_keys_file
from raylite.actors.storage.wal_format import WalHeader
from raylite.actors.storage.wal_format import checksum as wal_checksum
from raylite.actors.storage.wal_index import WalIndexHeader
from raylite.actors.writer.idempotency import decode_write_outcome, encode_write_outcome
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import BookmarkError, Corrupt, ForeignDirectory, StatementError
from raylite.protocol.query import IDEMPOTENCY_KEY_BYTES, Rows, StatementMeta
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication.chunk import (
    ChunkHeader,
    ChunkPages,
    EntryKind,
    decode_members,
    decode_pages,
    encode,
    encode_members,
)
from raylite.protocol.replication.chunk import parse_chunk_metadata as described
from raylite.protocol.replication.log_base import LogBase

DATABASE = "d0c"
SALT = b"saltsalt"
MEMBERS = Members((Member("follower:0", "i0"), Member("follower:1", "i1")), (Member("follower:2", "i2"),))
START = empty_log_bookmark(DATABASE)
WRITE = encode(
    ChunkHeader(
        EntryKind.WRITE,
        True,
        1,
        1,
        0,
        5,
        16,
        3,
        encode_idempotency_records([b"k" * IDEMPOTENCY_KEY_BYTES + b"note"]),
    ),
    ChunkPages([1, 3], [b"a" * 16, b"b" * 16]),
)
EMPTY = encode(ChunkHeader(EntryKind.EMPTY, True, 1, 1, 0, 5, 0, 0), ChunkPages((), ()))
CHANGED = encode(
    ChunkHeader(EntryKind.MEMBERS, True, 1, 1, 0, 5, 0, 0, encode_members(MEMBERS)), ChunkPages((), ())
)
PLACE = described(START, WRITE).position
LATER = Bookmark(2, 9, PLACE.history, PLACE.digest)
ROWS = Rows(("a", "b"), [(1, "x"), (None, b"y")], StatementMeta(0.5, 1, 7, True, 8192, None, 2))
CHANGES: tuple[records.JournalChange, ...] = (
    StoreChunk(described(START, WRITE), WRITE), StoreCommitPosition(PLACE), StorePromisedEpoch(7),
    StoreLogTruncation(START),
    StoreInitialMembers(MEMBERS), StoreLogBase(LogBase(PLACE, MEMBERS, ((1, 1),), 5)),
    records.StoreFollowerJoined("i0"),
    StoreLogDiscarded(), StoreDatabaseDeleted(),
)  # fmt: skip


def _chunk(data: bytes) -> bytes:
    header, pages = decode_pages(data)
    assert encode(header, pages) == data
    return data


def _record(change: records.JournalChange) -> bytes:
    encoder = records.RecordEncoder(1, SALT, 0, 0, set())
    encoder.add(records.encode_record_fields(records.JournalRecord(DATABASE, change)))
    return encoder.to_bytes()


def _record_again(data: bytes) -> bytes | None:
    """One record as a scan of a segment reads it: its head, then its payload, then what that says."""
    head = records.decode_record_header(memoryview(data), 0, 0, SALT)
    if head is None or head.end_offset != len(data):
        return None
    payload = memoryview(data)[head.payload_offset : head.end_offset]
    if zlib.crc32(payload) != head.payload_checksum:
        return None
    if head.kind == records.RecordKind.CHUNK:
        position, chunk = (
            records.decode_log_position(payload[: records.ENCODED_LOG_POSITION_BYTES]),
            bytes(payload[records.ENCODED_LOG_POSITION_BYTES :]),
        )
        parts = records.EncodedRecordFields(
            records.RecordKind.CHUNK, head.database_id.encode(), position.pack(), chunk
        )
    else:
        parts = records.encode_record_fields(
            records.JournalRecord(head.database_id, records.decode_journal_change(head.kind, payload))
        )
    others = head.database_count_in_segment - bool(head.database_id)
    if not 0 <= others < 8:
        return None
    encoder = records.RecordEncoder(
        1, SALT, 0, head.segment_fsynced_offset, {b"\xff%d" % n for n in range(others)}
    )
    encoder.add(parts)
    return encoder.to_bytes()


def _forged_record(data: bytes) -> bytes:
    """Both checksums of a record made right."""
    fixed = bytearray(data[: records.RECORD_HEADER_BYTES].ljust(records.RECORD_HEADER_BYTES, b"\0"))
    start = records.RECORD_HEADER_BYTES + fixed[14]
    struct.pack_into(">II", fixed, 16, max(0, len(data) - start), zlib.crc32(data[start:]))
    own = zlib.crc32(data[records.RECORD_HEADER_BYTES : start], zlib.crc32(fixed[:-4], 0))
    struct.pack_into(">I", fixed, len(fixed) - 4, own)
    return bytes(fixed) + data[records.RECORD_HEADER_BYTES :]


def _segment_header(data: bytes) -> bytes | None:
    header = decode_header(data, 3)
    return encode_header(header) if header else None


def _forged_segment_header(data: bytes) -> bytes:
    block = data[:DISK_BLOCK_BYTES].ljust(48, b"\0")
    return block[:44] + struct.pack(">I", zlib.crc32(block[:44])) + block[48:]


def _forged_checkpoint(data: bytes) -> bytes:
    head = data[:8].ljust(8, b"\0")
    return head + struct.pack(">I", zlib.crc32(data[12:], head[4] ^ 1)) + data[12:]


def _forged_wal_header(data: bytes) -> bytes:
    head = data[:24].ljust(24, b"\0")
    return head + struct.pack(">II", *wal_checksum(head, (0, 0), "big" if head[3] & 1 else "little"))


def _forged_index_header(data: bytes) -> bytes:
    head = data[:40].ljust(40, b"\0")
    return head + struct.pack("=II", *wal_checksum(head, (0, 0), "little"))


def _keys() -> IdempotencyKeys:
    keys = IdempotencyKeys(2)
    keys.add_encoded_write_results(
        3, encode_idempotency_records([b"k" * IDEMPOTENCY_KEY_BYTES + b"one", b"m" * IDEMPOTENCY_KEY_BYTES])
    )
    keys.add_encoded_write_results(5, encode_idempotency_records([b"l" * IDEMPOTENCY_KEY_BYTES]))
    return keys


def _outcome(error: StatementError | None) -> bytes:
    return encode_write_outcome(ExecutionResult([] if error else [ROWS], True, error))


def _kept(awaited: ReplayStartRecord, members: Members | None) -> DatabaseCheckpointEntry:
    return DatabaseCheckpointEntry(DATABASE, "i0", 7, PLACE, members, ((1, 1),), 5, awaited, False, False)


_KEPT = (
    _kept(ReplayStartRecord.LOG_BASE_RECORD, MEMBERS),
    _kept(ReplayStartRecord.FOLLOWER_JOINED_RECORD, None),
)


def _owner(data: bytes) -> bytes:
    """What a follower makes of the owner of its directory."""
    disk = Disk()
    descriptor = disk.open(DIRECTORY / OWNER_FILE, create=True)
    disk.pwrite(descriptor, data, 0)
    disk.close(descriptor)
    opened(disk).close()
    return msgspec.json.encode(OWNER)


DECODERS = (
    Decoder("a journal's owner", (msgspec.json.encode(OWNER),), _owner, (Corrupt, ForeignDirectory)),
    Decoder("a piece", (WRITE, EMPTY, CHANGED), _chunk),
    Decoder("members", (encode_members(MEMBERS),), lambda data: encode_members(decode_members(data))),
    Decoder(
        "a journal's record", tuple(map(_record, CHANGES)), _record_again, covered=True, forge=_forged_record
    ),
    Decoder(
        "the header of a journal's segment",
        (encode_header(SegmentHeader(3, SALT, 2, 9000, 1, 8192, 1)),),
        _segment_header,
        covered=True,
        forge=_forged_segment_header,
    ),
    Decoder(
        "a journal's checkpoint",
        (encode_checkpoint(JournalCheckpoint(3, _KEPT)), encode_checkpoint(JournalCheckpoint(1, ()))),
        lambda data: encode_checkpoint(decode_checkpoint(data)),
        covered=True,
        forge=_forged_checkpoint,
    ),
    Decoder(
        "the header of a WAL",
        tuple(WalHeader(order, 7, SALT).encode()[0] for order in ("little", "big")),
        lambda data: WalHeader.decode(data).encode()[0],
        covered=True,
        forge=_forged_wal_header,
    ),
    Decoder(
        "the header of a WAL-index",
        (WalIndexHeader(7, 5, 3, (1, 2), SALT).encode(),),
        lambda data: WalIndexHeader.decode(data).encode(),
        covered=True,
        forge=_forged_index_header,
    ),
    Decoder(
        "a copy's record",
        (CopyRecord(DATABASE, "boot", START, PLACE).encode(), CopyRecord(DATABASE, "boot", PLACE).encode()),
        lambda data: CopyRecord.decode(data).encode(),
        covered=True,
    ),
    Decoder(
        "a copy's keys",
        (
            encode_idempotency_keys_file(LATER, _keys()),
            encode_idempotency_keys_file(LATER, IdempotencyKeys(1)),
        ),
        lambda data: encode_idempotency_keys_file(LATER, decode_idempotency_keys_file(LATER, data)),
        covered=True,
    ),
    Decoder("the keys of writes", (_keys().encode(),), lambda data: IdempotencyKeys.decode(data, 9).encode()),
    Decoder(
        "a write's outcome",
        (_outcome(None), _outcome(StatementError("no such table"))),
        lambda data: encode_write_outcome(decode_write_outcome(data)),
    ),
    Decoder(
        "a bookmark as text",
        (str(PLACE).encode(), str(START).encode()),
        lambda data: str(Bookmark.parse(data.decode("latin-1"))).encode(),
        (BookmarkError,),
    ),
    Decoder(
        "a base",
        (msgspec.msgpack.encode(LogBase(PLACE, MEMBERS, ((1, 1),), 5)),),
        lambda data: (
            records.encode_record_fields(
                records.JournalRecord(
                    DATABASE, records.decode_journal_change(records.RecordKind.LOG_BASE_SET, memoryview(data))
                )
            ).payload_prefix
        ),
        (Corrupt,),
    ),
)
