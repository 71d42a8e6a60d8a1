"""What an open primary sees to beside its queries: followers, a spare process, drills with cold storage, its status."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import msgspec

from raylite.actors import machine, threads
from raylite.actors.cold.upload_schedule import UploadState
from raylite.actors.core.leader import Leader
from raylite.actors.core.primary import PrimaryCore
from raylite.actors.machine import boottime, wall
from raylite.actors.primary.archiving import Archiving, as_problem
from raylite.actors.primary.members import Rejoining, Replacing
from raylite.actors.primary.relay import Relay
from raylite.actors.service import Registrar, Service
from raylite.actors.storage.files import full_or
from raylite.actors.usage import Idleness
from raylite.policies import limits
from raylite.policies.errors import Error, Unreachable
from raylite.policies.quorum import majority
from raylite.policies.status import BLOCKED, ActorStatus, Verified, Work


class Duties:
    """The duties of one reign, from its opening on."""

    def __init__(self, service: Service, registrar: Registrar, relay: Relay) -> None:
        self._service = service
        self._drill: Drill | None = None
        self.replacing = Replacing(relay, registrar, service.ask_once)
        service.hold(Rejoining(relay).run())
        service.hold(self.replacing.run())
        service.hold(service.around.keep_spare(service.place("spare")))

    def begin_drills(self, verify: Callable[[], Awaitable[Verified]], directory: Path) -> None:
        """There is cold storage, which `verify` compares the database with. directory: the primary's."""
        self._drill = Drill(verify, directory / "drill", wall)
        self._service.hold(self._drill.run())

    async def verified(self, found: Verified) -> None:
        """Somebody has compared the database with cold storage; see `Drill`."""
        if self._drill is not None:
            with contextlib.suppress(Error):  # it cannot be noted: then it is done again soon
                await self._drill.passed(found)

    @property
    def verified_seconds(self) -> float | None:
        """See `ActorStatus`."""
        return self._drill.age_seconds if self._drill else None

    @property
    def problems(self) -> list[str]:
        """In words, "" for none."""
        return [self.replacing.problem, self._drill.problem if self._drill else ""]


def reign_status(
    name: str,
    region: str,
    reign: PrimaryCore | None,
    wal_bytes: int,
    uploads: UploadState | None,
    verified_seconds: float | None,
    more: Sequence[str],
    idle_seconds: float,
    work: Work,
) -> ActorStatus:
    """How a primary is. reign: None before it has claimed its directory; uploads: None without cold storage; more:
    other problems, "" for none."""
    leader = reign.leader if reign else None
    knows = leader is not None and leader.may_answer(boottime()) and not leader.changes_members
    problems = [*_problems(reign, boottime()), *more, uploads.problem if uploads else ""]
    return ActorStatus(
        name,
        "primary",
        region,
        os.getpid(),
        _state(reign),
        reign.epoch if reign else 0,
        str(leader.confirmed) if leader else "",
        None,
        wal_bytes,
        answering=leader.voters.answering(boottime()) if leader else 0,
        needed=majority(len(reign.members.current)) if reign else 0,
        problems=tuple(one for one in problems if one),
        cold=uploads.held if uploads else "",
        verified_seconds=verified_seconds,
        idle_seconds=idle_seconds,
        members=tuple(one.follower for one in leader.members.current) if leader and knows else (),
        work=work,
    )


def _state(core: PrimaryCore | None) -> str:
    if core is None:
        return "claiming its directory"
    return BLOCKED if core.takeover.is_blocked else core.phase.name.lower().replace("_", " ")


def _takeover_problem(core: PrimaryCore | None) -> str:
    if core is None:
        return "the primary is starting and has not locked its directory yet"
    if core.takeover.conflicting:
        names = ", ".join(one.follower for one in core.takeover.conflicting)
        return (
            f"data loss: the committed log entries on {names} conflict with those on the other followers. "
            "Start all of the database's followers"
        )
    if not core.takeover.awaited:
        count = len(core.members.current)
        return (
            f"waiting for {majority(count)} of {count} followers to accept this primary. "
            "If this persists, check that the followers' nodes are running"
        )
    absent = ", ".join(one.follower for one in core.takeover.awaited)
    if not core.takeover.is_blocked:
        return f"waiting briefly for {absent}, because other followers have restarted"
    return (
        f"the database stays closed to prevent data loss: log entry {core.takeover.required} was committed, but the "
        f"followers that respond do not have it. A disk may have been restored from a snapshot. Start {absent}, or "
        f"accept the loss with `raylite resolve {core.name}`"
    )


def _problems(core: PrimaryCore | None, now: float) -> list[str]:
    if core is None or core.leader is None:
        return [_takeover_problem(core)]
    leader = core.leader
    followers = [(one, one.member.follower) for one in leader.peers.values() if one.member is not None]
    silent = [name for one, name in followers if not one.answers(now) and not one.conflict]
    lost = [name for one, name in followers if one.refuses]
    return [
        *(
            f"data loss: {member.follower} holds committed log entries up to {mark} that this database lacks. "
            f"The follower keeps its log and stores no new writes. Run `raylite resolve {core.name}` to save the "
            "follower's data as a SQLite file"
            for member, mark in leader.conflicts.items()
        ),
        *(f"{one} does not respond. Check that its node is running and reachable" for one in silent),
        *(
            f"{one} has lost its log of this database. The primary rebuilds the log automatically"
            for one in lost
        ),
        *(f"{one} has no space left on its disk. Free space on that disk" for one in leader.voters.low),
    ]


Clock = Callable[[], float]


class _Note(msgspec.Struct, frozen=True):
    """Of the last drill. at: seconds since 1970; found: None before the first one, which is due as if it was not."""

    at: float
    found: Verified | None


class Drill:
    """Now and then restores the database from cold storage alone and compares the two: that a restore works is known
    only once it was done.

    One reign's drill goes on from the last one's. note: the file in which the last one is kept; clock: the wall's.
    """

    def __init__(self, verify: Callable[[], Awaitable[Verified]], note: Path, clock: Clock) -> None:
        self._verify, self._path, self._clock = verify, note, clock
        self._last = _read(note)
        self._failed, self._failures = "", 0

    @property
    def age_seconds(self) -> float | None:
        """How long ago the last one was; None if there was none here."""
        return max(0.0, self._clock() - self._last.at) if self._last and self._last.found else None

    @property
    def problem(self) -> str:
        """What the last one found, or why there was none, in words; "" if all was well."""
        found = self._last.found if self._last else None
        if found and found.problems:
            return (
                f"the restore test from cold storage failed at {found.bookmark}: {'; '.join(found.problems)}"
            )
        return self._failed

    async def run(self) -> None:
        """One after the other, for ever. After one that failed the next is due as if it had not been."""
        if self._last is None:  # spread, so that many databases do not do it at once
            # Less than the shortest interval, 0.9 of the period, so that the first one is never due at the start.
            before = 0.8 * limits.DRILL_SECONDS * machine.here.random()
            with contextlib.suppress(Error):
                await self._keep(_Note(self._clock() - before, None))
        while True:
            await asyncio.sleep(self._pause())
            try:
                await self.passed(await self._verify())
            except Error as error:
                self._failed = f"cold storage could not be verified: {as_problem(error)}"
                self._failures += 1

    async def passed(self, found: Verified) -> None:
        """It was verified, whoever asked for that."""
        await self._keep(_Note(self._clock(), found))
        self._failed, self._failures = "", 0

    async def _keep(self, note: _Note) -> None:
        self._last = note
        await threads.run(_write, self._path, note)

    def _pause(self) -> float:
        if self._failures:
            longer = limits.COLD_LONGEST_RETRY_SECONDS * 2.0 ** min(self._failures, 9)
            return min(longer, limits.DRILL_SECONDS * 0.1)
        assert self._last is not None, "it was noted at the start"
        due = limits.DRILL_SECONDS * (0.9 + 0.2 * machine.here.random()) - (self._clock() - self._last.at)
        return min(max(due, 0.0), limits.DRILL_SECONDS)


def _read(path: Path) -> _Note | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=_Note)
    except (OSError, ValueError, RecursionError):
        return None


def _write(path: Path, note: _Note) -> None:
    try:
        path.write_bytes(msgspec.json.encode(note))
    except OSError as error:
        raise full_or(error, str(path)) from error


async def ask_for_rest(idleness: Idleness, registrar: Registrar, database_id: str, seconds: float) -> None:
    """What a primary does: whenever nobody has used it for so long, it says so to the registry. For ever.

    Not at once: whoever woke it may take a while to find it, and it must not sleep again by then.
    """
    await asyncio.sleep(limits.WOKEN_SECONDS)
    while True:
        await asyncio.sleep(max(seconds - idleness.seconds, min(seconds, limits.SETTLED_SECONDS) / 4))
        if idleness.seconds >= seconds:
            with contextlib.suppress(Error):  # it says so again
                await registrar.rest(database_id)


async def is_settled(leader: Leader, archiving: Archiving | None) -> bool:
    """Whether all that a primary has confirmed is in cold storage, if there is any, and it has nothing else."""
    if leader.heals or leader.conflicts or leader.confirmation.unconfirmed:
        return False
    place = leader.confirmed
    if archiving is not None:
        try:
            async with asyncio.timeout(limits.SETTLE_SECONDS):
                await archiving.flush(place)
        except (TimeoutError, Unreachable):
            return False
    return not leader.confirmation.unconfirmed and leader.confirmed == place
