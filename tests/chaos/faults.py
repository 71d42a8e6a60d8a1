"""What a campaign does to actors, as its seed says: to their processes, streams, disks, clocks and files.

docs/internals/testing.md says how many actors each fault may affect at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import msgspec
from tests.chaos import damage, rules
from tests.chaos.clients import seen_by
from tests.chaos.history import Operation, Outcome
from tests.chaos.rules import Clock, Cut, Disk, DiskFault

import raylite
from raylite.actors.cluster import ray_calls
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.hosting import is_host, is_primary_or_replica
from raylite.protocol.operations import DeleteDatabase, SetPlacement
from raylite.protocol.status import ActorStatus, Verified
from raylite.runtime.ports.registry import LocateProcesses, LookUp, RegistryClient

Say = Callable[[str], None]
SECONDS = (0.2, 1.0, 3.0, 8.0)
REST_SECONDS = 15.0
JUMPS_SECONDS = (-86400, -3600, -10, 10, 3600, 86400)
RATES = (0.96, 0.98, 1.02, 1.04)
FOLLOWERS = tuple(f"follower:{number}" for number in range(5))


class Setting(msgspec.Struct, frozen=True):
    """Where a campaign takes place. folders: of the nodes' data, the first with cold storage; rules: of the file of
    `rules`; moves: whether the database moves between hosts and dedicated actors."""

    database: str
    database_id: str
    regions: Sequence[str]
    folders: Sequence[Path]
    rules: Path
    moves: bool = False

    @property
    def primary(self) -> str:
        """Its actor."""
        return f"primary:{self.database}"

    def place(self, actor: str) -> Path:
        """The directory of one of its copies, or of a follower. Of several nodes' directories, the newest."""
        role, _, rest = actor.partition(":")
        name = role if role == "primary" else f"replica-{rest.rpartition(':')[2]}"
        within = Path("followers", rest) if role == "follower" else Path("databases", self.database_id, name)
        places = [folder / within for folder in self.folders]
        return max(places, key=lambda place: place.stat().st_mtime if place.exists() else 0.0)

    @property
    def archive(self) -> Path:
        """Its part of cold storage."""
        return self.folders[0] / "cold" / "databases" / self.database_id


class Faults:
    """Of one campaign. counts: how often each was done; wrong: promises that they broke; `say` is told of each.

    forks: what was read in them, as if a client had read it from the primary; quiet: nobody asks meanwhile.
    """

    def __init__(
        self,
        setting: Setting,
        chance: random.Random,
        say: Say,
        quiet: Callable[[], contextlib.AbstractContextManager[None]],
    ) -> None:
        self.counts: Counter[str] = Counter()
        self.wrong: list[str] = []
        self.forks: list[Operation] = []
        self._quiet = quiet
        self._setting, self._chance, self._say = setting, chance, say
        self._stopped: dict[int, asyncio.Task[None]] = {}
        self._rules: list[rules.Rule] = []
        self._flipped: asyncio.Task[None] | None = None
        self._kinds: dict[Callable[[random.Random], Awaitable[None]], int] = {
            self._kill: 22, self._stop: 18, self._cut: 24, self._break_disks: 14, self._set_clocks: 8,
            self._flip_journal: 6, self._flip_copy: 5, self._flip_object: 3,
            self._lose_disk: 5, self._rest: 5, self._fork: 4,
        }  # fmt: skip
        if setting.moves:
            self._kinds[self._move] = 12

    async def one(self) -> None:
        """One fault, of one actor or of several. What it needs of chance does not depend on what happened before."""
        chance = random.Random(self._chance.getrandbits(64))
        (do,) = chance.choices([*self._kinds], [*self._kinds.values()])
        await do(chance)

    async def end(self) -> None:
        """All is well from now on: nothing is stopped, cut or off, and cold storage is what it was."""
        for task in self._stopped.values():
            task.cancel()
        for pid in tuple(self._stopped):
            _send(pid, signal.SIGCONT)
        rules.write(self._setting.rules, ())
        if self._flipped is not None:
            await self._flipped

    # Processes

    async def _kill(self, chance: random.Random) -> None:
        for actor in self._targets(chance):
            if await self._end(actor):
                self._did(f"kill {_role(actor)}", actor)

    async def _stop(self, chance: random.Random) -> None:
        seconds = chance.choice(SECONDS)
        for actor in self._targets(chance):
            pid = await _pid_of(actor)
            if pid is not None and pid not in self._stopped:
                self._did(f"stop {_role(actor)}", f"{actor} for {seconds} s")
                _send(pid, signal.SIGSTOP)
                self._stopped[pid] = asyncio.create_task(self._go_on(pid, seconds))

    def _targets(self, chance: random.Random) -> list[str]:
        roll = chance.random()
        if roll < 0.35:
            return [self._setting.primary]
        if roll < 0.7:
            return chance.sample(FOLLOWERS, chance.choice((1, 1, 2, 2, 3, 5)))
        return [self._replica(chance)] if roll < 0.9 else ["registry"]

    def _replica(self, chance: random.Random) -> str:
        return f"replica:{self._setting.database}:{chance.choice(self._setting.regions)}"

    async def _go_on(self, pid: int, seconds: float) -> None:
        await asyncio.sleep(seconds)
        _send(pid, signal.SIGCONT)
        del self._stopped[pid]

    async def _end(self, actor: str) -> bool:
        """Kills its process, if it has one that goes on."""
        pid = await _pid_of(actor)
        if pid is None or pid in self._stopped:
            return False
        _send(pid, signal.SIGKILL)
        return True

    # Streams, disks and clocks

    async def _cut(self, chance: random.Random) -> None:
        """One actor or several are cut off from all, from the primary, or from clients, both ways or one way."""
        one = self._targets(chance)
        others = [(), (self._setting.primary,), (rules.DRIVER,), tuple(chance.sample(FOLLOWERS, 3))]
        other = tuple(name for name in chance.choice(others) if name not in one)
        ways = chance.choice(("both", "both", "out", "in", "break"))
        seconds = chance.uniform(0.2, 8.0)
        one, other = await _processes(one), await _processes(other)
        cut = Cut(one, other, time.monotonic() + seconds, ways != "in", ways != "out", ways == "break")
        self._add(cut)
        self._did(f"cut {ways}", f"{', '.join(one)} from {', '.join(other) or 'all'} for {seconds:.1f} s")

    async def _break_disks(self, chance: random.Random) -> None:
        """A full disk is met by a process that starts: the journal has room for long otherwise."""
        fault, seconds = chance.choice(list(DiskFault)), chance.choice(SECONDS)
        for follower in chance.sample(FOLLOWERS, chance.choice((1, 1, 2, 3))):
            until = time.monotonic() + seconds
            self._add(Disk(follower, fault, until, chance.uniform(0.05, 1.0), chance.getrandbits(32)))
            self._did(f"disk {fault}", f"{follower} for {seconds} s")
            if fault is DiskFault.FULL:
                await self._end(follower)

    async def _set_clocks(self, chance: random.Random) -> None:
        seconds, everybody = (
            chance.choice(SECONDS),
            [*FOLLOWERS, self._setting.primary, self._replica(chance)],
        )
        for actor in await _processes(chance.sample([*everybody, "registry"], chance.choice((1, 2, 4)))):
            jump, rate = chance.choice(JUMPS_SECONDS), chance.choice(RATES)
            self._add(Clock(actor, time.monotonic() + seconds, jump * 1_000_000, rate))
            self._did("clock", f"{actor} by {jump:+} s, at {rate} for {seconds} s")

    def _add(self, rule: rules.Rule) -> None:
        now = time.monotonic()
        self._rules = [*(one for one in self._rules if one.until > now), rule]
        rules.write(self._setting.rules, self._rules)

    # Databases

    async def _rest(self, chance: random.Random) -> None:
        """Nobody asks until the database sleeps, if it can now; the next query wakes it."""
        until = time.monotonic() + REST_SECONDS
        with self._quiet(), contextlib.suppress(raylite.Error):
            while time.monotonic() < until:
                entry: DatabaseEntry = await RegistryClient(ray_calls.call).perform(
                    LookUp(self._setting.database)
                )
                if entry.is_hibernating:
                    self._did("rest", self._setting.database)
                    return
                await asyncio.sleep(chance.uniform(0.1, 0.5))
            self.counts["no rest"] += 1

    async def _move(self, chance: random.Random) -> None:
        """Start a move to a dedicated actor or back. The next faults meet it halfway."""
        with contextlib.suppress(raylite.Error):
            (process,) = await RegistryClient(ray_calls.call).perform(
                LocateProcesses((self._setting.primary,))
            )
            placement = "dedicated" if is_host(process) else "shared"
            await RegistryClient(ray_calls.call).perform(
                SetPlacement(placement, database=self._setting.database), seconds=10
            )
            self._did(f"move to {placement}", self._setting.database)

    async def _fork(self, chance: random.Random) -> None:
        """A database that begins as this one is: it has what a read of the primary would have shown."""
        name, start = f"{self._setting.database}-{chance.getrandbits(32):x}", time.monotonic()
        try:
            database = await raylite.connect_async(self._setting.database)
            seen = await seen_by(await database.fork(name))
        except raylite.Error as error:
            self._say(f"no fork: {error}")
            self.counts["no fork"] += 1
        else:
            read = Operation(name, 0, 0, Outcome.DONE, start, time.monotonic(), seen=seen, primary=True)
            self.forks.append(read)
            self._did("fork", name)
        with contextlib.suppress(raylite.Error):
            await RegistryClient(ray_calls.call).perform(DeleteDatabase(database=name), seconds=10)

    # Files

    async def _lose_disk(self, chance: random.Random) -> None:
        """One follower's, while all five have what they should; the primary dies while that follower joins anew."""
        follower, seconds = (
            chance.choice(FOLLOWERS),
            chance.uniform(0, 2 * limits.FOLLOWER_REJOIN_DELAY_SECONDS),
        )
        if not await self._all_hold():
            self.counts["not lost"] += 1
            return
        await self._harm(follower, "lose", damage.lose, chance)
        await asyncio.sleep(seconds)
        if await self._end(self._setting.primary):
            self._did("kill primary", self._setting.primary)

    async def _flip_journal(self, chance: random.Random) -> None:
        """Of one follower, while all five have what they should."""
        follower = chance.choice(FOLLOWERS)
        if not await self._all_hold():
            self.counts["not flipped"] += 1
            return
        await self._harm(follower, "flip", damage.flip_journal, chance)

    async def _flip_copy(self, chance: random.Random) -> None:
        actor = chance.choice((self._setting.primary, self._replica(chance)))
        await self._harm(actor, "flip", damage.flip_copy, chance)

    async def _harm(
        self, actor: str, kind: str, harm: Callable[[Path, random.Random], str], chance: random.Random
    ) -> None:
        place = self._setting.place(actor)
        if not await self._end(actor):
            return
        self._did(f"kill {_role(actor)}", actor)
        with contextlib.suppress(BlockingIOError):  # its next process was faster
            async with damage.held(place):
                if where := await asyncio.to_thread(harm, place, chance):
                    self._did(f"{kind} {_role(actor)}", f"{actor}: {where}")

    async def _all_hold(self) -> bool:
        """Whether all followers say that they have lost nothing, and no primary misses one: as far as one can ask."""
        actors = (*FOLLOWERS, self._setting.primary, "registry")
        found = await asyncio.gather(*map(_status_of, actors))
        problems = [problem for one in found if one is not None for problem in one.problems]
        lost = any(
            "discarded its corrupt log" in one or "has lost its log of this database" in one
            for one in problems
        )
        return None not in found and not lost

    async def _flip_object(self, chance: random.Random) -> None:
        """One object of cold storage at a time, for a while: nothing else may hold what followers have trimmed."""
        seconds = chance.choice(SECONDS)
        found = await asyncio.to_thread(damage.objects, self._setting.archive)
        if found and (self._flipped is None or self._flipped.done()):
            path = chance.choice(found)
            place = damage.flip_object(path, chance)
            self._did("flip cold storage", f"{path.relative_to(self._setting.archive)} for {seconds} s")
            self._flipped = asyncio.create_task(self._flip_back(path, *place, seconds))

    async def _flip_back(self, path: Path, offset: int, bit: int, seconds: float) -> None:
        """Verification may call the object damaged meanwhile; what it says is whole must be what the database is."""
        with contextlib.suppress(raylite.Error):
            verified: Verified = await ray_calls.call(
                self._setting.primary,
                "verify_cold_storage_restore",
                self._setting.database_id,
                seconds=seconds,
            )
            wrong = [one for one in verified.problems if not one.startswith("corrupt data in")]
            self.wrong += [f"a flipped bit in {path} was believed: {one}" for one in wrong]
            self.counts["flip cold storage, noticed"] += bool(verified.problems)
        await asyncio.sleep(seconds)
        with contextlib.suppress(FileNotFoundError):
            damage.flip(path, offset, bit)

    def _did(self, kind: str, what: str) -> None:
        self.counts[kind] += 1
        self._say(f"{kind}: {what}")


def _role(actor: str) -> str:
    return actor.partition(":")[0]


async def _processes(actors: Sequence[str]) -> tuple[str, ...]:
    """Return the actors' names, with each guest replaced by its host."""

    async def process(actor: str) -> str:
        with contextlib.suppress(raylite.Error):
            if is_primary_or_replica(actor):
                (name,) = await RegistryClient(ray_calls.call).perform(LocateProcesses((actor,)), seconds=1)
                return name
        return actor

    return tuple(await asyncio.gather(*map(process, actors)))


async def _pid_of(actor: str) -> int | None:
    """The process of an actor, None while it has none that answers."""
    status = await _status_of(actor)
    return status.pid if status is not None else None


async def _status_of(actor: str) -> ActorStatus | None:
    try:
        found: ActorStatus = await ray_calls.call(actor, "status", seconds=2)
    except raylite.Error:
        return None
    return found


def _send(pid: int, number: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)
