"""Makes valid records at random, and says by slow, obvious means what a journal holds after them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random

from tests.support.log_disk import Disk

from raylite.actors.core.log import StoredLog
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
from raylite.actors.follower.checkpoint import (
    DatabaseCheckpointEntry,
    JournalCheckpoint,
    PersistentLogState,
    make_checkpoint_entry,
)
from raylite.actors.follower.journal import Journal
from raylite.actors.follower.ownership import JournalOwner
from raylite.actors.follower.records import JournalChange, JournalRecord, StoreFollowerJoined
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication.chunk import (
    ChunkHeader,
    ChunkPages,
    EntryKind,
    encode,
    parse_chunk_metadata,
    parse_chunks_metadata,
)
from raylite.protocol.replication.log_base import LogBase

OWNER = JournalOwner("follower:1", "system")
DIRECTORY = Path("/journal")
DATABASES = ("a", "b", "database-with-a-longer-id")


@dataclass
class Held:
    """One database. pieces: (place, whether it completes its entry, bytes)."""

    incarnation: str = ""
    members: Members | None = None
    promised: int = 0
    committed: Bookmark | None = None
    base: Bookmark | None = None
    chunks: list[tuple[Bookmark, bool, bytes]] = field(default_factory=list[tuple[Bookmark, bool, bytes]])
    discarded: bool = False
    dropped: bool = False

    def end(self, database_id: str) -> Bookmark:
        return self.chunks[-1][0] if self.chunks else self.base or empty_log_bookmark(database_id)

    def start_after(self, base: LogBase) -> None:
        """What follows the base stays, if it is there."""
        positions = [position for position, _, _ in self.chunks]
        self.chunks = self.chunks[positions.index(base.position) + 1 :] if base.position in positions else []
        self.base, self.members = base.position, base.members
        assert self.committed is not None
        self.committed = max(self.committed, base.position, key=lambda position: position.sequence)

    def copy(self) -> Held:
        """One that may change by itself; what it consists of never changes."""
        return replace(self, chunks=list(self.chunks))

    def trimmed(self) -> Held:
        """Without the pieces of an entry that is not complete."""
        kept = self.copy()
        while kept.chunks and not kept.chunks[-1][1]:
            kept.chunks.pop()
        return kept


State = dict[str, Held]


def apply(state: State, record: JournalRecord) -> None:
    """The state after one more record."""
    held = state.setdefault(record.database_id, Held())
    match record.change:
        case StoreFollowerJoined(incarnation):
            start = empty_log_bookmark(record.database_id)
            state[record.database_id] = Held(incarnation, committed=start, base=start)
        case StoreInitialMembers(members):
            held.members = members
        case StorePromisedEpoch(epoch):
            held.promised = epoch
        case StoreChunk(chunk, encoded):
            held.chunks.append((chunk.position, chunk.is_last_in_entry, encoded))
        case StoreLogTruncation(position):
            while held.end(record.database_id) != position:
                held.chunks.pop()
        case StoreCommitPosition(committed):
            held.committed = committed
        case StoreLogBase(base):
            held.start_after(base)
        case StoreLogDiscarded():
            held.discarded, held.chunks, held.members = True, [], None
            held.committed = held.base = empty_log_bookmark(record.database_id)
        case StoreDatabaseDeleted():
            start = empty_log_bookmark(record.database_id)
            state[record.database_id] = Held(held.incarnation, committed=start, base=start, dropped=True)


def copied(state: State) -> State:
    """One that may change by itself."""
    return {database_id: held.copy() for database_id, held in state.items()}


def trimmed(state: State) -> State:
    """What a start makes of it."""
    return {database_id: held.trimmed() for database_id, held in state.items()}


def observe(journal: Journal) -> State:
    """What a journal says it recovered, with the bytes that it reads back."""
    found: State = {}
    for database_id, one in journal.recovered_logs.items():
        log = one.stored_log
        older = _read_unindexed(journal, log)
        contents = older + journal.read_chunks(log.log_index.chunk_journal_locations)
        chunks = [
            (chunk.position, chunk.is_last_in_entry, data)
            for chunk, data in zip(parse_chunks_metadata(log.base_position, contents), contents, strict=True)
        ]
        assert one.database_id == database_id
        assert [position for position, _, _ in chunks[len(older) :]] == [
            chunk.position for chunk in log.log_index.chunks
        ]
        found[database_id] = Held(
            one.incarnation,
            start.members if (start := log.log_start_with_metadata) else None,
            one.promised_epoch,
            log.commit_position,
            log.base_position,
            chunks,
            one.is_discarded_as_corrupt,
            one.is_database_deleted,
        )
    return found


def _read_unindexed(journal: Journal, log: StoredLog) -> list[bytes]:
    """Read the chunks before the in-memory index, in steps."""
    position, found = log.base_position, list[bytes]()
    while position != log.log_index.base_position:
        more = journal.read_chunks(log.unindexed_locations_after(position, 3000))
        assert more
        found += more
        position = parse_chunks_metadata(position, more)[-1].position
    return found


def make_chunk(end: Bookmark, *, epoch: int, sequence: int, number: int, last: bool, size: int) -> StoreChunk:
    """A piece behind `end`; its one page has `size` bytes that depend on its place."""
    page = Random(f"{end}{epoch}{number}").randbytes(size)
    header = ChunkHeader(EntryKind.WRITE, last, epoch, sequence, number, 0, size, 1)
    encoded = encode(header, ChunkPages((1,), (page,)))
    return StoreChunk(parse_chunk_metadata(end, encoded), encoded)


def entry(
    database_id: str, end: Bookmark, *, epoch: int = 1, chunks: int = 1, size: int = 512
) -> list[JournalRecord]:
    """A whole entry behind `end`."""
    made: list[JournalRecord] = []
    sequence = end.sequence + 1
    for number in range(chunks):
        stored = make_chunk(
            end, epoch=epoch, sequence=sequence, number=number, last=number == chunks - 1, size=size
        )
        made.append(JournalRecord(database_id, stored))
        end = stored.chunk.position
    return made


def entries(
    database_id: str, count: int, *, end: Bookmark | None = None, size: int = 512
) -> list[JournalRecord]:
    """`count` entries of one piece each, behind `end` or as the first ones."""
    made: list[JournalRecord] = []
    end = end or empty_log_bookmark(database_id)
    for _ in range(count):
        made += entry(database_id, end, size=size)
        end = position_of(made[-1])
    return made


def chunk_of(record: JournalRecord) -> StoreChunk:
    """The piece that this record stores."""
    assert isinstance(record.change, StoreChunk)
    return record.change


def position_of(record: JournalRecord) -> Bookmark:
    """The place of the piece in this record."""
    return chunk_of(record).chunk.position


def begin(database_id: str) -> list[JournalRecord]:
    """A database's first records."""
    members = Members((Member("follower:1", f"incarnation of {database_id}"),))
    return [
        JournalRecord(database_id, StoreFollowerJoined(f"incarnation of {database_id}")),
        JournalRecord(database_id, StoreInitialMembers(members)),
        JournalRecord(database_id, StorePromisedEpoch(1)),
    ]


class Writer:
    """Makes the next records, valid after `state`."""

    def __init__(self, random: Random, state: State) -> None:
        self._random = random
        self.state = state

    def batch(self) -> list[JournalRecord]:
        """Some records, each valid after the ones before; `state` is the one after them."""
        made: list[JournalRecord] = []
        for _ in range(self._random.randint(1, 4)):
            for record in self._next(self._random.choice(DATABASES)):
                apply(self.state, record)
                made.append(record)
        return made

    def _next(self, database_id: str) -> Sequence[JournalRecord]:
        held = self.state.get(database_id)
        if held is None or held.discarded:
            joined, founded, promised = begin(database_id)
            return [joined, promised] if self._random.random() < 0.3 else [joined, founded, promised]
        if held.dropped:
            return []
        if held.members is None and self._random.random() < 0.1:  # it had missed its founding
            return begin(database_id)[1:2]
        choice = self._random.random()
        if choice < 0.6:
            return [JournalRecord(database_id, self._chunk(database_id, held))]
        if choice < 0.8:
            return [JournalRecord(database_id, change) for change in self._confirm(database_id, held)]
        if choice < 0.87:
            return [JournalRecord(database_id, change) for change in self._base(held)]
        if choice < 0.92:
            return [
                JournalRecord(database_id, StorePromisedEpoch(held.promised + self._random.randint(1, 3)))
            ]
        if choice < 0.98:
            return [JournalRecord(database_id, change) for change in self._cut(database_id, held)]
        return [JournalRecord(database_id, StoreLogDiscarded() if choice < 0.99 else StoreDatabaseDeleted())]

    def _chunk(self, database_id: str, held: Held) -> StoreChunk:
        end = held.end(database_id)
        last = self._random.random() < 0.7
        size = self._random.choice((512, 1024, 4096))
        if held.chunks and not held.chunks[-1][1]:
            whole = [chunk[1] for chunk in held.chunks]
            number = len(whole) - max((index + 1 for index, done in enumerate(whole) if done), default=0)
            return make_chunk(
                end, epoch=end.epoch, sequence=end.sequence, number=number, last=last, size=size
            )
        epoch = max(held.promised, end.epoch)
        return make_chunk(end, epoch=epoch, sequence=end.sequence + 1, number=0, last=last, size=size)

    def _confirm(self, database_id: str, held: Held) -> list[JournalChange]:
        assert held.committed is not None
        above = [
            position
            for position, last, _ in held.chunks
            if last and position.sequence > held.committed.sequence
        ]
        return [StoreCommitPosition(self._random.choice(above))] if above else []

    def _base(self, held: Held) -> list[JournalChange]:
        """Behind a confirmed entry of the log, or now and then behind one that it never had."""
        assert held.committed is not None
        if held.members is None:
            return []
        whole = [
            position
            for position, last, _ in held.chunks
            if last and position.sequence <= held.committed.sequence
        ]
        if self._random.random() < 0.15:
            sequence = held.committed.sequence + self._random.randint(1, 20)
            digest = self._random.randbytes(12)
            position = Bookmark(held.committed.epoch, sequence, held.committed.history, digest)
            return [StoreLogBase(LogBase(position, held.members, ((1, 1),), 5))]
        return [StoreLogBase(LogBase(self._random.choice(whole), held.members))] if whole else []

    def _cut(self, database_id: str, held: Held) -> list[JournalChange]:
        assert held.committed is not None
        positions = [
            held.base or empty_log_bookmark(database_id),
            *(position for position, _, _ in held.chunks),
        ]
        cuttable = positions[positions.index(held.committed) : -1]
        return [StoreLogTruncation(self._random.choice(cuttable))] if cuttable else []


def opened(disk: Disk, *, segment_bytes: int = 24 << 10) -> Journal:
    """The journal on this disk."""
    return Journal.open(DIRECTORY, OWNER, disk, segment_bytes=segment_bytes, lock_seconds=0, salt=disk.salt)


def first_needed(states: Iterable[PersistentLogState], newest: int) -> int:
    """Return the oldest segment with a chunk of one of these logs, or `newest` if there is none."""
    return min(
        [
            newest,
            *(one for state in states if (one := state.stored_log.oldest_journal_segment_number) is not None),
        ]
    )


def checkpoint_of(
    states: Iterable[PersistentLogState], first: int, deleted: Iterable[DatabaseCheckpointEntry] = ()
) -> JournalCheckpoint:
    """Return a checkpoint that replaces the segments before `first`. They must hold no chunk of these logs."""
    return JournalCheckpoint(first, (*(make_checkpoint_entry(state, first) for state in states), *deleted))
