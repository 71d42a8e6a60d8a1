"""Segments: what goes in comes out, from any place on; no damage is ever taken for a log."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.cold_world import DATABASE, Log, MemoryStore, decode_segment

from raylite.actors.cold import codec
from raylite.actors.cold.names import (
    SNAPSHOT_CHUNK_DIGEST_BYTES,
    SegmentName,
    SnapshotChunkName,
    SnapshotName,
    archive_folder,
    fork_retention_pin_name,
    segment_name_prefix,
)
from raylite.actors.cold.segment import MAGIC, EncodedSegment, SegmentIndex, encode_segment
from raylite.actors.cold.segment_reader import SegmentReader
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import Corrupt, ParameterError, UnsupportedVersion
from raylite.protocol.replication.chunk import (
    ChunkHeader,
    ChunkPages,
    EntryKind,
    encode,
    parse_chunks_metadata,
)

_DIGESTS = st.binary(min_size=12, max_size=12)
bookmarks = st.builds(
    Bookmark,
    st.integers(0, 2**32 - 1),
    st.integers(0, 2**64 - 1),
    st.just(empty_log_bookmark(DATABASE).history),
    _DIGESTS,
)


def chunk(epoch: int, sequence: int, number: int, *, last: bool, time_us: int, pages: int = 1) -> bytes:
    header = ChunkHeader(EntryKind.WRITE, last, epoch, sequence, number, time_us, 64 if pages else 0, pages)
    return encode(header, ChunkPages(range(1, pages + 1), [bytes([sequence % 256]) * 64] * pages))


@st.composite
def stretches(draw: st.DrawFn) -> tuple[Bookmark, list[bytes]]:
    """Pieces that follow a place, which may be inside an entry; the last entry may not be whole."""
    start = empty_log_bookmark(DATABASE)
    epoch, sequence, number, time_us = draw(st.integers(1, 5)), draw(st.integers(0, 9)), 0, 0
    after = Bookmark(epoch, sequence, start.history, draw(_DIGESTS))
    whole = True
    chunks: list[bytes] = []
    for _ in range(draw(st.integers(1, 12))):
        if whole:
            epoch, sequence, number = epoch + draw(st.integers(0, 1)), sequence + 1, 0
        whole, time_us = draw(st.booleans()), time_us + draw(st.integers(0, 3))
        pages = draw(st.sampled_from([0, 1, 2, 5000]))
        chunks.append(chunk(epoch, sequence, number, last=whole, time_us=time_us, pages=pages))
        number += 1
    return after, chunks


@pytest.fixture(scope="module")
def small(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[EncodedSegment, list[bytes]]]:
    """A small segment of a real database."""
    log = Log(tmp_path_factory.mktemp("small"))
    log.run("CREATE TABLE t (k INTEGER PRIMARY KEY, x)")
    log.fill(10)
    log.fill(20)
    yield encode_segment(DATABASE, log.start, log.chunks()), log.chunks()
    log.close()


@pytest.mark.slow
@given(stretches())
def test_what_is_encoded_is_read_back_and_verified(stretch: tuple[Bookmark, list[bytes]]) -> None:
    after, chunks = stretch
    segment = encode_segment(DATABASE, after, chunks)
    contents, found = decode_segment(segment.data, "here")
    assert found == chunks
    assert contents == segment.index
    assert [one.position for one in contents.log_chunks] == [
        one.position for one in parse_chunks_metadata(after, chunks)
    ]
    assert SegmentName.parse(str(segment.name)) == segment.name


@pytest.mark.slow
@given(stretches(), st.data())
def test_a_reader_begins_and_ends_anywhere_and_reads_no_more_than_that(
    stretch: tuple[Bookmark, list[bytes]], data: st.DataObject
) -> None:
    after, chunks = stretch
    segment = encode_segment(DATABASE, after, chunks)
    store = MemoryStore()
    store.put(str(segment.name), segment.data)
    first = data.draw(st.integers(0, len(chunks)))
    end = data.draw(st.integers(first, len(chunks)))
    positions = [after, *(one.position for one in segment.index.log_chunks)]
    reader = SegmentReader(store)
    assert list(reader.read_log_chunks(segment.name, positions[first], positions[end])) == chunks[first:end]
    assert reader.read_index(segment.name) == segment.index
    assert store.read_bytes <= len(segment.data) + (64 << 10)
    if first < end:
        with pytest.raises(Corrupt):
            list(reader.read_log_chunks(segment.name, positions[end], positions[first]))


@pytest.mark.slow
def test_a_reader_of_the_end_leaves_the_beginning_where_it_is(tmp_path: Path) -> None:
    log = Log(tmp_path)
    log.run("CREATE TABLE t (k INTEGER PRIMARY KEY, x)")
    for _ in range(12):
        log.fill(500_000)
    segment = encode_segment(DATABASE, log.start, log.chunks())
    log.close()
    store = MemoryStore()
    store.put(str(segment.name), segment.data)
    found = list(SegmentReader(store).read_log_chunks(segment.name, log.entries[-2].position, log.end))
    assert found == list(log.entries[-1].chunks)
    assert store.read_bytes < 1_000_000 < len(segment.data) / 5


@pytest.mark.slow
@given(stretches(), st.integers(0, 11))
def test_chunks_that_do_not_follow_each_other_are_no_segment(
    stretch: tuple[Bookmark, list[bytes]], gap: int
) -> None:
    after, chunks = stretch
    far = chunk(1, 50, 0, last=True, time_us=99)
    with pytest.raises(Corrupt):
        encode_segment(DATABASE, after, [*chunks[:gap], far, *chunks[gap:]])
    with pytest.raises(Corrupt):
        encode_segment(DATABASE, after, [])


def test_no_flipped_bit_passes(small: tuple[EncodedSegment, list[bytes]]) -> None:
    segment, chunks = small
    for at in range(len(segment.data)):
        damaged = bytearray(segment.data)
        damaged[at] ^= 1 << at % 8
        with pytest.raises(Corrupt):
            decode_segment(bytes(damaged), "here")
        assert read_all(segment.name, bytes(damaged)) in (None, chunks)


def test_no_shortened_and_no_longer_segment_passes(small: tuple[EncodedSegment, list[bytes]]) -> None:
    segment, chunks = small
    for size in range(len(segment.data)):
        with pytest.raises(Corrupt):
            decode_segment(segment.data[:size], "here")
        assert read_all(segment.name, segment.data[:size]) in (None, chunks)
    for more in (b"\0", segment.data):
        with pytest.raises(Corrupt):
            decode_segment(segment.data + more, "here")


def read_all(name: SegmentName, data: bytes) -> list[bytes] | None:
    """What a reader of parts makes of it, None if it says that it is damaged."""
    store = MemoryStore()
    store.put(str(name), data)
    try:
        return list(SegmentReader(store).read_log_chunks(name, name.after_position, name.last_position))
    except Corrupt:
        return None


def test_a_segment_under_another_name_is_corruption(small: tuple[EncodedSegment, list[bytes]]) -> None:
    segment, _ = small
    other = SegmentName(
        DATABASE,
        segment.name.after_position,
        segment.name.last_position,
        segment.name.last_timestamp_us + 1,
        True,
    )
    store = MemoryStore()
    store.put(str(other), segment.data)
    for read in (SegmentReader(store).read_index, SegmentReader(store).verify):
        with pytest.raises(Corrupt, match="contents of another log segment"):
            read(other)


@given(st.data())
def test_contents_that_lie_are_found_out_although_their_checksums_fit(
    small: tuple[EncodedSegment, list[bytes]], data: st.DataObject
) -> None:
    """Whoever can write an object can give it checksums; what is read must still be the log, or damage."""
    segment, chunks = small
    contents = segment.index
    index = data.draw(st.integers(0, len(contents.log_chunks) - 1))
    field = data.draw(
        st.sampled_from(
            [
                "index_in_entry",
                "time_us",
                "database_page_count",
                "block_index",
                "offset_in_block",
                "size_bytes",
            ]
        )
    )
    change = {field: data.draw(st.integers(-2, 2**40))}
    entry = msgspec.structs.replace(contents.log_chunks[index], **change)
    entries = (*contents.log_chunks[:index], entry, *contents.log_chunks[index + 1 :])
    lie = msgspec.structs.replace(contents, log_chunks=entries)
    frames = segment.data[len(codec.encode_envelope(MAGIC, contents)) : -codec.CHECKSUM_BYTES]
    forged = codec.encode_envelope(MAGIC, lie) + frames
    try:
        _, found = decode_segment(forged + codec.checksum(forged), "here")
    except Corrupt:
        return
    assert (entry, found) == (contents.log_chunks[index], chunks)


@pytest.mark.slow
@given(st.binary(max_size=200))
def test_any_bytes_are_corruption_and_nothing_worse(data: bytes) -> None:
    for attempt in (data, data + codec.checksum(data)):
        with pytest.raises(Corrupt):
            decode_segment(attempt, "here")


def test_a_frame_that_claims_a_huge_size_takes_no_memory() -> None:
    frame = bytearray(codec.compress(b"x" * 300))
    for claimed in (0, 299, 301, 1 << 60):
        with pytest.raises(Corrupt):
            codec.decompress(bytes(frame), claimed, "here")
    assert codec.decompress(bytes(frame), 300, "here") == b"x" * 300


def test_an_envelope_of_a_later_version_is_refused(small: tuple[EncodedSegment, list[bytes]]) -> None:
    with pytest.raises(UnsupportedVersion, match="version 2"):
        codec.decode_envelope(MAGIC, codec.encode_envelope(MAGIC, small[0].index, 2), SegmentIndex, "here")
    flipped = bytearray(small[0].data)
    flipped[4] += 1
    with pytest.raises(Corrupt, match="checksum"):
        codec.decode_envelope(MAGIC, bytes(flipped), SegmentIndex, "here")


def test_chunk_of_a_later_version_is_not_taken_for_corruption():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raylite.protocol.replication.chunk.CHUNK_FORMAT_VERSION", 9)
        later = encode_segment(
            DATABASE, empty_log_bookmark(DATABASE), [b"\x09" + chunk(1, 1, 0, last=True, time_us=1)[1:]]
        )
    with pytest.raises(UnsupportedVersion, match="version 9"):
        decode_segment(later.data, "here")


# Names


@pytest.mark.slow
@given(bookmarks, bookmarks, st.integers(0, 2**63), st.booleans())
def test_names_of_segments_are_read_as_they_were_written(
    one: Bookmark, other: Bookmark, time_us: int, whole: bool
) -> None:
    after, last = sorted((one, other))
    name = SegmentName(DATABASE, after, last, time_us, whole)
    if after.digest == last.digest:
        with pytest.raises(Corrupt):
            SegmentName.parse(str(name))
    else:
        assert SegmentName.parse(str(name)) == name
    snapshot = SnapshotName(DATABASE, last, time_us)
    assert SnapshotName.parse(str(snapshot)) == snapshot


@pytest.mark.slow
@given(bookmarks, bookmarks)
def test_names_sort_as_history_does(one: Bookmark, other: Bookmark) -> None:
    first, second = (str(SegmentName(DATABASE, one, position, 7, True)) for position in (one, other))
    assert (first < second) == (one < other) or one == other
    prefix = segment_name_prefix(DATABASE, one)
    assert prefix < first
    if (other.epoch, other.sequence) < (one.epoch, one.sequence):
        assert second < prefix


@given(st.text(max_size=80))
def test_other_texts_are_no_names(text: str) -> None:
    for parse in (SegmentName.parse, SnapshotName.parse):
        for name in (text, f"databases/{DATABASE}/log/{text}", f"databases/{DATABASE}/snapshots/{text}"):
            with pytest.raises(Corrupt):
                parse(name)


@pytest.mark.parametrize("database_id", ["", "a/b", "..", "a b", "x" * 129, "ü"])
def test_an_id_that_would_leave_its_folder_is_refused(database_id: str) -> None:
    with pytest.raises(ParameterError):
        archive_folder(database_id)
    with pytest.raises(ParameterError):
        fork_retention_pin_name(DATABASE, database_id)


def test_a_chunk_has_a_run_and_a_digest() -> None:
    digest = bytes(SNAPSHOT_CHUNK_DIGEST_BYTES)
    assert str(SnapshotChunkName(DATABASE, "0" * 16, digest)).endswith(f"chunks/{'0' * 16}/{digest.hex()}")
    for run, wrong in (("0" * 15, digest), ("0" * 15 + "/", digest), ("0" * 16, digest[1:])):
        with pytest.raises(ParameterError):
            SnapshotChunkName(DATABASE, run, wrong)
