"""A follower against what its disk would hold: whatever it says must be written before, and be there at a new start."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.scenarios.names import DATABASE, Entries, members_of

from raylite.actors.core import follower as core
from raylite.actors.core.log import StoredLog
from raylite.actors.core.log_effects import (
    StoreChunk,
    StoreCommitPosition,
    StoreLogDiscarded,
    StoreLogTruncation,
    StorePromisedEpoch,
)
from raylite.actors.core.log_index import LogIndex
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.chunk import Chunk, parse_chunk_metadata
from raylite.protocol.replication.log_base import LogBase

MEMBERS = members_of("a,b,c")
START = empty_log_bookmark(DATABASE)
LOGS = ["1/1", "1/2", "1/3*2"], ["2/2", "2/3", "2/4"], ["3/3", "3/4{a,b,c|b,c,d}", "3/5"]
BRANCH_AT = {1: "0/0", 2: "1/1", 3: "2/2"}
COMMITTED = ["0/0", "1/1", "2/2", "3/3", "3/4", "3/5"]


class Disk:
    """What was stored, in order, with what it leads to."""

    def __init__(self, start: Bookmark) -> None:
        self.start = start
        self.chunks: list[Chunk] = []
        self.promised, self.commit_position = 0, start
        self.discarded = False

    def write(self, effect: core.Effect) -> None:
        match effect:
            case StoreChunk():
                assert parse_chunk_metadata(self.end, effect.encoded) == effect.chunk
                self.chunks.append(effect.chunk)
            case StoreLogTruncation():
                positions = [self.start, *(chunk.position for chunk in self.chunks)]
                del self.chunks[positions.index(effect.position) :]
            case StorePromisedEpoch():
                assert effect.epoch > self.promised
                self.promised = effect.epoch
            case StoreCommitPosition():
                assert effect.commit_position.sequence > self.commit_position.sequence
                assert effect.commit_position in [
                    chunk.position for chunk in self.chunks if chunk.is_last_in_entry
                ]
                self.commit_position = effect.commit_position
            case StoreLogDiscarded():
                self.discarded = True
            case _:
                raise AssertionError(f"not expected: {effect}")

    @property
    def end(self) -> Bookmark:
        return self.chunks[-1].position if self.chunks else self.start


class Leaders:
    """Three leaders' logs, each with a branch of its own: the second adopted 1/1, the third 2/2."""

    def __init__(self) -> None:
        self.entries = Entries()
        self.positions: dict[int, list[Bookmark]] = {}
        self.encoded: dict[int, list[bytes]] = {}
        for epoch, texts in enumerate(LOGS, 1):
            self.entries.make(self.entries.positions[BRANCH_AT[epoch]], texts)
            path = self.entries.path(texts[-1].partition("*")[0])
            self.positions[epoch] = [START, *(chunk.position for chunk in path)]
            self.encoded[epoch] = [
                self.entries.encoded(self.entries.name_of(chunk.position)) for chunk in path
            ]

    def append(self, data: st.DataObject, number: int) -> m.AppendRequest:
        """Some run of one leader's log, with some mark that it may have confirmed by then."""
        epoch = data.draw(st.integers(1, 3))
        positions, encoded = self.positions[epoch], self.encoded[epoch]
        first = data.draw(st.integers(0, len(encoded)))
        end = data.draw(st.integers(first, len(encoded)))
        commit_position = [
            position
            for position in map(self.entries.positions.__getitem__, COMMITTED)
            if position in positions
        ]
        return m.AppendRequest(
            DATABASE, "a.1", number, epoch, directory(epoch), positions[first], encoded[first:end], positions[end],
            data.draw(st.sampled_from(commit_position)),
        )  # fmt: skip


def request(data: st.DataObject, number: int) -> m.AppendRequest | m.EpochPromiseRequest:
    """An append of some leader, or somebody's wish to become one."""
    if data.draw(st.booleans()):
        return LEADERS.append(data, number)
    epoch = data.draw(st.integers(1, 6))
    return m.EpochPromiseRequest(DATABASE, "a.1", number, epoch, directory(epoch))


def directory(epoch: int) -> str:
    """Two leaders in turn hold one directory."""
    return f"directory {epoch % 2}"


LEADERS = Leaders()


@pytest.mark.slow
@given(st.data())
@settings(max_examples=50)
def test_what_a_follower_says_is_on_its_disk(data: st.DataObject) -> None:
    disk, now = Disk(START), 0.0
    log = core.FollowerLog(DATABASE, "a.1", StoredLog(LogIndex(START, MEMBERS)), started=now)
    for number in range(data.draw(st.integers(1, 10))):
        now += data.draw(st.sampled_from([0.0, 0.5, 2.0]))
        message = request(data, number)
        effects = [*log.receive(message, None, now), *log.tick(now)]
        for effect in effects:
            if isinstance(effect, core.SendReply):
                check_reply(disk, effect.message)
            else:
                disk.write(effect)
        check_state(log, disk)


def check_reply(disk: Disk, reply: m.FollowerReply) -> None:
    """Everything that an answer vouches for was written before it."""
    positions = [disk.start, *(chunk.position for chunk in disk.chunks)]
    match reply:
        case m.AppendReply():
            assert disk.promised >= reply.epoch
            assert reply.match_position in positions
        case m.EpochPromiseReply():
            ends = [disk.start, *(chunk.position for chunk in disk.chunks if chunk.is_last_in_entry)]
            assert disk.promised == reply.epoch
            assert reply.tail == ends[-1]
            assert reply.commit_position == disk.commit_position
        case m.StaleEpoch():
            assert disk.promised == reply.epoch
        case m.LogMismatch():
            assert disk.promised == reply.epoch
            assert reply.last_entry_position in positions
        case m.NoSuchLog():
            assert disk.discarded
        case _:
            raise AssertionError(f"not expected: {reply}")


def check_state(log: core.FollowerLog, disk: Disk) -> None:
    """A follower that starts from the disk is the same."""
    assert log.is_discarded_as_corrupt == disk.discarded
    if log.is_discarded_as_corrupt:
        return
    again = LogIndex(disk.start, MEMBERS, disk.chunks)
    assert log.log_index.chunks == again.chunks
    assert (log.log_index.last_entry_position, log.log_index.members, log.log_index.epoch_table) == (
        again.last_entry_position,
        again.members,
        again.epoch_table,
    )
    assert (log.promised_epoch, log.commit_position) == (disk.promised, disk.commit_position)


@pytest.mark.slow
@given(st.data())
@settings(max_examples=50)
def test_no_promise_is_given_to_another_while_a_lease_runs(data: st.DataObject) -> None:
    """A leader of a higher epoch proves that the lease of the one before is over: a quorum has waited for that."""
    log = core.FollowerLog(DATABASE, "a.1", StoredLog(LogIndex(START, MEMBERS)), started=0.0)
    now, until, holder, epoch = 0.0, 0.0, "", 0
    for number in range(data.draw(st.integers(1, 10))):
        now += data.draw(st.sampled_from([0.0, 0.3, 1.1]))
        message = request(data, number)
        for effect in [*log.receive(message, message, now), *log.tick(now)]:
            match effect:
                case core.SendReply(
                    reply_to=m.AppendRequest() as asked, message=m.AppendReply(lease_granted=True)
                ):
                    until, holder, epoch = (
                        now + DEFAULT_CONFIG.lease_seconds,
                        asked.leader_directory_id,
                        asked.epoch,
                    )
                case core.SendReply(reply_to=m.AppendRequest() as asked, message=m.LogMismatch()) if (
                    asked.epoch > epoch
                ):
                    until, epoch = now, asked.epoch
                case core.SendReply(reply_to=m.EpochPromiseRequest() as asked, message=m.EpochPromiseReply()):
                    assert now >= until or holder == asked.leader_directory_id
                case _:
                    pass


def test_a_leader_is_told_of_a_full_disk_in_answer_to_each_request_that_it_counts_on() -> None:
    asked: list[m.FollowerRequest] = [
        m.AppendRequest(DATABASE, "a.1", 7, 3, "", START, [], START, START),
        m.EpochPromiseRequest(DATABASE, "a.1", 7, 3, ""),
        m.ResetLogBaseRequest(DATABASE, "a.1", 7, 3, LogBase(START, MEMBERS)),
    ]
    assert [core.disk_full_reply(one) for one in asked] == [m.DiskFull(DATABASE, 7, 3)] * 3
    assert core.disk_full_reply(m.CreateLogRequest(DATABASE)) is None


def test_a_leader_is_missed_when_the_lease_that_it_was_given_is_over_and_was_not_released() -> None:
    log = core.FollowerLog(DATABASE, "a.1", StoredLog(LogIndex(START, MEMBERS)), promised=1, started=0.0)
    assert log.seconds_since_lease_expired(100.0) == 0.0
    beat = m.AppendRequest(DATABASE, "a.1", 1, 1, directory(1), START, [], START, START)
    log.receive(beat, None, 10.0)
    assert log.seconds_since_lease_expired(11.0) == 0.0
    assert log.seconds_since_lease_expired(13.0 + DEFAULT_CONFIG.lease_seconds) == 3.0
    log.receive(m.ReleaseLeaseRequest(DATABASE, "a.1", 1), None, 15.0)
    assert log.seconds_since_lease_expired(100.0) == 0.0
