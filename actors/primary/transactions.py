"""Transactions that callers hold open over several queries: one at a time has a primary's file."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable

import msgspec

from raylite.actors.machine import boottime
from raylite.actors.primary.file import PrimaryFile, Ran
from raylite.actors.primary.imports import Job
from raylite.actors.sqlite.engine import Execution
from raylite.actors.sqlite.thread import DatabaseThread
from raylite.actors.stream.connection import Connection
from raylite.actors.usage import Idleness
from raylite.policies import limits
from raylite.policies.errors import Error, TransactionLost, Unreachable
from raylite.policies.query import Mode, Query, Statement, Texts

Run = Callable[[Job, float, object], Awaitable[Ran]]
"""Runs a job on the file, by a deadline, for this holder of its thread."""
_NOT_OPEN = "the current primary has no record of the transaction, probably because of a failover"


class _Open(msgspec.Struct, eq=False):
    """One transaction. caller: the connection that it began on; begun_by: see `_noted`; step: the number of its newest
    query; commits: that is its COMMIT; runs: its turn has come; ends_at: when it must have ended, once it has begun;
    timer: ends it, None while a query of it runs or waits; ended: why it has, "" while it has not.
    """

    caller: Connection | None
    begun_by: Query
    step: int = 0
    ends_at: float = math.inf
    commits: bool = False
    runs: bool = False
    timer: asyncio.TimerHandle | None = None
    ended: str = ""


def _noted(query: Query) -> Query:
    """A transaction's first one, without its values, as people find it while that waits for its caller."""
    sql = f"(idle in a transaction that began with) {query.statements[0].sql}"
    return msgspec.structs.replace(query, statements=(Statement(sql),))


class Transactions:
    """Of one reign. All methods belong to the loop that is running when it is made.

    From its first query until its end a transaction holds the database's thread: other writes wait for that, in order,
    and reads go on beside it. Each of its queries has a number, and runs once at most. It ends by itself when its
    caller's connection does, and after a time. run: see `Run`; damaged: see `Admission`.
    """

    def __init__(
        self,
        name: str,
        file: PrimaryFile,
        thread: DatabaseThread,
        idleness: Idleness,
        run: Run,
        damaged: Callable[[Exception], None],
    ) -> None:
        self._name, self._file, self._thread, self._idleness = name, file, thread, idleness
        self._run, self._damaged = run, damaged
        self._open: dict[str, _Open] = {}
        self._ended: Texts[str] = Texts(limits.WAITING_QUERIES)
        self._callers: set[Connection] = set()

    async def run(
        self, query: Query, deadline: float, begins: Callable[[], bool], caller: Connection | None
    ) -> Ran:
        """What the query comes to; raises `TransactionLost` if its transaction is not open, or has had it before.

        begins: asked when its turn has come; if that says no, it does not run.
        """
        name = query.transaction.hex()
        before = self._open.get(name)
        if query.mode is Mode.ROLLBACK and before is not None and before.timer is None:
            self._end(name, "the client requested a rollback")
        elif query.mode is Mode.ROLLBACK and before is None and name not in self._ended:
            self._ended.note(
                name, "the client requested a rollback"
            )  # its first query may come yet: it waits for room
        if query.mode is Mode.COMMIT and (before is None or before.timer is None or query.step < before.step):
            return await self._run_again(query, deadline)
        one = self._take(name, query, caller)
        if query.mode is not Mode.COMMIT:  # nobody repeats it, and so nobody need remember it
            query = msgspec.structs.replace(query, key=b"", repeated=False)

        def job(file: PrimaryFile, seconds: float, refusal: Error | None) -> Ran:
            one.runs = True  # until its next one; before it is looked whether it has ended
            if one.ended:
                return file.skip(TransactionLost(self._name, one.ended))
            if not begins():
                return file.skip()
            one.ends_at = min(one.ends_at, boottime() + limits.TRANSACTION_SECONDS)
            return file.run(query, seconds, refusal)

        ran: Ran | None = None
        try:
            ran = await self._run(job, min(deadline, one.ends_at), one)
            return ran
        finally:
            is_open = ran is None or self._file.engine.is_open
            if ran is not None and is_open and not one.ended:
                self._await_next(name, one)
            else:
                error = ran.execution.error if ran else None
                one.ended = one.ended or (
                    f"a statement failed: {error.summary}" if error else "the transaction is no longer open"
                )
                self._close(name, one, is_over=not is_open)

    async def _run_again(self, query: Query, deadline: float) -> Ran:
        """A COMMIT whose transaction is not open, or has one: its key tells what became of that."""
        ran = await self._run(
            lambda file, seconds, refusal: file.run(query, seconds, refusal), deadline, None
        )
        if isinstance(ran.execution.error, TransactionLost):
            error = TransactionLost(self._name, self._ended.get(query.transaction.hex()) or _NOT_OPEN)
            return msgspec.structs.replace(ran, execution=Execution([], False, error))
        return ran

    @property
    def idle(self) -> list[tuple[Query, float]]:
        """What began each that waits for its caller, and when."""
        return [
            (one.begun_by, one.ends_at - limits.TRANSACTION_SECONDS)
            for one in self._open.values()
            if one.timer is not None
        ]

    def cancel(self, number: int) -> None:
        """Ends the one whose first query had this number."""
        for name in [name for name, one in self._open.items() if one.begun_by.number == number]:
            self._end(name, "the transaction was cancelled")

    def stop(self) -> None:
        """Ends all of them."""
        for name in [*self._open]:
            self._end(name, "the primary stopped")

    def _take(self, name: str, query: Query, caller: Connection | None) -> _Open:
        """The transaction, for its next query; a new one for its first. A COMMIT that did not run may come again."""
        one, commits = self._open.get(name), query.mode is Mode.COMMIT
        if one is None and query.step == 0 and name not in self._ended:
            self._open[name] = one = _Open(caller, _noted(query))
            self._idleness.add(1)
            if caller is not None and caller not in self._callers:
                self._callers.add(caller)
                caller.on_closed(lambda _: self._left(caller))
            return one
        if one is None or one.timer is None or query.step < one.step + (not commits):
            unknown = (
                _NOT_OPEN
                if one is None
                else "the primary received a query of this transaction twice or out of order"
            )
            raise TransactionLost(self._name, self._ended.get(name, unknown))
        one.timer.cancel()
        one.step, one.timer, one.commits, one.runs = query.step, None, commits, False
        return one

    def _await_next(self, name: str, one: _Open) -> None:
        """Its caller has so long to ask for more."""
        left, idle = one.ends_at - boottime(), limits.TRANSACTION_IDLE_SECONDS
        reason = f"the transaction was idle for {idle:g} s"
        if left < idle:
            reason = f"the transaction reached the time limit of {limits.TRANSACTION_SECONDS:g} s"
        loop = asyncio.get_running_loop()
        one.timer = loop.call_later(max(0.0, min(left, idle)), self._end, name, reason)

    def _left(self, caller: Connection) -> None:
        """The connection has ended, and with it what began there."""
        self._callers.discard(caller)
        for name in [name for name, one in self._open.items() if one.caller is caller]:
            self._end(name, "the client's connection to the primary was closed")

    def _end(self, name: str, reason: str) -> None:
        """Ends one from outside: at once, or when what is under way of it has come to an end."""
        one = self._open[name]
        one.ended = one.ended or reason
        if one.timer is not None:
            one.timer.cancel()
            self._close(name, one, is_over=False)
        elif one.runs and not one.commits:
            self._file.engine.interrupt()

    def _close(self, name: str, one: _Open, *, is_over: bool) -> None:
        """Gives the file to others, once all that was done is taken back, unless it is over."""
        del self._open[name]
        self._ended.note(name, one.ended)
        self._idleness.add(-1)
        if is_over:
            self._thread.release()
        else:
            self._thread.run(self._file.engine.roll_back, one).add_done_callback(self._took_back)

    def _took_back(self, taken: asyncio.Future[None]) -> None:
        self._thread.release()
        error = None if taken.cancelled() else taken.exception()
        if isinstance(error, Exception) and not isinstance(error, Unreachable):  # the thread stops
            self._damaged(error)
