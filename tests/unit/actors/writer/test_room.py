"""What a follower without room says, and what a leader makes of it."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from raylite.actors.core import leader as lead
from raylite.actors.core.entry_writer import LogEntryWriter, NewlyWrittenChunk
from raylite.actors.core.follower import FollowerLog, SendReply
from raylite.actors.core.gate import QueryGate, ResponseAwaitingCommit
from raylite.actors.core.history import LogHistory
from raylite.actors.core.leader import Leader
from raylite.actors.core.log import StoredLog
from raylite.actors.core.log_index import LogIndex
from raylite.actors.core.progress import follower_peer_id
from raylite.actors.core.sending import SendAppend
from raylite.actors.core.takeover import LogChosenAtTakeover
from raylite.actors.writer.handoff import LogChunkHandoffQueue
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import OutcomeUnknown, StorageFull
from raylite.protocol.limits import LEADER_HEARTBEAT_INTERVAL_SECONDS
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication import messages as m

MEMBERS = Members(tuple(Member(f"follower:{n}", f"i{n}") for n in range(5)))
PEERS = [follower_peer_id(one) for one in MEMBERS.current]
ORIGIN = empty_log_bookmark("db")
ADOPTED = LogChosenAtTakeover(3, ORIGIN, ORIGIN, MEMBERS.current[0], MEMBERS, (), 0)


class Reign:
    """A leader whose followers have confirmed its first entry; what it last sent to each."""

    def __init__(self) -> None:
        self.now = 100.0
        self.leader = Leader("db", ADOPTED, self.now)
        self.writer = LogEntryWriter(3, ORIGIN, 0, lambda: 1)
        self.sent: dict[str, SendAppend] = {}
        for peer in PEERS:
            self.take(self.leader.on_follower_connected(peer, self.now))
            self.answer(peer)
        self.propose(self.writer.create_empty_entry())
        for peer in PEERS:
            self.answer(peer)

    def take(self, effects: Sequence[lead.Effect]) -> None:
        self.sent |= {one.peer_id: one for one in effects if isinstance(one, SendAppend)}

    def propose(self, made: NewlyWrittenChunk) -> None:
        self.take(self.leader.propose([made], self.now))

    def write(self) -> None:
        self.propose(next(self.writer.create_write_entry(4096, 1, [(1, 1)], lambda _: bytes(4096))))

    def answer(self, peer: str, *, has_space: bool = True) -> None:
        ship = self.sent[peer]
        reply = m.AppendReply("db", ship.message_number, 3, ship.end_position, True, has_space)
        self.take(self.leader.on_reply(peer, reply, self.now))

    def fill(self, peer: str) -> None:
        """It refuses what it was sent last, and says where its log ends when it is probed."""
        self.take(self.leader.on_reply(peer, m.DiskFull("db", self.sent[peer].message_number, 3), self.now))

    def mismatch(self, peer: str, tail: Bookmark) -> None:
        reply = m.LogMismatch("db", self.sent[peer].message_number, 3, tail, self.leader.commit_position)
        self.take(self.leader.on_reply(peer, reply, self.now))

    def pass_time(self, seconds: float = LEADER_HEARTBEAT_INTERVAL_SECONDS + 0.01) -> None:
        self.now += seconds
        self.take(self.leader.tick(self.now))


def test_a_follower_says_in_each_answer_whether_it_has_room() -> None:
    log = FollowerLog("db", "i0", StoredLog(LogIndex(ORIGIN, MEMBERS)), started=0.0)
    heartbeat = m.AppendRequest("db", "i0", 1, 1, "dir", ORIGIN, [], ORIGIN, ORIGIN)
    for has_space in (True, False):
        log.has_disk_space = has_space
        (answer,) = [one.message for one in log.receive(heartbeat, None, 10.0) if isinstance(one, SendReply)]
        assert isinstance(answer, m.AppendReply)
        assert answer.has_space is has_space


def test_writes_are_begun_while_a_quorum_of_those_who_answer_has_room() -> None:
    reign = Reign()
    for count, peer in enumerate(PEERS[:3], 1):
        reign.pass_time()
        reign.answer(peer, has_space=False)
        assert reign.leader.voters.has_quorum_with_disk_space(reign.now) == (count < 3)
        assert reign.leader.voters.has_quorum_accepting_appends(reign.now)
        assert reign.leader.voters.has_responsive_quorum(reign.now)
    assert reign.leader.voters.followers_low_on_space == ["follower:0", "follower:1", "follower:2"]
    reign.pass_time()
    reign.answer(PEERS[0])
    assert reign.leader.voters.has_quorum_with_disk_space(reign.now)


def test_a_follower_with_little_room_is_still_sent_what_is_under_way() -> None:
    reign = Reign()
    reign.pass_time()
    reign.answer(PEERS[0], has_space=False)
    reign.write()
    assert reign.sent[PEERS[0]].end_chunk_ordinal == reign.leader.chunk_window.end_chunk_ordinal


def test_a_full_follower_gets_heartbeats_alone_until_it_has_room_and_then_all_that_it_missed() -> None:
    reign = Reign()
    held = reign.leader.chunk_window.position_before_chunk(reign.leader.chunk_window.end_chunk_ordinal)
    reign.write()
    reign.fill(PEERS[0])
    reign.mismatch(PEERS[0], held)
    reign.write()
    for _ in range(3):
        reign.pass_time()
        beat = reign.sent[PEERS[0]]
        assert (beat.first_chunk_ordinal, beat.end_position) == (beat.end_chunk_ordinal, held)
        reign.answer(PEERS[0], has_space=False)
    assert reign.leader.holds_lease(reign.now), "its heartbeats renew the lease as ever"
    reign.pass_time()
    reign.answer(PEERS[0])
    last = reign.sent[PEERS[0]]
    assert last.previous_position == held
    assert last.end_chunk_ordinal == reign.leader.chunk_window.end_chunk_ordinal


@pytest.mark.timeout(20)
def test_a_large_entry_waits_for_followers_only_while_they_are_behind(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It is confirmed with its last piece alone; its thread waited for that with every piece behind the bound."""
    monkeypatch.setattr(limits, "MAX_UNCOMMITTED_LOG_CHUNKS", 2)
    monkeypatch.setattr(limits, "CONFIRM_SECONDS", 1000.0)
    reign, handoff = Reign(), LogChunkHandoffQueue(lambda made: None)
    *chunks, last = reign.writer.create_write_entry(
        4096, 2048, [(page, page) for page in range(1, 2049)], lambda _: bytes(4096)
    )
    for made in chunks:
        reign.propose(made)
        for peer in PEERS[:3]:
            reign.answer(peer)
        handoff.update_backpressure(reign.leader)
        handoff.put([made])
    assert reign.leader.commit_index.uncommitted_chunk_count == len(chunks) > 2
    reign.propose(last)
    for peer in PEERS[:3]:
        reign.answer(peer)
    assert reign.leader.commit_index.uncommitted_chunk_count == 0
    assert reign.leader.commit_position == last.position


@pytest.mark.timeout(20)
def test_the_thread_goes_on_once_followers_have_caught_up_within_an_entry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "MAX_UNCOMMITTED_LOG_CHUNKS", 2)
    monkeypatch.setattr(limits, "CONFIRM_SECONDS", 1000.0)
    reign = Reign()
    handoff = LogChunkHandoffQueue(lambda made: handoff.update_backpressure(reign.leader))
    pages = [(page, page) for page in range(1, 2049)]
    for made in [*reign.writer.create_write_entry(4096, 2048, pages, lambda _: bytes(4096))][:4]:
        reign.propose(made)
    handoff.update_backpressure(reign.leader)
    for peer in PEERS[:3]:
        reign.answer(peer)
    handoff.flush()
    handoff.put([])


def test_a_refusal_is_no_acknowledgement() -> None:
    reign = Reign()
    before = reign.leader.commit_position
    reign.write()
    for peer in PEERS[:3]:
        reign.fill(peer)
    reign.answer(PEERS[3])
    reign.answer(PEERS[4])
    assert reign.leader.commit_position == before
    assert not reign.leader.voters.has_quorum_accepting_appends(reign.now)


def test_a_primary_without_room_refuses_writes_at_once_and_reads_only_behind_what_cannot_be_committed() -> (
    None
):
    reign = Reign()
    queries = QueryGate("shop", reign.leader, LogHistory(ORIGIN))
    assert queries.write_rejection_error(reign.now) is None
    reign.write()
    for peer in PEERS[:3]:
        reign.fill(peer)
    refusal = queries.write_rejection_error(reign.now)
    assert isinstance(refusal, StorageFull)
    assert "follower:0, follower:1, follower:2" in str(refusal)
    with pytest.raises(StorageFull):
        queries.admit(None, reign.now)
    for peer in PEERS:
        reign.pass_time()
        reign.answer(peer)
        reign.answer(peer)
    queries.admit(None, reign.now)


def test_a_response_waits_as_long_as_its_followers_get_further_and_no_longer() -> None:
    """An entry of several pieces, of which a quorum stores one every four seconds, and then none."""
    reign = Reign()
    queries = QueryGate("shop", reign.leader, LogHistory(ORIGIN))
    pages = [(page, page) for page in range(1, 5 * (limits.MAX_LOG_CHUNK_BYTES // 4096))]
    chunks = list(reign.writer.create_write_entry(4096, len(pages), pages, lambda _: bytes(4096)))
    waiting = ResponseAwaitingCommit("token", chunks[-1].position, True, reign.now + 60, reign.now)
    assert not queries.on_query_finished(waiting, reign.now)
    for made in chunks[:-1]:
        reign.propose(made)
        for _ in range(4):
            reign.pass_time(1.0)
            assert not queries.tick(reign.now)
        for peer in PEERS[:3]:
            reign.answer(peer)
    for _ in range(4):
        reign.pass_time(1.0)
        assert not queries.tick(reign.now)
    reign.pass_time(1.0)
    (response,) = queries.tick(reign.now)
    assert isinstance(response.error, OutcomeUnknown)


def test_a_response_waits_no_longer_than_its_caller() -> None:
    reign = Reign()
    queries = QueryGate("shop", reign.leader, LogHistory(ORIGIN))
    reign.write()
    mark = reign.leader.chunk_window.position_before_chunk(reign.leader.chunk_window.end_chunk_ordinal)
    assert not queries.on_query_finished(
        ResponseAwaitingCommit("token", mark, True, reign.now + 1, reign.now), reign.now
    )
    reign.pass_time(1.0)
    assert queries.tick(reign.now)
