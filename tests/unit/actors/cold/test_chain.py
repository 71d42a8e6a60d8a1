"""Chains of segments, against a search that tries everything."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.cold_world import DATABASE

from raylite.actors.cold.chain import SegmentChain, SegmentChainFinder
from raylite.actors.cold.names import SegmentName
from raylite.actors.cold.segment import LogChunkIndexRecord, SegmentIndex
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import Corrupt

ORIGIN = empty_log_bookmark(DATABASE)


class Place(msgspec.Struct, frozen=True):
    """A place of a log and whether its entry is whole there."""

    bookmark: Bookmark
    ends_entry: bool


Line = list[Place]
Pool = dict[SegmentName, SegmentIndex]


def line(start: Bookmark, shape: list[tuple[int, bool]], salt: int) -> Line:
    """A log behind `start`: for each piece how much the epoch grows, and whether the entry ends there."""
    epoch, sequence, whole = start.epoch, start.sequence, True
    found: Line = [Place(start, True)]
    for number, (more, ends) in enumerate(shape, 1):
        if whole:
            epoch, sequence = epoch + more, sequence + 1
        whole = ends
        digest = bytes([salt]) + number.to_bytes(11, "big")
        found.append(Place(Bookmark(epoch, sequence, start.history, digest), whole))
    return found


def segment(log: Line, first: int, end: int) -> tuple[SegmentName, SegmentIndex]:
    entries = tuple(
        LogChunkIndexRecord(one.bookmark, 0, one.ends_entry, number, 0, 0, 0, 0, 1)
        for number, one in enumerate(log[first + 1 : end + 1], first + 1)
    )
    contents = SegmentIndex(DATABASE, log[first].bookmark, entries, ())
    return contents.name, contents


shapes = st.lists(st.tuples(st.sampled_from([0, 0, 0, 1]), st.sampled_from([True, True, False])), max_size=12)


@st.composite
def worlds(draw: st.DrawFn) -> tuple[Pool, list[Line]]:
    """Segments, cut anywhere, of a log, and perhaps of another that parts from it: entries that were given up."""
    trunk = line(ORIGIN, draw(shapes), 1)
    lines = [trunk]
    if draw(st.booleans()):
        at = draw(st.sampled_from([n for n, one in enumerate(trunk) if one.ends_entry]))
        branch = line(trunk[at].bookmark, [(draw(st.integers(1, 3)), True), *draw(shapes)], 2)
        lines.append([*trunk[:at], *branch])
    pool: Pool = {}
    for _ in range(draw(st.integers(0, 10))):
        log = draw(st.sampled_from(lines))
        if len(log) > 1:
            first = draw(st.integers(0, len(log) - 2))
            name, contents = segment(log, first, draw(st.integers(first + 1, len(log) - 1)))
            pool[name] = contents
    return pool, lines


def reachable(pool: Pool, start: Bookmark) -> dict[bytes, Place]:
    """All places that some way leads to, found by trying until nothing is new."""
    found = {start.digest: Place(start, True)}
    while True:
        before = len(found)
        for contents in pool.values():
            known = contents.after_position.digest in found
            for entry in contents.log_chunks:
                known = known or entry.position.digest in found
                if known:
                    found[entry.position.digest] = Place(entry.position, entry.is_last_in_entry)
        if len(found) == before:
            return found


def check(chain: SegmentChain, pool: Pool) -> None:
    """Each step goes on where the one before it ended, inside its own segment."""
    position = chain.start_position
    for step in chain.ranges:
        assert step.after_position == position
        first, end = (
            pool[step.segment].count_chunks_up_to(step.after_position),
            pool[step.segment].count_chunks_up_to(step.last_position),
        )
        assert first is not None
        assert end is not None
        assert first < end
        position = step.last_position
    assert chain.end_position == position


@pytest.mark.slow
@given(worlds())
def test_a_chain_reaches_as_far_as_any_way_does(world: tuple[Pool, list[Line]]) -> None:
    pool, lines = world
    for start in (one.bookmark for log in lines for one in log if one.ends_entry):
        chain = SegmentChainFinder(dict.fromkeys(pool, 0), pool.__getitem__).find_longest_chain(start)
        check(chain, pool)
        ends = [
            (one.bookmark.epoch, one.bookmark.sequence, one.ends_entry)
            for one in reachable(pool, start).values()
        ]
        assert chain.end_position_sort_key == max(ends)
        assert (chain.end_position.epoch, chain.end_position.sequence) == chain.end_position_sort_key[:2]


@pytest.mark.slow
@given(worlds())
def test_a_chain_leads_to_an_entry_exactly_if_there_is_a_way(world: tuple[Pool, list[Line]]) -> None:
    pool, lines = world
    wholes = {one.bookmark.digest: one.bookmark for log in lines for one in log if one.ends_entry}
    for start in wholes.values():
        ways = reachable(pool, start)
        for goal in wholes.values():
            chain = SegmentChainFinder(dict.fromkeys(pool, 0), pool.__getitem__).find_chain_to(start, goal)
            assert (chain is not None) == (goal.digest in ways)
            if chain is not None:
                check(chain, pool)
                assert chain.end_position == goal


@pytest.mark.slow
def test_segments_split_without_overlap_are_not_looked_into() -> None:
    log = line(ORIGIN, [(0, True)] * 3000, 1)
    pool = dict(segment(log, at, at + 3) for at in range(0, 3000, 3))

    def look(_name: SegmentName) -> SegmentIndex:
        raise AssertionError

    segments = SegmentChainFinder(dict.fromkeys(pool, 0), look)
    assert len(segments.find_longest_chain(log[0].bookmark).ranges) == 1000
    chain = segments.find_chain_to(log[0].bookmark, log[1500].bookmark)
    assert chain is not None
    assert len(chain.ranges) == 500


def test_segments_of_one_large_entry_are_looked_into_a_few_times_each() -> None:
    """All begin and end at its number: each was read anew for every other one."""
    log = line(ORIGIN, [(0, True)] + [(0, False)] * 800 + [(0, True)], 1)
    pool = dict(segment(log, at, min(at + 16, 802)) for at in range(0, 802, 16))
    looks = 0

    def look(name: SegmentName) -> SegmentIndex:
        nonlocal looks
        looks += 1
        return pool[name]

    assert (
        SegmentChainFinder(dict.fromkeys(pool, 0), look).find_longest_chain(ORIGIN).end_position
        == log[802].bookmark
    )
    assert looks <= 3 * len(pool)


def test_a_segment_that_cannot_be_read_is_left_by_its_end_alone_and_is_named() -> None:
    log = line(ORIGIN, [(0, True)] * 6, 1)
    pool = dict([segment(log, 0, 3), segment(log, 2, 6)])

    def look(name: SegmentName) -> SegmentIndex:
        raise Corrupt("cold storage", str(name), "flipped")

    segments = SegmentChainFinder(dict.fromkeys(pool, 0), look)
    assert segments.find_longest_chain(ORIGIN).end_position == log[3].bookmark
    assert segments.corrupt_segments.keys() == pool.keys()


def test_entries_that_were_given_up_lose_against_a_later_epoch_of_lower_sequence() -> None:
    lost = line(ORIGIN, [(1, True)] + [(0, True)] * 9, 1)
    kept = [*lost[:3], *line(lost[2].bookmark, [(65_536, True), (0, True)], 2)[1:]]
    pool = dict([segment(lost, 0, 10), segment(kept, 2, 4)])
    assert (
        SegmentChainFinder(dict.fromkeys(pool, 0), pool.__getitem__).find_longest_chain(ORIGIN).end_position
        == kept[4].bookmark
    )
