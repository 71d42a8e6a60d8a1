"""A replica against the file that it has written, and against the leader's log."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.scenarios.names import DATABASE, Entries

from raylite.actors.core import replica as core
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.chunk import Chunk, parse_chunk_metadata

LOGS = ["1/1", "1/2*2", "1/3"], ["2/2", "2/3", "2/4*3"], ["3/3", "3/4", "3/5"]
BRANCH_AT = {1: "0/0", 2: "1/1", 3: "2/2"}
COMMITTED = ["0/0", "1/1", "2/2", "3/3", "3/4", "3/5"]


class File:
    """What was written, and how much of it is shown."""

    def __init__(self, start: Bookmark) -> None:
        self.start, self.chunks, self.shown = start, list[Chunk](), 0

    def positions(self) -> list[Bookmark]:
        return [self.start, *(chunk.position for chunk in self.chunks)]

    def carry_out(self, effect: core.Effect) -> None:
        match effect:
            case core.AppendChunksToWal():
                for chunk, data in zip(effect.chunks, effect.encoded, strict=True):
                    assert parse_chunk_metadata(self.positions()[-1], data) == chunk
                    self.chunks.append(chunk)
            case core.TruncateWalChunks():
                kept = self.positions().index(effect.position)
                assert kept >= self.shown, "readers have seen that"
                del self.chunks[kept:]
            case core.PublishToReaders():
                end = self.positions().index(effect.position)
                assert end > self.shown, "shown twice"
                assert self.chunks[end - 1].is_last_in_entry
                self.shown = end
            case core.ReplyToLeader():
                if isinstance(effect.message, m.AppendReply):
                    assert effect.message.match_position in self.positions()
            case core.RebuildReplica():
                raise AssertionError(f"nobody asked for it: {effect.reason}")


def leaders() -> tuple[Entries, dict[int, list[Chunk]]]:
    """Three leaders' logs, each with a branch of its own: the second adopted 1/1, the third 2/2."""
    entries = Entries()
    for epoch, texts in enumerate(LOGS, 1):
        entries.make(entries.positions[BRANCH_AT[epoch]], texts)
    return entries, {epoch: entries.path(texts[-1].partition("*")[0]) for epoch, texts in enumerate(LOGS, 1)}


ENTRIES, PATHS = leaders()


@pytest.mark.slow
@given(st.data())
def test_what_a_replica_shows_is_committed_and_in_its_file(data: st.DataObject) -> None:
    start = ENTRIES.positions["0/0"]
    file, log = File(start), core.ReplicaLog(DATABASE, start)
    allowed = [ENTRIES.positions[name] for name in COMMITTED]
    for number in range(data.draw(st.integers(1, 10))):
        epoch = data.draw(st.integers(1, 3))
        path = PATHS[epoch]
        positions = [start, *(chunk.position for chunk in path)]
        first = data.draw(st.integers(0, len(path)))
        end = data.draw(st.integers(first, len(path)))
        mark = data.draw(st.sampled_from([position for position in allowed if position in positions]))
        chunks = [ENTRIES.encoded(ENTRIES.name_of(chunk.position)) for chunk in path[first:end]]
        message = m.AppendRequest(
            DATABASE, "", number, epoch, "", positions[first], chunks, positions[end], mark
        )
        before = log.reader_visible_position
        for effect in log.receive(message):
            file.carry_out(effect)
        assert log.reader_visible_position in allowed
        assert log.reader_visible_position >= before
        assert log.reader_visible_position == before or log.reader_visible_position.sequence <= mark.sequence
        assert file.positions()[file.shown] == log.reader_visible_position
        assert file.chunks[file.shown :] == log.chunks_hidden_from_readers
        assert log.last_chunk_position == file.positions()[-1]
        assert log.log_history.last_entry_position == log.reader_visible_position


def test_a_copy_that_could_not_write_holds_nothing_behind_what_it_shows() -> None:
    entries = Entries()
    first, second, third = entries.make(entries.positions["0/0"], ["1/1", "1/2", "1/3"])
    log = core.ReplicaLog(DATABASE, first.position)
    data = [entries.encoded("1/2"), entries.encoded("1/3")]
    log.receive(
        m.AppendRequest(DATABASE, "", 1, 1, "", first.position, data, third.position, second.position)
    )
    log.reset_to_visible_position(first.position)
    assert (log.reader_visible_position, log.last_chunk_position) == (first.position, first.position)
    (answer,) = log.receive(
        m.AppendRequest(DATABASE, "", 2, 1, "", third.position, [], third.position, third.position)
    )
    assert answer == core.ReplyToLeader(m.LogMismatch(DATABASE, 2, 1, first.position, first.position))
