"""Manifests: read as written, and whatever else is under their name is damage and nothing worse."""

from __future__ import annotations

import struct
from typing import TypeVar, cast

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.cold_world import DATABASE, MemoryStore
from tests.support.manifests import FORKED, PARENT, SEGMENT, START

from raylite.actors.cold import codec
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.manifest import (
    MAGIC,
    Manifest,
    read_manifest,
    write_manifest,
)
from raylite.actors.cold.names import SegmentName
from raylite.actors.cold.segment import MAGIC as SEGMENT_MAGIC
from raylite.actors.cold.segment import SegmentIndex, decode_index, encode_segment
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import Corrupt
from raylite.protocol.replication.chunk import ChunkHeader, ChunkPages, EntryKind, encode

T = TypeVar("T")

CHUNK = encode(ChunkHeader(EntryKind.EMPTY, True, 1, 1, 0, 5, 0, 0), ChunkPages((), ()))

leaves = st.one_of(
    st.none(), st.booleans(), st.integers(-(2**63), 2**64 - 1), st.floats(), st.text(max_size=20),
    st.binary(max_size=40), st.lists(st.integers(), max_size=2),
)  # fmt: skip


def sealed(magic: bytes, body: bytes) -> bytes:
    """As an envelope is made, of any body: whoever can write objects can do that."""
    fixed = struct.pack(">4sBxxxI", magic, codec.ENVELOPE_VERSION, len(body))
    return fixed + codec.checksum(fixed + body) + body


def changed(value: object, data: st.DataObject) -> object:
    """The same lists with one thing in them replaced."""
    if not isinstance(value, list) or not value or data.draw(st.integers(0, 3)) == 0:
        return data.draw(leaves)
    parts = cast("list[object]", value)
    at = data.draw(st.integers(0, len(parts) - 1))
    return [changed(one, data) if number == at else one for number, one in enumerate(parts)]


def forged(struct_: msgspec.Struct, magic: bytes, data: st.DataObject) -> bytes:
    plain: object = msgspec.msgpack.decode(msgspec.msgpack.encode(struct_))
    try:
        return sealed(magic, msgspec.msgpack.encode(changed(plain, data)))
    except OverflowError:
        return b""


def test_a_manifest_is_read_as_it_was_written() -> None:
    store = MemoryStore()
    assert write_manifest(store, FORKED) == FORKED
    assert FORKED.fork_ancestor_database_ids == {PARENT}
    assert FORKED.required_object_names == {str(one.name) for one in FORKED.chunks} | {str(SEGMENT)}
    assert (FORKED.snapshot_chunk_bytes, FORKED.fork_ancestor_log_bytes) == (5900, 4000)


def test_of_two_manifests_of_one_position_the_first_stays() -> None:
    store = MemoryStore()
    other = msgspec.structs.replace(FORKED, parent_bookmark="another run")
    write_manifest(store, other)
    assert write_manifest(store, FORKED) == other


def test_no_flipped_bit_and_no_other_length_passes() -> None:
    data = FORKED.encode()
    name = FORKED.snapshot_state.name
    for at in range(len(data)):
        for wrong in (data[:at], data[:at] + bytes([data[at] ^ 1 << at % 8]) + data[at + 1 :]):
            store = MemoryStore()
            store.put(str(name), wrong)
            with pytest.raises(Corrupt):
                read_manifest(store, name)
    store = MemoryStore()
    store.put(str(name), data + b"\0")
    with pytest.raises(Corrupt):
        read_manifest(store, name)


@pytest.mark.slow
@given(st.data())
def test_a_forged_manifest_is_corruption_or_one_that_can_be(data: st.DataObject) -> None:
    store = MemoryStore()
    store.put(str(FORKED.snapshot_state.name), forged(FORKED, MAGIC, data))
    try:
        found = read_manifest(store, FORKED.snapshot_state.name)
    except Corrupt:
        return
    assert found.snapshot_state.name == FORKED.snapshot_state.name
    assert found.required_object_names
    assert found.encode()


@pytest.mark.slow
@given(st.data())
def test_forged_contents_of_a_segment_are_corruption_or_ones_that_can_be(data: st.DataObject) -> None:
    real = encode_segment(
        DATABASE,
        START,
        [CHUNK, encode(ChunkHeader(EntryKind.EMPTY, True, 1, 2, 0, 6, 0, 0), ChunkPages((), ()))],
    )
    try:
        found, _ = decode_index(forged(real.index, SEGMENT_MAGIC, data), "here")
    except Corrupt:
        return
    assert isinstance(found, SegmentIndex)
    assert SegmentName.parse(str(found.name)) == found.name


@pytest.mark.parametrize("database_id", ["", "a/b", "..", "x" * 200])
def test_an_id_that_is_none_is_corruption_wherever_it_stands(database_id: str) -> None:
    position = empty_log_bookmark(database_id)
    state = msgspec.structs.replace(FORKED.snapshot_state, database_id=database_id)
    owned = msgspec.structs.replace(FORKED.chunks[0], database_id=database_id)
    for forgery in (
        msgspec.structs.replace(FORKED, snapshot_state=state),
        msgspec.structs.replace(FORKED, chunks=(owned,)),
    ):
        store = MemoryStore()
        store.put(str(FORKED.snapshot_state.name), forgery.encode())
        with pytest.raises(Corrupt):
            read_manifest(store, FORKED.snapshot_state.name)
    with pytest.raises(Corrupt):
        encode_segment(database_id, position, [CHUNK])


@pytest.mark.slow
@given(st.binary(max_size=300))
def test_any_body_is_corruption_and_nothing_worse(body: bytes) -> None:
    for magic, kind in ((MAGIC, Manifest), (SEGMENT_MAGIC, SegmentIndex)):
        for data in (body, magic + body, sealed(magic, body)):
            with pytest.raises(Corrupt):
                unsealed(magic, data, kind)


def unsealed(magic: bytes, data: bytes, kind: type[T]) -> T:
    return codec.decode_single_envelope(magic, data, kind, "here")


def test_a_manifest_under_another_s_name_is_corruption() -> None:
    store = MemoryStore()
    made = Archive(store, "07e2").upload_empty_database_snapshot()
    store.put(str(FORKED.snapshot_state.name), made.encode())
    with pytest.raises(Corrupt, match="does not match its object name"):
        read_manifest(store, FORKED.snapshot_state.name)


@pytest.mark.slow
def test_a_body_that_is_nested_deeper_than_anybody_may_follow_is_refused() -> None:
    """Behind the last field, where fields of a later version would be passed over."""
    body = msgspec.msgpack.encode(FORKED)
    deep = bytes([body[0] + 1]) + body[1:] + b"\x91" * 10_000_000 + b"\xc0"
    store = MemoryStore()
    store.put(str(FORKED.snapshot_state.name), sealed(MAGIC, deep))
    with pytest.raises(Corrupt):
        read_manifest(store, FORKED.snapshot_state.name)
