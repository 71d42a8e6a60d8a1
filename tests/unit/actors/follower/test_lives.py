"""A follower's logs through random requests and lives: what reopens is what was there, to the last byte."""

from __future__ import annotations

import asyncio
from random import Random

import msgspec
import pytest
from tests.support.log_disk import Disk
from tests.support.log_model import DATABASES, chunk_of, entry
from tests.unit.actors.follower.life import Life

from raylite.actors.core.log_effects import StoreChunk
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.chunk import parse_chunks_metadata
from raylite.protocol.replication.log_base import LogBase
from raylite.runtime.stream.codec import WireMessage

pytestmark = pytest.mark.slow

MEMBERS = Members((Member("follower:1", "mine"),))
NOWHERE = Bookmark(1 << 20, 1 << 40, bytes(8), bytes(12))


class Leader:
    """Whoever leads one database, as the follower hears him. log: what he has, from some place on."""

    def __init__(self, random: Random, database: str) -> None:
        self.database, self._random = database, random
        self.incarnation, self.epoch, self.number = "", 0, 0
        self._begin()

    def _begin(self) -> None:
        self.base = self.committed = empty_log_bookmark(self.database)
        self.log: list[StoreChunk] = []

    @property
    def positions(self) -> list[Bookmark]:
        """Where whole entries end, the base first."""
        return [self.base, *(one.chunk.position for one in self.log if one.chunk.is_last_in_entry)]

    async def meet(self, life: Life) -> None:
        """The next process gives a lease; without one it would make a promise wait for that of the last one."""
        if self.incarnation:
            await life.ask(self._append(self.positions[-1], []))

    async def turn(self, life: Life) -> None:
        """Says something, or more than one thing in a turn."""
        if not self.log and not self.base.sequence:
            await self._join(life)
        for answer in await asyncio.gather(*self.say(life)):
            assert not isinstance(answer, m.StaleEpoch | m.LogMismatch | m.DiskFull | m.NoSuchLog), answer
        if self._random.random() < 0.03:
            await self._contradict(life)

    def say(self, life: Life) -> list[asyncio.Future[WireMessage]]:
        """Some requests; they are answered later."""
        steps = (self._write, self._write, self._write, self._confirm, self._reign, self._trim, self._rebase)
        return [life.ask(self._random.choice(steps)()) for _ in range(self._random.randint(1, 4))]

    async def _join(self, life: Life) -> None:
        """Anew, if it was there before."""
        joined = await life.ask(m.CreateLogRequest(self.database, self.incarnation))
        assert isinstance(joined, m.CreateLogReply)
        assert joined.incarnation != self.incarnation
        self.incarnation = joined.incarnation
        await life.ask(m.BootstrapLogRequest(self.database, self.incarnation, MEMBERS))
        await life.ask(self._reign())

    async def _contradict(self, life: Life) -> None:
        """Something else in place of what is confirmed: damage, on one side or the other."""
        *before, last = self.positions
        if before:
            self.committed = last
            await life.ask(self._append(last, []))
            other = entry(self.database, before[-1], epoch=self.epoch, size=100)
            answer = await life.ask(self._append(before[-1], [chunk_of(one) for one in other]))
            assert isinstance(answer, m.LogMismatch) or answer == m.NoSuchLog(
                self.database, self.number, True
            )
            self._begin()

    def _write(self) -> m.FollowerRequest:
        previous = self.positions[-1]
        size = self._random.choice((512, 2048, 4096))
        made = entry(self.database, previous, epoch=self.epoch, chunks=self._random.randint(1, 3), size=size)
        chunks = [chunk_of(one) for one in made]
        self.log += chunks
        return self._append(previous, chunks)

    def _append(self, previous: Bookmark, chunks: list[StoreChunk]) -> m.AppendRequest:
        self.number += 1
        position = chunks[-1].chunk.position if chunks else previous
        return m.AppendRequest(
            self.database, self.incarnation, self.number, self.epoch, "directory", previous,
            [one.encoded for one in chunks], position, self.committed,
        )  # fmt: skip

    def _confirm(self) -> m.FollowerRequest:
        positions = self.positions
        known = [one for one in positions if one.sequence >= self.committed.sequence]
        self.committed = self._random.choice(known)
        return self._append(positions[-1], [])

    def _reign(self) -> m.FollowerRequest:
        """The next leader; it may have less than the one before, but for what is confirmed."""
        self.epoch, self.number = self.epoch + 1, self.number + 1
        if self._random.random() < 0.7:
            ends = [count for count, one in enumerate(self.log, 1) if one.chunk.is_last_in_entry]
            kept = [
                end for end in ends if self.log[end - 1].chunk.position.sequence >= self.committed.sequence
            ]
            if kept:
                del self.log[self._random.choice(kept) :]
        return m.EpochPromiseRequest(self.database, self.incarnation, self.number, self.epoch, "directory")

    def _trim(self) -> m.FollowerRequest:
        positions = [one for one in self.positions if one.sequence <= self.committed.sequence]
        return m.CompactLogRequest(self.database, self.incarnation, self._random.choice(positions))

    def _rebase(self) -> m.FollowerRequest:
        """Now and then the follower has missed so much that it begins anew, far behind all that it has."""
        self.number += 1
        base = LogBase(self.committed, MEMBERS, ((1, 1),), 7)
        if self._random.random() < 0.2:
            sequence = self.positions[-1].sequence + self._random.randint(1, 100)
            position = Bookmark(self.epoch, sequence, self.base.history, self._random.randbytes(12))
            base = LogBase(position, MEMBERS, ((1, 1), (self.epoch, sequence)), 8)
            self.base, self.committed, self.log = position, position, []
        return m.ResetLogBaseRequest(self.database, self.incarnation, self.number, self.epoch, base)


async def state(life: Life, database: str) -> object:
    """All that the follower says of a database."""
    held = await life.ask(m.LogStatusRequest(database))
    if not isinstance(held, m.LogStatusReply):
        return held
    missing = await life.ask(m.ReadChunksRequest(database, held.incarnation, NOWHERE, 1))
    assert isinstance(missing, m.PositionNotFound)
    position, chunks = missing.log_base_position, list[bytes]()
    while position != held.last_entry_position:
        found = await life.ask(m.ReadChunksRequest(database, held.incarnation, position, 8000))
        assert isinstance(found, m.ReadChunksReply)
        assert found.chunks
        chunks += found.chunks
        position = parse_chunks_metadata(position, found.chunks)[-1].position
    alike = msgspec.structs.replace(held, lease_seconds_left=0, commit_position=missing.log_base_position)
    return alike, missing, chunks


@pytest.mark.parametrize("seed", range(40))
def test_the_next_life_goes_on_with_all_that_the_one_before_had(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "JOURNAL_SEGMENTS_INDEXED_IN_MEMORY", seed % 3 + 1)
    random, disk = Random(seed), Disk(seed)
    leaders = [Leader(random, database) for database in DATABASES]

    async def live(before: list[object]) -> list[object]:
        life = Life(disk)
        assert before == [await state(life, one.database) for one in leaders]
        await asyncio.gather(*(one.meet(life) for one in leaders))
        for now in range(random.randint(1, 40)):
            for leader in leaders:
                if random.random() < 0.8:
                    await leader.turn(life)
            life.logs.tick(float(now))
        assert not life.crashes
        return [await state(life, one.database) for one in leaders]

    async def main() -> None:
        known: list[object] = [m.NoSuchLog(one.database, 0) for one in leaders]
        for _ in range(6):
            known = await live(known)
            (disk.kill if random.random() < 0.5 else disk.lose_power)()

    asyncio.run(asyncio.wait_for(main(), 60))


@pytest.mark.parametrize("seed", range(40))
def test_power_that_fails_before_the_answers_takes_nothing_that_was_committed(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Segments may have gone in that very turn, and a checkpoint says what was in them."""
    monkeypatch.setattr(limits, "JOURNAL_SEGMENTS_INDEXED_IN_MEMORY", 1)
    random, disk = Random(seed), Disk(seed)
    leaders = [Leader(random, database) for database in DATABASES]

    async def main() -> None:
        life = Life(disk)
        for now in range(30):
            for leader in leaders:
                await leader.turn(life)
            life.logs.tick(float(now))
        led = [leader for leader in leaders if leader.log]
        committed = [leader.committed.sequence for leader in led]
        for leader in led:
            leader.say(life)
        life.logs.tick(100.0)
        monkeypatch.setattr(life.journal, "sync", lambda: None)  # nobody is there any more
        disk.lose_power()
        life = Life(disk)
        for leader, sequence in zip(led, committed, strict=True):
            held = await life.ask(m.LogStatusRequest(leader.database))
            assert isinstance(held, m.LogStatusReply)
            assert held.last_entry_position.sequence >= sequence

    asyncio.run(asyncio.wait_for(main(), 60))
