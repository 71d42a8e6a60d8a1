"""The index of a log against a plain list of its pieces."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.scenarios.names import DATABASE, Entries, members_of

from raylite.actors.core.log import StoredLog
from raylite.actors.core.log_index import JournalRecordLocation, LogIndex
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import Corrupt
from raylite.protocol.quorum import Members
from raylite.protocol.replication.chunk import Chunk, EntryKind

FIRST_MEMBERS = members_of("a,b,c")


def complete_entries(chunks: Sequence[Chunk]) -> list[Chunk]:
    """The pieces up to the end of the last whole entry."""
    ends = [count for count, chunk in enumerate(chunks, 1) if chunk.is_last_in_entry]
    return list(chunks[: ends[-1]]) if ends else []


def members(chunks: Sequence[Chunk]) -> Members:
    named = [chunk.new_members for chunk in chunks if chunk.new_members is not None]
    return named[-1] if named else FIRST_MEMBERS


def epochs(chunks: Sequence[Chunk]) -> list[tuple[int, int]]:
    first: dict[int, int] = {}
    for chunk in chunks:
        first.setdefault(chunk.position.epoch, chunk.position.sequence)
    return list(first.items())


def check(index: LogIndex, chunks: Sequence[Chunk], gone: Sequence[Bookmark]) -> None:
    """The index tells what the list does."""
    complete = complete_entries(chunks)
    assert index.chunks == list(chunks)
    assert index.last_entry_position == (complete[-1].position if complete else index.base_position)
    assert index.last_entry_timestamp_us == (complete[-1].unix_time_us if complete else 0)
    assert index.members == members(chunks)
    assert index.epoch_table == epochs(chunks)
    assert [index.count_chunks_through(chunk.position) for chunk in chunks] == list(range(1, len(chunks) + 1))
    assert index.count_chunks_through(index.base_position) == 0
    assert all(index.count_chunks_through(position) is None for position in gone)
    counts = range(len(chunks) + 1)
    assert [index.round_down_to_entry_end(count) for count in counts] == [
        len(complete_entries(chunks[:count])) for count in counts
    ]


@pytest.mark.slow
@given(st.data())
@settings(max_examples=50)
def test_an_index_is_a_list_of_chunks(data: st.DataObject) -> None:
    entries = Entries()
    index = LogIndex(entries.positions["0/0"], FIRST_MEMBERS)
    chunks: list[Chunk] = []
    gone: list[Bookmark] = []
    epoch = 1
    for _ in range(data.draw(st.integers(1, 8))):
        chunks = complete_entries(chunks) if data.draw(st.booleans()) else chunks
        index.truncate(len(chunks))
        gone = [position for position in gone if index.count_chunks_through(position) is None]
        if not chunks or chunks[-1].is_last_in_entry:
            epoch += data.draw(st.integers(0, 1))
            sequence = len({chunk.position.sequence for chunk in chunks}) + 1
            kind = data.draw(st.sampled_from(["", "*2", "*3", "{a,b,c|b,c,d}", "{b,c,d}"]))
            name = next(
                f"{epoch}/{sequence}{letter}"
                for letter in ["", *"abcdefghij"]
                if f"{epoch}/{sequence}{letter}" not in entries.made
            )
            made = entries.make(index.last_entry_position, [name + kind])
            for chunk in made[: data.draw(st.integers(1, len(made)))]:
                index.append(chunk)
                chunks.append(chunk)
        check(index, chunks, gone)
        kept = data.draw(st.integers(0, len(chunks)))
        gone += [chunk.position for chunk in chunks[kept:]]
        index.truncate(kept)
        chunks = chunks[:kept]
        check(index, chunks, gone)
    assert LogIndex(index.base_position, FIRST_MEMBERS, chunks).chunks == chunks


def test_what_cannot_stand_at_the_end_is_refused_and_changes_nothing() -> None:
    entries = Entries()
    first, second, *large = entries.make(entries.positions["0/0"], ["2/1", "2/2", "2/3*3"])
    other = entries.make(second.position, ["3/3*2"])
    index = LogIndex(entries.positions["0/0"], FIRST_MEMBERS, [first])
    older = msgspec.structs.replace(second, position=msgspec.structs.replace(second.position, epoch=1))
    unnamed = msgspec.structs.replace(second, kind=EntryKind.MEMBERS)
    for chunk in (first, large[0], large[1], older, unnamed):
        with pytest.raises(Corrupt):
            index.append(chunk)
        check(index, [first], [])
    index.append(second)
    index.append(large[0])
    for chunk in (large[0], large[2], other[1], other[0], second):
        with pytest.raises(Corrupt):
            index.append(chunk)
        check(index, [first, second, large[0]], [])


def test_without_members_there_are_none() -> None:
    entries = Entries()
    index = LogIndex(entries.positions["0/0"], None)
    assert index.members is None
    (chunk,) = entries.make(index.base_position, ["1/1{a,b}"])
    index.append(chunk)
    assert index.members == members_of("a,b")
    index.truncate(0)
    assert index.members is None


def test_a_log_that_was_never_told_whom_it_began_with_leaves_old_chunks_to_the_disk_too() -> None:
    """So it is with followers that join later: without cold storage they kept the whole log in memory."""
    entries = Entries()
    chunks = entries.make(
        empty_log_bookmark(DATABASE), ["1/1{a,b,c}", *(f"1/{number}" for number in range(2, 30))]
    )
    held = StoredLog(LogIndex(empty_log_bookmark(DATABASE), None, chunks), chunks[-1].position)
    held.log_index.chunk_journal_locations += [
        JournalRecordLocation(segment, 0, 1) for segment, _ in enumerate(chunks)
    ]
    held.evict_index_before_segment(20)
    assert len(held.log_index.chunks) == 9
    assert held.log_start_with_metadata is not None
    assert (held.base_position, held.log_start_with_metadata.members) == (
        empty_log_bookmark(DATABASE),
        members_of("a,b,c"),
    )
