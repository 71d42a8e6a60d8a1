"""A follower's logs through random requests and lives: what reopens is what was there, to the last byte."""

from __future__ import annotations

import asyncio
from random import Random

import msgspec
import pytest
from tests.unit.actors.follower.test_stored_logs import Life
from tests.unit.log_disk import Disk
from tests.unit.log_model import DATABASES, entry, piece_of

from raylite.actors.core import messages as m
from raylite.actors.core.chunk import describe_all
from raylite.actors.core.log_effects import StorePiece
from raylite.actors.core.log_index import Base
from raylite.actors.stream.codec import Payload
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark, origin
from raylite.policies.quorum import Member, Members

MEMBERS = Members((Member("follower:1", "mine"),))
NOWHERE = Bookmark(1 << 20, 1 << 40, bytes(8), bytes(12))


class Leader:
    """Whoever leads one database, as the follower hears him. log: what he has, from some place on."""

    def __init__(self, random: Random, database: str) -> None:
        self.database, self._random = database, random
        self.incarnation, self.epoch, self.number = "", 0, 0
        self._begin()

    def _begin(self) -> None:
        self.base = self.confirmed = origin(self.database)
        self.log: list[StorePiece] = []

    @property
    def places(self) -> list[Bookmark]:
        """Where whole entries end, the base first."""
        return [self.base, *(one.piece.place for one in self.log if one.piece.last)]

    async def meet(self, life: Life) -> None:
        """The next process gives a lease; without one it would make a promise wait for that of the last one."""
        if self.incarnation:
            await life.ask(self._append(self.places[-1], []))

    async def turn(self, life: Life) -> None:
        """Says something, or more than one thing in a turn."""
        if not self.log and not self.base.sequence:
            await self._join(life)
        for answer in await asyncio.gather(*self.say(life)):
            assert not isinstance(answer, m.Refused | m.Mismatch | m.NoRoom | m.Unknown), answer
        if self._random.random() < 0.03:
            await self._contradict(life)

    def say(self, life: Life) -> list[asyncio.Future[Payload]]:
        """Some requests; they are answered later."""
        steps = (self._write, self._write, self._write, self._confirm, self._reign, self._trim, self._rebase)
        return [life.ask(self._random.choice(steps)()) for _ in range(self._random.randint(1, 4))]

    async def _join(self, life: Life) -> None:
        """Anew, if it was there before."""
        joined = await life.ask(m.Join(self.database, self.incarnation))
        assert isinstance(joined, m.Joined)
        assert joined.incarnation != self.incarnation
        self.incarnation = joined.incarnation
        await life.ask(m.Found(self.database, self.incarnation, MEMBERS))
        await life.ask(self._reign())

    async def _contradict(self, life: Life) -> None:
        """Something else in place of what is confirmed: damage, on one side or the other."""
        *before, last = self.places
        if before:
            self.confirmed = last
            await life.ask(self._append(last, []))
            other = entry(self.database, before[-1], epoch=self.epoch, size=100)
            answer = await life.ask(self._append(before[-1], [piece_of(one) for one in other]))
            assert isinstance(answer, m.Mismatch) or answer == m.Unknown(self.database, self.number, True)
            self._begin()

    def _write(self) -> m.ToFollower:
        previous = self.places[-1]
        size = self._random.choice((512, 2048, 4096))
        made = entry(self.database, previous, epoch=self.epoch, pieces=self._random.randint(1, 3), size=size)
        pieces = [piece_of(one) for one in made]
        self.log += pieces
        return self._append(previous, pieces)

    def _append(self, previous: Bookmark, pieces: list[StorePiece]) -> m.Append:
        self.number += 1
        place = pieces[-1].piece.place if pieces else previous
        return m.Append(
            self.database, self.incarnation, self.number, self.epoch, "directory", previous,
            [one.encoded for one in pieces], place, self.confirmed,
        )  # fmt: skip

    def _confirm(self) -> m.ToFollower:
        places = self.places
        known = [one for one in places if one.sequence >= self.confirmed.sequence]
        self.confirmed = self._random.choice(known)
        return self._append(places[-1], [])

    def _reign(self) -> m.ToFollower:
        """The next leader; it may have less than the one before, but for what is confirmed."""
        self.epoch, self.number = self.epoch + 1, self.number + 1
        if self._random.random() < 0.7:
            ends = [count for count, one in enumerate(self.log, 1) if one.piece.last]
            kept = [end for end in ends if self.log[end - 1].piece.place.sequence >= self.confirmed.sequence]
            if kept:
                del self.log[self._random.choice(kept) :]
        return m.Promise(self.database, self.incarnation, self.number, self.epoch, "directory")

    def _trim(self) -> m.ToFollower:
        places = [one for one in self.places if one.sequence <= self.confirmed.sequence]
        return m.Trim(self.database, self.incarnation, self._random.choice(places))

    def _rebase(self) -> m.ToFollower:
        """Now and then the follower has missed so much that it begins anew, far behind all that it has."""
        self.number += 1
        base = Base(self.confirmed, MEMBERS, ((1, 1),), 7)
        if self._random.random() < 0.2:
            sequence = self.places[-1].sequence + self._random.randint(1, 100)
            place = Bookmark(self.epoch, sequence, self.base.history, self._random.randbytes(12))
            base = Base(place, MEMBERS, ((1, 1), (self.epoch, sequence)), 8)
            self.base, self.confirmed, self.log = place, place, []
        return m.Rebase(self.database, self.incarnation, self.number, self.epoch, base)


async def state(life: Life, database: str) -> object:
    """All that the follower says of a database."""
    held = await life.ask(m.Inspect(database))
    if not isinstance(held, m.Holding):
        return held
    missing = await life.ask(m.Read(database, held.incarnation, NOWHERE, 1))
    assert isinstance(missing, m.Missing)
    place, pieces = missing.base, list[bytes]()
    while place != held.tail:
        found = await life.ask(m.Read(database, held.incarnation, place, 8000))
        assert isinstance(found, m.Pieces)
        assert found.pieces
        pieces += found.pieces
        place = describe_all(place, found.pieces)[-1].place
    alike = msgspec.structs.replace(held, lease_seconds=0, confirmed=missing.base)
    return alike, missing, pieces


@pytest.mark.parametrize("seed", range(40))
def test_the_next_life_goes_on_with_all_that_the_one_before_had(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "JOURNAL_INDEXED_SEGMENTS", seed % 3 + 1)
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
        known: list[object] = [m.Unknown(one.database, 0) for one in leaders]
        for _ in range(6):
            known = await live(known)
            (disk.kill if random.random() < 0.5 else disk.lose_power)()

    asyncio.run(asyncio.wait_for(main(), 60))


@pytest.mark.parametrize("seed", range(40))
def test_power_that_fails_before_the_answers_takes_nothing_that_was_confirmed(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Segments may have gone in that very turn, and a checkpoint says what was in them."""
    monkeypatch.setattr(limits, "JOURNAL_INDEXED_SEGMENTS", 1)
    random, disk = Random(seed), Disk(seed)
    leaders = [Leader(random, database) for database in DATABASES]

    async def main() -> None:
        life = Life(disk)
        for now in range(30):
            for leader in leaders:
                await leader.turn(life)
            life.logs.tick(float(now))
        led = [leader for leader in leaders if leader.log]
        confirmed = [leader.confirmed.sequence for leader in led]
        for leader in led:
            leader.say(life)
        life.logs.tick(100.0)
        monkeypatch.setattr(life.journal, "sync", lambda: None)  # nobody is there any more
        disk.lose_power()
        life = Life(disk)
        for leader, sequence in zip(led, confirmed, strict=True):
            held = await life.ask(m.Inspect(leader.database))
            assert isinstance(held, m.Holding)
            assert held.tail.sequence >= sequence

    asyncio.run(asyncio.wait_for(main(), 60))
