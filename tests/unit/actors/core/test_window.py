"""A leader's window against a plain list of all pieces that it ever had."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylite.actors.core.window import RecentLogChunkWindow
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.replication.chunk import Chunk, EntryKind

START = empty_log_bookmark("db")


def entry(sequence: int, count: int, size: int) -> list[Chunk]:
    """An entry in so many pieces of so many bytes."""
    positions = [
        Bookmark(1, sequence, START.history, bytes([sequence, number] * 6)) for number in range(count)
    ]
    return [
        Chunk(position, EntryKind.WRITE, number, number == count - 1, size)
        for number, position in enumerate(positions)
    ]


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.integers(1, 3), st.integers(0, 50)), min_size=1, max_size=8),
    st.lists(st.tuples(st.integers(0, 200), st.integers(0, 24)), max_size=4),
    st.integers(0, 2),
)
def test_a_window_is_the_end_of_a_list(
    shapes: list[tuple[int, int]], shrinks: list[tuple[int, int]], missing: int
) -> None:
    everything = [
        chunk for sequence, shape in enumerate(shapes, 1) for chunk in entry(sequence, shape[0], shape[1])
    ]
    everything = everything[: len(everything) - missing]  # the last entry may be incomplete
    window = RecentLogChunkWindow(START)
    for chunk in everything:
        window.add(chunk)
    check(window, everything)
    for limit, keep in shrinks:
        before, first = window.size_bytes, window.first_chunk_ordinal
        window.evict_to_byte_limit(limit, keep)
        check(window, everything)
        assert window.first_chunk_ordinal <= max(first, keep)
        assert window.first_chunk_ordinal == first or before > limit
        assert window.size_bytes <= limit or next_entry(everything, window.first_chunk_ordinal) > keep


def next_entry(chunks: list[Chunk], first: int) -> int:
    """Where the entry that begins at `first` ends; far away if it does not."""
    return next(
        (end for end in range(first + 1, len(chunks) + 1) if chunks[end - 1].is_last_in_entry), 1 << 30
    )


def check(window: RecentLogChunkWindow, everything: list[Chunk]) -> None:
    """The window tells what the list does."""
    positions = [START, *(chunk.position for chunk in everything)]
    inside = range(window.first_chunk_ordinal, len(everything) + 1)
    assert window.end_chunk_ordinal == len(everything)
    assert window.start_position == positions[window.first_chunk_ordinal]
    assert window.first_chunk_ordinal == 0 or everything[window.first_chunk_ordinal - 1].is_last_in_entry
    assert window.size_bytes == sum(chunk.size_bytes for chunk in everything[window.first_chunk_ordinal :])
    assert [window.chunk_ordinal_after_position(position) for position in positions] == [
        ordinal if ordinal in inside else None for ordinal in range(len(positions))
    ]
    assert [window.position_before_chunk(ordinal) for ordinal in inside] == [
        positions[ordinal] for ordinal in inside
    ]
    assert (
        list(window.chunks_in_range(window.first_chunk_ordinal, window.end_chunk_ordinal))
        == everything[window.first_chunk_ordinal :]
    )
    for ordinal in inside:
        ends = [
            end
            for end in range(window.first_chunk_ordinal + 1, ordinal + 1)
            if everything[end - 1].is_last_in_entry
        ]
        assert window.round_down_to_entry_end(ordinal) == (ends[-1] if ends else window.first_chunk_ordinal)
        assert list(window.chunks_in_range(ordinal, window.end_chunk_ordinal)) == everything[ordinal:]
