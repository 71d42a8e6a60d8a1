"""The way of a query through a primary: it is admitted, runs on the file, and is answered once confirmed.

While the WAL is too large `WalRoom` pauses writes until it is checkpointed.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import TypeVar

import msgspec

from raylite.actors.core.leader import Leader
from raylite.actors.core.primary import Waiting
from raylite.actors.machine import boottime
from raylite.actors.primary.archiving import Archiving
from raylite.actors.primary.file import PrimaryFile, Ran
from raylite.actors.primary.imports import Job
from raylite.actors.primary.relay import Relay
from raylite.actors.primary.transactions import Transactions
from raylite.actors.service import Hold
from raylite.actors.sqlite.engine import Apart, Execution
from raylite.actors.sqlite.long_reads import LongReads
from raylite.actors.sqlite.thread import DatabaseThread, QuickTexts
from raylite.actors.stream.connection import Connection, Later
from raylite.actors.usage import Idleness, Served
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import (
    Corrupt,
    Error,
    LimitExceeded,
    NoReply,
    OutcomeUnknown,
    Overloaded,
    StorageFull,
    Unreachable,
)
from raylite.policies.query import Answer, Failure, Mode, Query

T = TypeVar("T")
_SEE_QUERIES = "Run `raylite queries` to see what is blocking the database, then try again."


class _Asked(msgspec.Struct, eq=False):
    """A query that was admitted. answered: gets its answer; has_run: whether that only waits to be confirmed, or left.

    is_read: whether it was tried among the long reads; reads: whether it is there now; fate: whether it runs on the
    file, under None, as whoever asks first has it: the database's thread, or the loop just before its time is over;
    ran_at: when it had run; again: it shared a transaction that another query's failure took back.
    """

    query: Query
    deadline: float
    answered: Later[Answer | Failure]
    is_read: bool = False
    reads: bool = False
    has_run: bool = False
    fate: dict[None, bool] = msgspec.field(default_factory=dict[None, bool])
    ran_at: float = 0.0
    again: bool = False


class Admission:
    """Admits the queries of one reign. archiving: None without cold storage.

    damaged: hears that the file is damaged, or that nobody knows what it committed last (`is_lost`).

    Queries that arrive while entries wait for their quorum gather, for GATHERING_SECONDS at most, and those whose texts
    are known to be quick run in one transaction. `_here_from`: the time from which that is the loop's work.
    """

    def __init__(
        self,
        relay: Relay,
        file: PrimaryFile,
        room: WalRoom,
        thread: DatabaseThread,
        long_reads: LongReads,
        idleness: Idleness,
        hold: Hold,
        archiving: Archiving | None,
        damaged: Callable[[Exception], None],
        served: Served,
    ) -> None:
        assert relay.core.queries is not None, "it reigns"
        self._queries = relay.core.queries
        self._relay, self._file, self._room, self._thread = relay, file, room, thread
        self._long_reads = long_reads
        self._idleness, self._hold = idleness, hold
        self._archiving, self.damaged, self._served = archiving, damaged, served
        self._loop = asyncio.get_running_loop()
        self._asked: dict[_Asked, None] = {}
        thread.held_up = self._relieve
        self._gathered: list[_Asked] = []
        self._timer: asyncio.TimerHandle | None = None
        self._quick = QuickTexts()
        self._here_from = 0.0
        self.is_lost = self._has_stopped = False
        self.transactions = Transactions(relay.core.name, file, thread, idleness, self._run_inside, damaged)

    @contextlib.contextmanager
    def admitted(self, bookmark: str) -> Generator[None]:
        """For the time of a query at that bookmark, "" for none; raises if none may run now."""
        self._admit(bookmark)
        try:
            yield
        finally:
            self._idleness.add(-1)
            self._queries.dismissed()

    async def run(self, bookmark: str, seconds: float, job: Job) -> tuple[Ran, Bookmark]:
        """What the job did, and its bookmark, once all that it may have seen is confirmed."""
        with self.admitted(bookmark):
            deadline = boottime() + min(seconds, limits.LONGEST_QUERY_SECONDS)
            ran = await self._run(job, deadline)
            confirmed: asyncio.Future[Bookmark] = self._loop.create_future()
            told = partial(_tell, confirmed)
            self._relay.finished(Waiting(told, ran.mark, ran.committed, deadline, boottime()))
            place = await confirmed
            if self._has_stopped:  # nobody sees to what is acknowledged now
                raise self._stopped()
            return ran, place

    def ask(
        self, query: Query, waited: float = 0.0, caller: Connection | None = None
    ) -> Later[Answer | Failure]:
        """The answer to a query of the present, once all that it may have seen is confirmed; raises as `admitted`.

        waited: seconds since it came; caller: whose end is that of a transaction that the query begins.
        """
        self._admit(query.bookmark, goes_on=query.step > 0)
        deadline = boottime() - waited + min(query.seconds, limits.LONGEST_QUERY_SECONDS)
        asked = _Asked(query, deadline, Later(loop=self._loop))
        self._asked[asked] = None
        if query.transaction:
            asked.is_read = True  # it runs where its transaction is
            self._hold(self._run_part(asked, caller))
            return asked.answered
        self._gathered.append(asked)
        if len(self._gathered) == 1:
            self._loop.call_soon(self.consider)
        return asked.answered

    @property
    def under_way(self) -> list[tuple[Query, float]]:
        """What was asked and has no answer yet, and when it came; also transactions that wait for their callers."""
        asked = [(one.query, one.deadline - one.query.seconds) for one in self._asked]
        return asked + self.transactions.idle

    def confirmed(self) -> None:
        """Entries have their quorum: what has gathered may begin, once all who waited for that have their answers."""
        if self._gathered:
            self._loop.call_soon(self.consider)

    def consider(self) -> None:
        """Begins what has gathered: now, or in GATHERING_SECONDS at the latest while entries wait for their quorum."""
        if not self._gathered:
            return
        leader = self._relay.core.leader
        if leader is None or not leader.confirmation.unconfirmed:
            self._begin()
        elif self._timer is None:
            self._timer = self._loop.call_later(limits.GATHERING_SECONDS, self._begin)

    def stop(self) -> None:
        """Answers all who wait; what has not begun never will. Nothing is acknowledged after that."""
        self._has_stopped = True
        self._gathered.clear()
        self.transactions.stop()
        for asked in [*self._asked]:
            self._fail(asked, self._stopped())

    def _stopped(self) -> NoReply:
        return NoReply(self._relay.core.name, "the database's primary stopped before it responded")

    def _queue_full(self) -> Overloaded:
        name, limit = self._relay.core.name, limits.WAITING_QUERIES // 2
        return Overloaded(
            f"the write queue of database {name!r} is full ({limit:,} writes)", limit, _SEE_QUERIES
        )

    def _admit(self, bookmark: str, *, goes_on: bool = False) -> None:
        """Who is refused has asked for something, too."""
        self._idleness.add(1)
        try:
            self._queries.admit(Bookmark.parse(bookmark) if bookmark else None, boottime(), goes_on=goes_on)
        except Error as error:
            self._served.fail(error)
            self._idleness.add(-1)
            raise

    def _begin(self) -> None:
        """Runs all that has gathered: in one transaction what is known to be quick, each other query by itself."""
        gathered, self._gathered = self._gathered, []
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        try:
            quick, now = list[_Asked](), boottime()
            may_write = not (self._refusal_of_writes() or self._room.refusal)
            may_write = (
                may_write and not (self._thread.waiting and self._is_full) and self._thread.holder is None
            )
            for asked in gathered:
                query = asked.query
                may_join = may_write and not (query.repeated or query.only_reads)
                if may_join and self._quick.has(query, now):
                    quick.append(asked)
                else:
                    self._hold(self._run_alone(asked))
            for first in range(0, len(quick), limits.TOGETHER_QUERIES):
                self._run_together(quick[first : first + limits.TOGETHER_QUERIES], now + limits.AWAY_SECONDS)
        except Exception as error:  # noqa: BLE001 - the event loop would only log it, and who waits wait on
            self._hold(_end_with(error))

    def _run_together(self, turn: Sequence[_Asked], until: float) -> None:
        """On this loop, to save the way there and back, unless the thread has the file or is to wait for followers.

        until: for so long the loop may hear nobody; after that it is the thread's work, too.
        """
        leader, thread = self._relay.core.leader, self._thread
        assert leader is not None, "it reigns"
        must_wait = leader.window.end - leader.confirmation.agreed > limits.UNCONFIRMED_ENTRIES
        if not (thread.waiting or must_wait) and self._here_from <= boottime() < until:
            try:
                ran = thread.run_here(partial(self._use_file, partial(self._share, turn, until)))
            except Exception as error:  # noqa: BLE001 - what is no error of theirs is raised again
                if not isinstance(error, Apart) or error.query is not None:
                    self._failed_together(turn, error)
                    return
                self._here_from = boottime() + limits.APART_SECONDS
            else:
                self._ran_together(turn, ran)
                self._relay.cork.flush()
                return
        running = thread.run(partial(self._use_file, partial(self._share, turn)))
        self._hold(self._wait_for(turn, running))

    def _share(self, turn: Sequence[_Asked], until: float = math.inf) -> Sequence[Ran | None]:
        """Runs them on the file, but for those whose time is over, or who were told so: None."""
        now, runs = boottime(), list[_Asked]()
        for asked in turn:
            if asked.fate.setdefault(None, now < asked.deadline):
                runs.append(asked)
        if not runs:
            return [None] * len(turn)
        ran = self._file.run_together([one.query for one in runs], limits.TOGETHER_SECONDS, until)
        if len(ran) == len(turn):
            return ran
        left = iter(ran)
        return [next(left) if asked.fate[None] else None for asked in turn]

    def _ran_together(self, turn: Sequence[_Asked], ran: Sequence[Ran | None]) -> None:
        for asked, one in zip(turn, ran, strict=True):
            if one is None:
                self._leave(asked)
            else:
                self._room.bytes = one.wal_bytes
                self._finished(asked, one)

    async def _wait_for(self, turn: Sequence[_Asked], running: asyncio.Future[Sequence[Ran | None]]) -> None:
        try:
            ran = await running
        except Exception as error:  # noqa: BLE001 - what is no error of theirs is raised again
            self._failed_together(turn, error)
        else:
            self._ran_together(turn, ran)

    def _failed_together(self, turn: Sequence[_Asked], error: Exception) -> None:
        """What comes of queries that did not run well together."""
        if self.is_lost:
            self.damaged(error)
        if isinstance(error, Apart):
            if not error.broke:
                self._quick.put_off(error.query)
            for asked in turn:
                if asked.fate.get(None) is False:
                    self._leave(asked)
                    continue
                asked.fate.clear()  # all that it did was taken back
                is_cause = not error.broke or asked.query is error.query
                if is_cause or asked.again or asked not in self._asked:
                    self._hold(self._run_alone(asked))
                    continue
                asked.again = True  # with the next that come, behind all that have begun
                self._asked[asked] = self._asked.pop(asked)
                self._gathered.append(asked)
            if self._gathered:
                self._loop.call_soon(self.consider)
        elif isinstance(error, Error):  # this process ends: another one may run those that have not begun
            for asked in turn:
                is_cause = asked.query is self._file.engine.under_way
                reason = f"another query that was to commit together with this one failed: {error.summary}"
                self._fail(asked, error if is_cause else Unreachable("the primary", reason))
        else:
            raise error

    async def _run_part(self, asked: _Asked, caller: Connection | None) -> None:
        """A part of a transaction that its caller has opened."""
        try:
            if self._is_full and not asked.query.step:
                raise self._queue_full()
            if self._room.refusal is not None and not asked.query.step:
                await self._room.wait(asked.deadline)
            begins = partial(asked.fate.setdefault, None, True)
            ran = await self.transactions.run(asked.query, asked.deadline, begins, caller)
        except Error as error:
            self._fail(asked, error)
        else:
            self._finished(asked, ran)

    async def _run_alone(self, asked: _Asked) -> None:
        query = asked.query
        try:
            ran = await self._run_or_read(asked)
        except LimitExceeded as error:  # this process ends; what a script did before stays
            is_script = query.mode is Mode.SCRIPT
            self._fail(asked, OutcomeUnknown(self._relay.core.name, error.summary) if is_script else error)
        except Error as error:
            self._fail(asked, error)
        else:
            if not asked.has_run:
                self._quick.learn(query, ran.execution)
            self._finished(asked, ran)

    async def _run_or_read(self, asked: _Asked) -> Ran:
        """What it comes to; if it only reads, and for long, on a connection where nobody waits for it.

        The thread alone knows what became of an earlier attempt.
        """
        query = asked.query
        if (query.repeated and query.key) or not self._long_reads.may(query):
            return await self._run_query(asked, math.inf)
        read: Ran | None = None
        is_stranger = query.only_reads and not self._quick.has(query, boottime())  # no write may wait for it
        if is_stranger or self._long_reads.begins(query):
            read = await self._read_long(asked)
        elif self._may_read and self._is_occupied and not asked.is_read and self._is_worth_a_try:
            read = await self._read_meanwhile(asked)
        if read is not None:
            return read
        ran = await self._run_query(asked, limits.LONG_READ_SECONDS)
        if not ran.execution.aside or asked.has_run:
            self._long_reads.learn(query, ran.execution)
            return ran
        return await self._read_long(asked, ran.execution.aside) or await self._run_query(asked, math.inf)

    async def _read_long(self, asked: _Asked, text: str = "") -> Ran | None:
        """See `LongReads.read`; None if the query has to write."""
        asked.is_read = asked.reads = True
        try:
            if self._thread.holder is None:  # else no WAL begins anew before that has ended
                await self._room.restart(asked.deadline)
            execution, mark = await self._long_reads.read(asked.query, asked.deadline, text)
        finally:
            asked.reads = False
        if isinstance(execution.error, Corrupt):
            self.damaged(execution.error)
        return None if execution.forward else Ran(execution, mark, False, self._room.bytes)

    @property
    def _may_read(self) -> bool:
        """Whether the WAL is so small that reads elsewhere may keep it from starting anew."""
        return self._room.bytes < limits.WAL_PAUSE_BYTES or self._thread.holder is not None

    @property
    def _is_occupied(self) -> bool:
        """Whether what the thread gets now would wait: for a transaction, or for what takes long."""
        return self._thread.holder is not None or self._thread.is_held_up(limits.LONG_READ_SECONDS)

    @property
    def _is_worth_a_try(self) -> bool:
        """Whether to read first what may be a write, which would wait there while all connections read for long."""
        return self._long_reads.is_free or self._is_full

    @property
    def _is_full(self) -> bool:
        """Whether so many wait behind something long that the places which are left are for those that only read.

        Behind it the thread also has what was given up.
        """
        waiting = max(len(self._asked), self._thread.waiting // 8)
        return waiting >= limits.WAITING_QUERIES // 2 and self._thread.is_held_up(limits.HELD_UP_SECONDS)

    async def _read_meanwhile(self, asked: _Asked) -> Ran | None:
        """What it comes to if it reads, and well. An error says nothing: it may be a write that waits for another."""
        query = asked.query
        if query.mode is Mode.SCRIPT or (query.repeated and query.key):
            return None
        with contextlib.suppress(Error):  # the thread finds out as well
            read = await self._read_long(asked)
            if read is not None and read.execution.error is None:
                return read
        return None

    def _relieve(self) -> None:
        """A write takes long: of those who wait behind it whoever only reads is answered before its end, and others
        just before their time is over, so that they hear in time that they have not run.
        """
        for asked in [*self._asked][: len(self._asked) - len(self._gathered)]:
            is_late = boottime() > asked.deadline - min(limits.ANSWER_GRACE_SECONDS, asked.query.seconds / 10)
            reads = asked.reads and self._long_reads.expects(asked.query)
            if is_late and not (reads or asked.has_run or asked.fate.setdefault(None, False)):
                self._leave(asked)
            elif self._may_read and not asked.is_read and self._long_reads.may(asked.query):
                asked.is_read = True
                self._hold(self._answer_meanwhile(asked))

    def _leave(self, asked: _Asked) -> None:
        """It has not run, and never will."""
        asked.has_run = True
        blocker = "earlier queries" if self._thread.holder is None else "an open transaction"
        what = f"the query timed out waiting for {blocker} on database {self._relay.core.name!r}"
        self._fail(asked, Overloaded(what, self._thread.waiting, _SEE_QUERIES))

    async def _answer_meanwhile(self, asked: _Asked) -> None:
        read = await self._read_meanwhile(asked)
        if read is not None:
            self._finished(asked, read)

    async def _run_query(self, asked: _Asked, patience: float) -> Ran:
        def run(file: PrimaryFile, seconds: float, refusal: Error | None) -> Ran:
            if asked.has_run or not asked.fate.setdefault(None, True):  # it has its answer
                return file.skip()
            ran = file.run(asked.query, seconds, refusal, patience)
            if refusal is not None and ran.execution.error is refusal:
                asked.fate.clear()  # it has done nothing, and may wait for room
            return ran

        if asked.query.mode is Mode.SETTLE:  # also while somebody's transaction is open, which may last
            settle = partial(_settled, asked.query)
            return await self._run_once(settle, asked.deadline, None, self._thread.holder)
        # What became of an earlier attempt is known here alone.
        if self._is_full and not asked.query.repeated:
            raise self._queue_full()
        return await self._run(run, asked.deadline)

    def _finished(self, asked: _Asked, ran: Ran) -> None:
        """It may have run on the thread, too, when it was read meanwhile."""
        if asked.has_run:
            return
        asked.has_run, asked.ran_at = True, boottime()
        told = partial(self._tell, asked, ran.execution)
        self._relay.finished(Waiting(told, ran.mark, ran.committed, asked.deadline, asked.ran_at))

    def _tell(self, asked: _Asked, execution: Execution, bookmark: Bookmark, error: Error | None) -> None:
        if error is not None:
            self._fail(asked, error)
        elif asked in self._asked:
            query, began = asked.query, asked.deadline - asked.query.seconds
            self._give(asked, self._served.answer(query, execution, bookmark, began, asked.ran_at))

    def _fail(self, asked: _Asked, error: Error) -> None:
        if asked in self._asked:  # the first answer that there is for it leaves
            self._give(asked, self._served.fail(error))

    def _give(self, asked: _Asked, answer: Answer | Failure) -> None:
        del self._asked[asked]
        self._idleness.add(-1)
        self._queries.dismissed()
        asked.answered.give(answer)

    # On the thread

    async def _run(self, job: Job, deadline: float) -> Ran:
        """Runs the job; a write for which the WAL has no room waits until it has."""
        no_room = self._room.refusal
        ran = await self._run_once(job, deadline, no_room)
        if no_room is not None and ran.execution.error is no_room:
            await self._room.wait(deadline)
            ran = await self._run_once(job, deadline, None)
        return ran

    async def _run_inside(self, job: Job, deadline: float, holder: object) -> Ran:
        """The WAL has room for all of a transaction, or had when that began."""
        return await self._run_once(job, deadline, None, holder)

    async def _run_once(self, job: Job, deadline: float, no_room: Error | None, holder: object = None) -> Ran:
        refusal = self._refusal_of_writes() or no_room
        asked = partial(self._use_file, lambda: job(self._file, deadline - boottime(), refusal))
        ran = await self._unless_lost(self._thread.run(asked, holder))
        if isinstance(ran.execution.error, Corrupt):
            self.damaged(ran.execution.error)
        self._room.bytes = ran.wal_bytes
        return ran

    async def _unless_lost(self, running: asyncio.Future[T]) -> T:
        """What it comes to; a copy that did not tell what it committed is not used any more."""
        try:
            return await running
        except Exception as error:
            if self.is_lost:
                self.damaged(error)
            raise

    def _use_file(self, job: Callable[[], T]) -> T:
        """What the job gives. Only between two of them it is certain whether a commit was lost."""
        try:
            return job()
        except Exception:  # raised again
            self.is_lost = self.is_lost or self._file.lost_commit
            raise

    def _refusal_of_writes(self) -> Error | None:
        refusal = self._queries.refusal_of_writes(boottime())
        return refusal or (self._archiving.refusal if self._archiving else None)


def _settled(query: Query, file: PrimaryFile, _seconds: float, _refusal: Error | None) -> Ran:
    """A job of this kind."""
    return file.settle(query)


async def _end_with(error: Exception) -> None:
    """Ends the process, as any work does that it holds."""
    raise error


def _tell(confirmed: asyncio.Future[Bookmark], bookmark: Bookmark, error: Error | None) -> None:
    if confirmed.done():
        return
    if error is None:
        confirmed.set_result(bookmark)
    else:
        confirmed.set_exception(error)


class WalRoom:
    """The size of an open file's WAL: checkpoints while nothing waits, and a pause of writes when it has grown too
    large.

    full: why the file's disk takes no more, None if it does; hold: runs work in the background.
    """

    def __init__(
        self,
        database: str,
        file: PrimaryFile,
        thread: DatabaseThread,
        long_reads: LongReads,
        relay: Relay,
        hold: Callable[..., object],
    ) -> None:
        self.bytes = 0
        self.full: StorageFull | None = None
        self._database, self._file, self._thread = database, file, thread
        self._long_reads, self._relay, self._hold = long_reads, relay, hold
        self._checkpointing = False
        self._room = asyncio.Event()

    @property
    def refusal(self) -> StorageFull | Overloaded | None:
        """Why nothing may be written now, though reads may; None if it may."""
        if self.bytes < limits.WAL_PAUSE_BYTES:
            return None
        bound = limits.WAL_SNAPSHOT_BYTES if self._long_reads.under_way else self._file.wal_bound
        if self.bytes < bound:
            return None
        what = (
            f"writes to database {self._database!r} are paused until its WAL is checkpointed, "
            f"because the WAL has reached {bound:,} bytes"
        )
        return self.full or Overloaded(what, bound)

    async def wait(self, deadline: float) -> None:
        """Returns once the WAL was checkpointed to its end, so that more may be written; raises `refusal`.

        What kept it from that may end without a word, such as an export: it is tried again and again.
        """
        refusal = self.refusal
        try:
            async with asyncio.timeout(max(0.0, deadline - boottime())):
                while (refusal := self.refusal) is not None:
                    self._room.clear()
                    self.consider()
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(limits.RETRY_SECONDS):
                            await self._room.wait()
        except TimeoutError:
            assert refusal is not None, "else it does not wait"
            raise refusal from None

    async def restart(self, deadline: float) -> None:
        """Has a read that takes long wait while the WAL is large, half of its time at most.

        SQLite begins a new WAL only when nobody reads: without a pause between such reads it would grow for ever.
        """
        until = (boottime() + deadline) / 2
        while self.bytes >= limits.WAL_PAUSE_BYTES and boottime() < until:
            self.consider()
            await asyncio.sleep(limits.RETRY_SECONDS)

    def consider(self) -> None:
        """Begins a checkpoint if one is due and nothing waits for confirmation."""
        leader = self._relay.core.leader
        due = self.bytes >= limits.WAL_CHECKPOINT_BYTES and not self._checkpointing
        if due and leader is not None and leader.confirmation.unconfirmed == 0:
            self._checkpointing = True
            # It is the thread's next job from here on: no write may come before it, or it copies nothing.
            running = self._thread.run(partial(self._file.checkpoint, leader.confirmed))
            self._hold(self._checkpoint(running, leader, leader.confirmed))

    async def _checkpoint(self, running: asyncio.Future[int], leader: Leader, confirmed: Bookmark) -> None:
        """Without room for it the WAL grows on; above its bound no more is written, and this is tried again.

        So it is after a while if somebody reads an older state, which keeps it from the end.
        """
        pause = 0.0
        try:
            self.bytes = await running
            self.full = None
            if self.bytes >= limits.WAL_CHECKPOINT_BYTES and leader.confirmed == confirmed:
                pause = limits.RETRY_SECONDS
        except StorageFull as error:
            self.full, pause = error, limits.FULL_RETRY_SECONDS
        if self.refusal is None:
            self._room.set()
        await asyncio.sleep(pause)
        self._checkpointing = False
        self.consider()
