"""A durability follower: one journal for many databases, one sync for all that came in a turn of its event loop.

It opens its journal, answers relay messages from the logs in it, and says whose primary is missed. The rules are
`FollowerLog`'s (docs/internals/architecture.md). Whatever a request changes is written at once; the journal is synced
once for all that came in one turn, and then the replies leave.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import cast

import msgspec

from raylite.actors import threads
from raylite.actors.cold.boot import open_archive
from raylite.actors.cold.past import forget
from raylite.actors.cold.rebuild import history_of
from raylite.actors.core import follower as core
from raylite.actors.core import messages as m
from raylite.actors.core.history import History
from raylite.actors.core.log import (
    HeldLog,
    LogIndex,
    StoreBase,
    StoreConfirmed,
    StoreDropped,
    StoreGaveUp,
    StorePiece,
)
from raylite.actors.follower.checkpoint import Checkpoint, first_needed, keep_deleted
from raylite.actors.follower.journal import SMALL_BYTES, Journal
from raylite.actors.follower.segment import HEAD_BYTES, PLACE_BYTES, Owner, Record, StoreJoined
from raylite.actors.machine import boottime, token_hex, wall_us
from raylite.actors.service import Hold, Service, Surroundings
from raylite.actors.storage.directory import Leftovers, remove_copies
from raylite.actors.storage.files import Files
from raylite.actors.stream.codec import Payload, to_failure
from raylite.actors.stream.connection import Connection, Cork, Later
from raylite.actors.stream.hello import Endpoint
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark, origin
from raylite.policies.errors import (
    Corrupt,
    Error,
    ForeignDirectory,
    StorageFailed,
    StorageFull,
    Unreachable,
    UnsupportedVersion,
)
from raylite.policies.status import ActorStatus
from raylite.policies.system import Settings

Crash = Callable[[BaseException], None]
"""Ends this process: only its next start can tell what the disk holds."""
_ANSWERS = (core.Reply, core.Load, core.Search)
_FREE_SPACE = "Free space on that disk. The follower then resumes automatically"
_RECORDS = 4
"""A request makes at most so many records beside its pieces."""


class StoredLogs:
    """All logs of one journal.

    A request that the disk may have no room for is refused before its log sees it: what a log holds is in the journal.
    full: why the disk took no more, None once it does again. `_waiting` has each database whose log has a promise to
    answer later: of many databases few are in use. `_deleted` has those that never have a log again.
    conflicts: the confirmed marks of logs that `leave` has kept, by database.
    """

    def __init__(self, journal: Journal, hold: Hold, crash: Crash, cork: Cork) -> None:
        """Whatever the journal recovered is durable."""
        self.full: Error | None = None
        self.journal, self._hold, self._crash, self._cork = journal, hold, crash, cork
        self._logs = {
            database: core.FollowerLog(
                database,
                found.incarnation,
                found.held,
                promised=found.promised,
                gave_up=found.gave_up,
                recovered=True,
                started=boottime(),
            )
            for database, found in journal.recovered.items()
            if (found.incarnation or found.gave_up) and not found.dropped
        }
        self._deleted = {one: keep_deleted(one) for one, found in journal.recovered.items() if found.dropped}
        journal.recovered.clear()
        self.conflicts: dict[str, Bookmark] = {}
        self._waiting: set[str] = set()
        self._replies: list[tuple[Later[Payload], Payload]] = []
        self._loop = asyncio.get_running_loop()
        self._committing = self._wrote = False
        self._reached, self._trimmed = journal.newest, True
        self._discard_at = self._prepare_at = 0.0
        self._searching = asyncio.Lock()

    @property
    def has_room(self) -> bool:
        """Whether the journal's next segment is reserved."""
        return self.journal.has_room

    @property
    def held(self) -> int:
        """How many databases have a log here."""
        return len(self._logs)

    @property
    def damaged(self) -> list[str]:
        """Databases whose logs were damaged and are given up, by id."""
        return [database for database, log in self._logs.items() if log.gave_up]

    def missed(self, now: float, seconds: float) -> list[str]:
        """Databases whose primaries were heard, and are missed for so long, by id."""
        return [name for name, log in self._logs.items() if log.missed_seconds(now) >= seconds]

    def unled(self, now: float, seconds: float) -> list[str]:
        """Databases for whose logs older segments stay, though no leader was heard for so long: by id, oldest first.

        Before them those whose logs are given up.
        """
        older = [
            (segment, database)
            for database, log in self._logs.items()
            if (segment := 0 if log.gave_up else log.held.oldest) is not None
            and log.unled_seconds(now) >= seconds
            and database not in self.conflicts
        ]
        return [database for segment, database in sorted(older) if segment < self.journal.newest]

    def leave(self, database: str, history: History | None = None) -> None:
        """Lets go of a log that counts no more: this follower has just joined, as another incarnation.

        A log with confirmed entries that the database's `history` lacks is kept instead.
        """
        log = self._logs[database]
        if history is not None and log.conflicts_with(history):
            self.conflicts[database] = log.confirmed
            return
        self.journal.reserve(SMALL_BYTES)
        self._join(database)

    def check(self, payload: m.Check) -> m.Lacking:
        """Which of these databases have no log here, or another incarnation's; this takes no disk."""
        held = {name: log.incarnation for name, log in self._logs.items() if not log.gave_up}
        return m.Lacking("", tuple(name for name, one in payload.holdings if held.get(name) != one))

    def receive(self, payload: m.ToFollower) -> Payload | Later[Payload]:
        """The answer to a relay message, once what it vouches for is durable; raises `StorageFailed`."""
        log = self._logs.get(payload.database)
        reply: Later[Payload] = Later(loop=self._loop)
        if log is None and (payload.database in self._deleted or not isinstance(payload, m.Join)):
            self._answer(reply, self._without_log(payload))  # that it is deleted may just have been written
            return reply
        try:
            self.journal.reserve(_most_bytes(payload, log), trims=isinstance(payload, m.Trim))
            if log is None and not self.journal.has_room:
                return to_failure(
                    self.full
                    or StorageFull(
                        "the follower's disk",
                        "there is no space for another segment file of the follower's journal",
                    )
                )
            if log is None or (isinstance(payload, m.Join) and log.joins_anew(payload)):
                self._answer(reply, self._join(payload.database))
            else:
                log.has_room, log.wall_us = self.journal.has_room, wall_us()
                self._carry_out(log, log.receive(payload, reply, boottime()))
                if isinstance(payload, m.Promise) and log.waits:
                    self._waiting.add(log.database)
        except StorageFull as error:
            self.full = error
            return core.refusal_for_room(payload) or to_failure(error)
        except StorageFailed as error:
            self._crash(error)
            raise
        return reply

    def _without_log(self, payload: m.ToFollower) -> Payload:
        if isinstance(payload, m.Drop):
            return m.Dropped(payload.database)
        is_deleted = payload.database in self._deleted
        return m.Unknown(payload.database, getattr(payload, "number", 0), dropped=is_deleted)

    def tick(self, now: float) -> None:
        """Answers promises that waited for a lease, and keeps the journal tidy; raises `StorageFailed`."""
        for database in sorted(self._waiting):
            log = self._logs[database]
            with suppress(StorageFull):  # it waits on
                self.journal.reserve(SMALL_BYTES)
                log.wall_us = wall_us()
                self._carry_out(log, log.tick(now))
            if not log.waits:
                self._waiting.discard(database)
        if not self._wrote:
            self.journal.mark()
        self._wrote = False
        if self.journal.newest > self._reached:
            self._reached = self.journal.newest
            for log in self._logs.values():
                log.held.forget(self._reached - limits.JOURNAL_INDEXED_SEGMENTS + 1)
        if self.journal.has_room or now >= self._prepare_at:
            self.journal.prepare()
            self._prepare_at = now + limits.JOURNAL_ROOM_SECONDS
            self.full = None if self.journal.has_room else self.full
        if self._trimmed and now >= self._discard_at:
            self._trimmed, self._discard_at = False, now + limits.JOURNAL_DISCARD_SECONDS
            self._discard()

    def _discard(self) -> None:
        """Gives back segments that nobody needs."""
        first = first_needed(self._logs.values(), self.journal.newest)
        if first > self.journal.oldest:
            if self.journal.unsynced:
                self.journal.sync()  # it must not say more than the segments that are left
            try:
                self.journal.discard(Checkpoint.of(self._logs.values(), first, self._deleted.values()))
            except StorageFull:
                self._trimmed = True  # it is tried again with what is held then

    def close(self) -> None:
        """Stores and answers what waits, and closes the journal."""
        self._commit()
        self.journal.close()

    def _join(self, database: str) -> m.Joined:
        """Makes an incarnation and an empty log. Of one that was there before nothing answers any more."""
        incarnation = token_hex(8)
        self.conflicts.pop(database, None)
        (location,) = self.journal.write([Record(database, StoreJoined(incarnation))])
        held = HeldLog(LogIndex(origin(database), None), joined_in=location.segment)
        self._logs[database] = core.FollowerLog(database, incarnation, held, started=boottime())
        self._trimmed = True
        return m.Joined(database, incarnation)

    def _carry_out(self, log: core.FollowerLog, effects: Sequence[core.Effect]) -> None:
        """Stores what a request has changed in its log, and answers once that is durable."""
        records = [Record(log.database, one) for one in effects if not isinstance(one, _ANSWERS)]
        if records:
            self._wrote = True
            try:
                locations = self.journal.write(records)
            except StorageFull as error:
                if any(not isinstance(record.change, StoreConfirmed) for record in records):
                    self._crash(error)  # more than was reserved: our bug, and nothing to vouch for
                    raise
                records, locations = [], []  # a lower mark is as true
            for record, location in zip(records, locations, strict=True):
                if isinstance(record.change, StorePiece):
                    log.held.index.locations.append(location)
                elif isinstance(record.change, StoreBase):
                    log.held.begins_in, self._trimmed = location.segment, True
                elif isinstance(record.change, StoreDropped | StoreGaveUp):
                    self._trimmed = True
                    self._let_go(log)
        for effect in effects:  # after a write that failed nothing is answered
            if isinstance(effect, core.Reply):
                self._answer(cast("Later[Payload]", effect.to), effect.message)
            elif isinstance(effect, core.Load):
                self._hold(self._load(log, effect))
            elif isinstance(effect, core.Search):
                self._hold(self._search(log, effect))

    def _let_go(self, log: core.FollowerLog) -> None:
        """Of one that is deleted nothing is kept but that."""
        if log.dropped:
            del self._logs[log.database]
            self.conflicts.pop(log.database, None)
            self._waiting.discard(log.database)
            self._deleted[log.database] = keep_deleted(log.database)

    def _answer(self, reply: Later[Payload], message: Payload) -> None:
        """Lets the reply leave once all that was written is synced: with all that comes in this turn."""
        self._replies.append((reply, message))
        if not self._committing:
            self._committing = True
            self._loop.call_soon(self._commit)

    def _commit(self) -> None:
        """Once the journal is broken nothing leaves: this process ends."""
        replies, self._replies, self._committing = self._replies, [], False
        try:
            if self.journal.unsynced:
                self.journal.sync()
        except StorageFailed as error:
            self._crash(error)
            return
        for reply, message in replies:
            reply.give(message)
        self._cork.flush()

    # Reading

    async def _load(self, log: core.FollowerLog, effect: core.Load) -> None:
        await self._read(log, effect, partial(self.journal.read_many, effect.locations))

    async def _search(self, log: core.FollowerLog, effect: core.Search) -> None:
        """Reads a part that was forgotten; one at a time, for that takes a segment's memory."""
        async with self._searching:
            part = log.held.part_behind(effect.after)
            if part is None:
                self._answer(cast("Later[Payload]", effect.to), log.missing(effect.after))
                return
            await self._read(
                log,
                effect,
                partial(self.journal.read_older, log.database, part, effect.after, effect.limit),
            )

    async def _read(
        self, log: core.FollowerLog, effect: core.Load | core.Search, read: Callable[[], list[bytes] | None]
    ) -> None:
        """Answers with the pieces that `read` returns."""
        try:
            pieces = await threads.run(read)
        except Corrupt as error:
            is_held = effect.after == log.base or effect.after.sequence > log.base.sequence
            if is_held and not (log.dropped or log.gave_up):
                self._crash(error)
                return
            pieces = None  # it was trimmed meanwhile
        answer = (
            log.missing(effect.after)
            if pieces is None
            else m.Pieces(log.database, effect.after, pieces, effect.tail, effect.confirmed)
        )
        self._answer(cast("Later[Payload]", effect.to), answer)


def _most_bytes(payload: m.ToFollower, log: core.FollowerLog | None) -> int:
    """No more than this is written for a request, but for a confirmed mark that comes alone."""
    record = HEAD_BYTES + len(payload.database.encode()) + PLACE_BYTES
    match payload:
        case m.Append() if payload.pieces or (log and payload.epoch > log.allegiance.promised):
            return record * (_RECORDS + len(payload.pieces)) + sum(map(len, payload.pieces))
        case m.Append() | m.Inspect() | m.Read():
            return 0
        case m.Found() | m.Rebase():
            return record * _RECORDS + len(msgspec.msgpack.encode(payload))
        case m.Trim() if log:
            return record * _RECORDS + 2 * len(msgspec.msgpack.encode((log.index.members, log.index.epochs)))
        case _:
            return record * _RECORDS


TICK_SECONDS = limits.LEASE_SECONDS / 20


class Follower(Service):
    """One follower actor. `_logs` is there once its journal is open; until then `_unopened` may say why it is not."""

    def __init__(
        self,
        name: str,
        region: str,
        directory: str,
        settings: Settings,
        around: Surroundings,
        files: Files | None = None,
    ) -> None:
        """directory: within its node's data directory; files: the disk of its journal, if not the system's."""
        super().__init__(name, region, settings, around)
        self._directory, self._files = self.place(directory), files
        self._logs: StoredLogs | None = None
        self._unopened: Error | None = None
        self._tried = asyncio.Event()
        self._look_at, self._looks, self._unseen = 0.0, False, ""
        self.hold(self._open())

    async def endpoint(self) -> Endpoint:
        """Where this follower listens, once its journal is open, or it is known that a full disk prevents that."""
        await self._tried.wait()
        return await super().endpoint()

    # Requests

    def handle(
        self, connection: Connection | None, payload: Payload
    ) -> Payload | Awaitable[Payload | None] | None:
        """Relay messages, in order; raises `Unreachable` until its journal is open, `StorageFull` if that is why."""
        if self._logs is None:
            raise self._unopened or Unreachable(self.name, "the follower has not opened its journal yet")
        if isinstance(payload, m.Check):
            return self._logs.check(payload)
        if not isinstance(payload, m.ToFollower):
            raise Unreachable(self.name, f"a follower does not accept {type(payload).__name__} requests")
        match payload:
            case m.Drop():
                return self._without_copies(payload.database, self._logs.receive(payload))
            case m.Trim():
                return self._trim(self._logs, payload)
            case _:
                return self._logs.receive(payload)

    async def _trim(self, logs: StoredLogs, payload: m.Trim) -> Payload | None:
        """Forgets only what this node could read from cold storage again; raises what looking there does."""
        if boottime() >= self._look_at:
            if self._looks:  # it hangs, maybe, and every look takes a thread that reads need
                raise Unreachable(self.name, "the follower is still checking its access to cold storage")
            self._looks = True
            try:
                await self._look(payload.database)
            finally:
                self._looks = False
        return await _answered(logs.receive(payload))

    async def _look(self, database: str) -> None:
        """Raises if this node does not see the system's cold storage; `status` says so, too."""
        settings = self.settings
        try:
            await asyncio.to_thread(open_archive, settings.cold, settings.system_id, database)
        except Error as error:
            self._unseen = error.summary
            raise
        self._unseen, self._look_at = "", boottime() + limits.COLD_TRIM_SECONDS

    async def _without_copies(self, database: str, reply: Payload | Later[Payload]) -> Payload:
        """Its answer once no copy is left on this node; `Unknown` while a process still uses one."""
        answer = await _answered(reply)
        if isinstance(answer, m.Dropped):
            try:
                await threads.run(remove_copies, self.place(os.path.join("databases", database)))
            except Unreachable:
                return m.Unknown(database, 0, dropped=True)
            await threads.run(forget, self.place("past"), database)
        return answer

    # The journal

    async def _open(self) -> None:
        """Reads the journal, again and again while the disk is full; whatever it recovered is durable.

        It never opens in another follower's directory, in one without an owner, or in one of an unknown version. It
        then answers nothing, and `status` says why.
        """
        owner = Owner(self.name, self.settings.system_id)
        while self._logs is None:
            try:
                journal = await self._open_journal(owner)
                self._logs = StoredLogs(journal, self.hold, self.around.crash, self.cork)
            except (ForeignDirectory, Corrupt, UnsupportedVersion) as error:
                self._unopened = error
                self._tried.set()
                return
            except StorageFull as error:
                self._unopened = error
                self._tried.set()
                await asyncio.sleep(limits.FULL_RETRY_SECONDS)
        self._unopened = None
        self._tried.set()
        self.hold(self._miss_primaries(self._logs))
        self.hold(self._remove_leftovers())
        if self.settings.cold:  # without it nothing is ever trimmed
            self.hold(self._leave_others(self._logs))
        await self._tick(self._logs)

    async def _open_journal(self, owner: Owner) -> Journal:
        work = partial(Journal.open, self._directory, owner, self._files, segment_bytes=limits.SEGMENT_BYTES)
        return await threads.run(work, discard=Journal.close)

    async def _tick(self, logs: StoredLogs) -> None:
        while True:
            logs.tick(boottime())
            await asyncio.sleep(TICK_SECONDS)

    def _room_problems(self) -> list[str]:
        full = self._logs.full if self._logs else self._unopened
        if full is not None:
            return [_journal_problem(full)]
        if self._logs is None or self._logs.has_room:
            return []
        return [
            f"the disk of {self._directory} has no space for the next {limits.SEGMENT_BYTES >> 20} MiB of "
            "the journal. A database rejects writes when fewer than a quorum of its followers have space. "
            f"{_FREE_SPACE}"
        ]

    async def _miss_primaries(self, logs: StoredLogs) -> None:
        """Tells the registry of primaries that were heard since this start and are silent for two leases.

        It may be the registry's own; then whoever cannot reach it replaces it (`Surroundings.report_silent`).
        """
        gone: set[str] = set()
        while True:
            await asyncio.sleep(limits.LEASE_SECONDS / 4)
            missed = logs.missed(boottime(), limits.LEASE_SECONDS)
            reported = [name for name in missed if name not in gone][: limits.REPORTED_DATABASES]
            if reported:
                gone.update(await self.around.report_silent(reported))
                await asyncio.sleep(limits.LEASE_SECONDS)

    async def _leave_others(self, logs: StoredLogs) -> None:
        """Lets go of databases that other followers hold by now.

        Nobody trims those logs any more, and all segments that came after them would stay until the disk is full.
        """
        seconds, left = limits.FORMER_SECONDS, False
        while True:
            await asyncio.sleep(0.0 if left else seconds / 4)
            asked, left = logs.unled(boottime(), seconds)[: limits.FORMER_DATABASES], False
            if not asked or self._unseen:  # without cold storage members trim nothing either
                continue
            with suppress(Error):  # it asks again
                others = await self.around.registrar.held_by_others(self.name, asked)
                histories = {one: await asyncio.to_thread(self._archived_history, one) for one in others}
                for database in set(others).intersection(logs.unled(boottime(), seconds)):
                    logs.leave(database, histories[database])
                    left = True

    def _archived_history(self, database: str) -> History | None:
        return history_of(open_archive(self.settings.cold, self.settings.system_id, database))

    async def _remove_leftovers(self) -> None:
        """So that the copies of all databases that were ever here do not fill this node's disk."""
        leftovers = Leftovers(self.place("databases"))
        while True:
            await threads.run(leftovers.remove, boottime(), limits.UNUSED_COPY_SECONDS)
            await asyncio.sleep(limits.UNUSED_COPY_SECONDS / 24)

    async def stop(self) -> None:
        """Ends service, then the journal once all that waits is synced."""
        await super().stop()
        logs, self._logs = self._logs, None  # a second stop must not close the descriptors again
        if logs is not None:
            logs.close()

    async def status(self) -> ActorStatus:
        """How this follower is."""
        lost = self._logs.damaged if self._logs else []
        damaged = [
            f"the follower discarded its corrupt log of database {database}. The log is rebuilt "
            "automatically from the other followers"
            for database in lost
        ]
        unseen = (
            [f"the follower cannot compact its journal without cold storage: {self._unseen}"]
            if self._unseen
            else []
        )
        conflicts = [
            f"data loss: this former follower of database {database} holds committed log entries up to "
            f"{mark} that the database lacks. Run `raylite resolve NAME` to save the follower's state as a "
            "SQLite file"
            for database, mark in (self._logs.conflicts.items() if self._logs else ())
        ]
        problems = (*conflicts, *damaged, *unseen, *self._room_problems())
        state = "storing" if self._logs is not None else "opening its journal"
        return ActorStatus(
            self.name,
            "follower",
            self.region,
            os.getpid(),
            state,
            databases=self._logs.held if self._logs else 0,
            problems=problems,
            syncs=self._logs.journal.syncs if self._logs else 0,
            sync_seconds=self._logs.journal.sync_seconds if self._logs else 0.0,
        )


def _journal_problem(error: Error) -> str:
    """Return the status problem for an error that keeps a journal from being opened or written."""
    if isinstance(error, StorageFull):
        return f"the journal's disk is full: {error.summary}. {_FREE_SPACE}"
    advice = "Restart the follower with an empty directory." if isinstance(error, Corrupt) else error.advice
    return f"the journal cannot be opened: {error.summary}. {advice}"


async def _answered(answer: Payload | Later[Payload]) -> Payload:
    return await answer if isinstance(answer, asyncio.Future) else answer
