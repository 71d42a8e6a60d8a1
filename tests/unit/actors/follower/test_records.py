"""Records and segment headers as bytes: round trips, and nothing else passes for one."""

from __future__ import annotations

import struct
import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.unit.actors.follower.strategies import members, positions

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
from raylite.actors.follower.records import (
    ENCODED_LOG_POSITION_BYTES,
    SYNC_MARK_RECORD,
    EncodedRecordFields,
    JournalChange,
    JournalRecord,
    RecordEncoder,
    RecordHeader,
    RecordKind,
    StoreFollowerJoined,
    decode_journal_change,
    decode_log_position,
    decode_record_header,
    encode_record_fields,
)
from raylite.actors.follower.segment import (
    DISK_BLOCK_BYTES,
    FIRST_RECORD_OFFSET,
    SegmentHeader,
    decode_header,
    encode_header,
)
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import Corrupt, UnsupportedVersion
from raylite.protocol.replication.chunk import Chunk
from raylite.protocol.replication.chunk import EntryKind as ChunkKind
from raylite.protocol.replication.log_base import LogBase

SALT = b"8 bytes!"
changes: st.SearchStrategy[JournalChange] = st.one_of(
    st.builds(StoreCommitPosition, positions),
    st.builds(StorePromisedEpoch, st.integers(0, (1 << 32) - 1)),
    st.builds(StoreLogTruncation, positions),
    st.builds(StoreInitialMembers, members),
    st.builds(
        StoreLogBase,
        st.builds(LogBase, positions, members, st.just(((1, 7), (3, 9))), st.integers(0, 1 << 50)),
    ),
    st.builds(StoreFollowerJoined, st.text(min_size=1)),
    st.just(StoreLogDiscarded()),
    st.just(StoreDatabaseDeleted()),
)
records = st.builds(JournalRecord, st.text(min_size=1, max_size=60), changes)


def head_of(data: bytes, index: int, offset: int, salt: bytes = SALT) -> RecordHeader:
    head = decode_record_header(memoryview(data), index, offset, salt)
    assert head is not None
    return head


@pytest.mark.slow
@given(st.lists(records, min_size=1, max_size=8), st.integers(0, 1 << 30))
def test_records_come_back_as_they_were_one_behind_the_other(made: list[JournalRecord], offset: int) -> None:
    encoder = RecordEncoder(3, SALT, offset, 77, set())
    locations = [encoder.add(encode_record_fields(one)) for one in made]
    data = encoder.to_bytes()
    index, seen = 0, set[str]()
    for record, location in zip(made, locations, strict=True):
        head = head_of(data, index, offset + index)
        seen.add(record.database_id)
        assert (head.database_id, head.database_count_in_segment, head.segment_fsynced_offset) == (
            record.database_id,
            len(seen),
            77,
        )
        assert (location.segment_number, location.offset, location.size_bytes) == (
            3,
            head.start_offset,
            head.end_offset - head.start_offset,
        )
        payload = memoryview(data)[head.payload_offset - offset : head.end_offset - offset]
        assert decode_journal_change(head.kind, payload) == record.change
        index += location.size_bytes
    assert (index, encoder.end_offset) == (len(data), offset + len(data))


@given(positions, st.binary())
def test_a_chunk_is_its_place_and_its_bytes(position: Bookmark, encoded: bytes) -> None:
    chunk = Chunk(position, ChunkKind.WRITE, 0, True, len(encoded))
    parts = encode_record_fields(JournalRecord("a", StoreChunk(chunk, encoded)))
    encoder = RecordEncoder(1, SALT, 0, 0, set())
    encoder.add(parts)
    data = encoder.to_bytes()
    head = head_of(data, 0, 0)
    assert parts.size_bytes == len(data) == head.end_offset
    assert decode_log_position(memoryview(data)[head.payload_offset :]) == position
    with pytest.raises(Corrupt, match="27 bytes"):
        decode_log_position(memoryview(data)[head.payload_offset :][:27])
    assert data[head.payload_offset + ENCODED_LOG_POSITION_BYTES :] == encoded


@pytest.mark.slow
@given(records, st.data())
def test_a_record_passes_only_in_its_own_place_with_its_own_salt_and_whole(
    record: JournalRecord, data: st.DataObject
) -> None:
    encoder = RecordEncoder(1, SALT, 500, 0, set())
    encoder.add(encode_record_fields(record))
    encoded = encoder.to_bytes()
    size = head_of(encoded, 0, 500).payload_offset - 500
    assert decode_record_header(memoryview(encoded), 0, 501, SALT) is None
    assert decode_record_header(memoryview(encoded), 0, 500, b"another!") is None
    assert decode_record_header(memoryview(encoded)[: size - 1], 0, 500, SALT) is None
    damaged = bytearray(encoded)
    damaged[data.draw(st.integers(0, size - 1))] ^= 1 << data.draw(st.integers(0, 7))
    assert decode_record_header(memoryview(damaged), 0, 500, SALT) is None


@given(st.integers(0, 20), st.binary(max_size=40))
def test_whatever_bytes_a_payload_has_it_is_a_change_or_corrupt(kind: int, payload: bytes) -> None:
    try:
        change = decode_journal_change(kind, memoryview(payload))
    except Corrupt:
        return
    assert kind not in (RecordKind.CHUNK, RecordKind.SYNC_MARK)
    assert kind in tuple(RecordKind)
    assert isinstance(change, JournalChange)


def test_a_mark_names_no_database_and_counts_for_none() -> None:
    encoder = RecordEncoder(1, SALT, 0, 40, {b"a"})
    encoder.add(SYNC_MARK_RECORD)
    head = head_of(encoder.to_bytes(), 0, 0)
    assert (head.kind, head.database_id, head.database_count_in_segment, head.segment_fsynced_offset) == (
        RecordKind.SYNC_MARK,
        "",
        1,
        40,
    )


def test_a_segments_header_is_read_from_either_copy_and_only_under_its_own_number() -> None:
    header = SegmentHeader(9, SALT, 8, 12345, 3, 9000, 2)
    encoded = encode_header(header)
    assert len(encoded) == FIRST_RECORD_OFFSET
    assert decode_header(encoded, 9) == header
    assert decode_header(bytes(DISK_BLOCK_BYTES) + encoded[DISK_BLOCK_BYTES:], 9) == header
    assert decode_header(encoded[:DISK_BLOCK_BYTES], 9) == header
    assert decode_header(encoded, 8) is None
    for short in (b"", encoded[:40], bytes(FIRST_RECORD_OFFSET)):
        assert decode_header(short, 9) is None


def test_a_record_of_a_later_version_is_refused_not_taken_for_damage() -> None:
    encoder = RecordEncoder(1, SALT, 0, 0, set())
    encoder.add(SYNC_MARK_RECORD)
    fixed = bytearray(encoder.to_bytes()[:-4])
    fixed[12] = 2
    later = bytes(fixed) + struct.pack(">I", zlib.crc32(fixed))
    with pytest.raises(UnsupportedVersion, match="version 2"):
        decode_record_header(memoryview(later), 0, 0, SALT)


def test_a_record_of_a_database_whose_id_is_no_text_is_no_record() -> None:
    encoder = RecordEncoder(1, b"saltsalt", 0, 0, set())
    encoder.add(EncodedRecordFields(RecordKind.LOG_DISCARDED, b"\xff\xfe"))
    assert decode_record_header(memoryview(encoder.to_bytes()), 0, 0, b"saltsalt") is None


@pytest.mark.parametrize(
    "kind",
    [
        RecordKind.COMMIT_POSITION_SET,
        RecordKind.LOG_TRUNCATED,
        RecordKind.LOG_DISCARDED,
        RecordKind.DATABASE_DELETED,
    ],
)
def test_a_payload_that_is_longer_than_its_kind_has_is_refused(kind: RecordKind) -> None:
    with pytest.raises(Corrupt):
        decode_journal_change(kind, memoryview(empty_log_bookmark("a").pack() + b"x"))
