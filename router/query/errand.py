"""One query on its way to an answer: who is asked next, and what an error means.

A query that certainly did not run is asked again, of the database's primary by then, until its deadline. So is a read
whose answer was lost; and a write, for all attempts at it have one key, by which a primary knows it. A script is many
transactions: if its answer is lost, that is reported as `OutcomeUnknown`.
"""

from __future__ import annotations

import asyncio
import secrets
import sys
from collections.abc import Awaitable, Coroutine, Sequence
from functools import partial
from itertools import count
from typing import Final, Protocol

import msgspec

from raylite.actors import machine, tracing
from raylite.actors.core.history import KEY_BYTES
from raylite.actors.machine import boottime
from raylite.actors.replica.near import NearCopy
from raylite.actors.stream.codec import from_failure
from raylite.policies import limits
from raylite.policies.backoff import Backoff
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import (
    Cancelled,
    Corrupt,
    DatabaseNotFound,
    Error,
    Interrupted,
    KeyForgotten,
    LimitExceeded,
    NoQuorum,
    NoReply,
    NotAllowed,
    NotPrimary,
    OutcomeNotKept,
    OutcomeUnknown,
    ParameterError,
    PartlyApplied,
    StatementError,
    TransactionLost,
    Unavailable,
    Unreachable,
)
from raylite.policies.query import Answer, Failure, Learned, Mode, Query
from raylite.policies.routing import Candidate, RoutingPolicy
from raylite.policies.transfer import TransferReply, TransferRequest

AGAIN = (Unreachable, NotPrimary, Interrupted)
"""Not run, and likely to be over soon: ask again until the deadline."""
A_WHILE = (NoQuorum, DatabaseNotFound)
"""Not run: over soon if followers start again, or a routing table is on its way; else the caller should know."""
LOST = (Unreachable, NotPrimary, OutcomeUnknown)
"""Not worth telling a caller whose time is up, but as the reason."""

OF_THE_QUERY = (
    StatementError,
    NotAllowed,
    LimitExceeded,
    ParameterError,
    Cancelled,
    PartlyApplied,
    OutcomeNotKept,
    TransactionLost,
)
"""What a primary says of a query that it ran, and says again when it is repeated."""

_SEE_STATUS: Final = "Run `raylite status` to see why the database is unavailable"


class Route(msgspec.Struct, frozen=True):
    """How to reach one database from one region. nearest: the copies to ask in turn; the primary is among them."""

    database_id: str
    primary: str
    nearest: list[str]

    @classmethod
    def ranked(
        cls, database_id: str, primary: str, copies: Sequence[Candidate], policy: RoutingPolicy, region: str
    ) -> Route:
        """As the policy ranks these copies, of which the primary is one, for that region."""
        names = {one.actor for one in copies}
        nearest = [one.actor for one in policy.rank(region, copies) if one.actor in names]
        return cls(database_id, primary, nearest if primary in nearest else [*nearest, primary])


class Transport(Protocol):
    """Carries one query to one actor."""

    def start(self, actor: str, query: Query) -> asyncio.Future[Answer | Failure] | None:
        """What `ask` comes to, for which nobody need wait; None if there is no open connection to that actor."""
        ...

    async def ask(self, actor: str, query: Query, seconds: float) -> Answer | Failure:
        """What the actor answered, its errors as `Failure`.

        Raises `NoReply` if the query may have been received, any other `Error` only if it certainly was not.
        """
        ...

    def ask_blocking(self, actor: str, query: Query, seconds: float) -> Answer | None:
        """What the actor answers to a read, for which the calling thread waits so long at most; None if it does not.

        Any thread may call it that has no event loop.
        """
        ...

    def cancel(self, actors: Sequence[str], number: int) -> None:
        """Asks these actors to end the query of that number, and waits for nothing."""
        ...

    async def request(self, actor: str, request: TransferRequest, seconds: float) -> TransferReply | None:
        """What the actor answered to one step of an export or import; raises its error, or as `ask`."""
        ...


class Directory(Protocol):
    """Knows who serves which database."""

    def known(self, name: str) -> Route | None:
        """The newest route if one is known, the same object while nothing has changed."""
        ...

    async def route(self, name: str) -> Route:
        """The newest route known, at once if there is one; else raises `DatabaseNotFound` or `Unreachable`."""
        ...

    def near(self, route: Route) -> NearCopy | None:
        """The copy to ask first, if this process may read it by itself. Any thread may call it."""
        ...

    async def missed(self, name: str) -> None:
        """Nobody has answered for this database's primary for a while: tell the registry. Does not raise."""
        ...


class Reply(msgspec.Struct, frozen=True):
    """What was answered. attempts: how often the query was sent; round_trip_ms: until then, all attempts included."""

    answer: Answer | Failure
    attempts: int
    round_trip_ms: float


RETRY = Backoff(0.02, 0.5)
_numbers: Final = count(1 << 47 | secrets.randbits(47))
"""Of queries; other processes most likely begin elsewhere."""

_Attempt = asyncio.Future[Answer | Failure]


class Errand:
    """Carries out one query, once. Usually that is one message to an open connection, and its answer.

    Whatever else happens is for a task. What may write is under way at one actor at most: `_asked`, "" for none.
    `_doubt`: why an earlier attempt at it may have run; then only a word about the query itself ends it. A read that
    an actor leaves unanswered for long is asked of others too, and the first answer counts; `_pending`: who has not
    answered it yet.
    """

    _doubt: OutcomeUnknown | None = None
    _attempts = 0
    _asked = ""
    _first: _Attempt | None = None
    _silence: asyncio.TimerHandle | None = None
    _task: asyncio.Task[None] | None = None
    _watch: asyncio.TimerHandle | None = None
    _report: asyncio.Task[None] | None = None

    def __init__(
        self,
        query: Query,
        name: str,
        transport: Transport,
        directory: Directory,
        learned: Learned,
    ) -> None:
        """From here on the query is under way: `reply` is what comes of it, at the latest soon after its time is up.

        One that has a key is another attempt at the write that had it.
        """
        self._name = name
        self._transport, self._directory, self._learned = transport, directory, learned
        loop = self._loop = asyncio.get_running_loop()
        self._began = loop.time()
        self._since = boottime()  # the loop's own clock counts in milliseconds
        self._is_read = not query.key and (bool(query.at) or learned.reads(query))
        number, key, since = next(_numbers), query.key, query.since
        if key:
            self._doubt = OutcomeUnknown(name, "the response to an earlier attempt at this write was lost")
        elif not self._is_read and query.mode is not Mode.SCRIPT:
            # So it can be sent again if its answer is lost. A script is many transactions, and goes as it is.
            key, since = machine.here.token(KEY_BYTES), max(learned.newest, query.bookmark)
        query = msgspec.structs.replace(query, key=key, since=since, number=number)
        self.reply: asyncio.Future[Reply] = loop.create_future()
        if tracing.SDK in sys.modules:
            query, span = tracing.begin(query, name)
            self.reply.add_done_callback(partial(tracing.end, span))
        self._query = query
        self._pending: dict[_Attempt, str] = {}
        route = self._route = directory.known(name)
        if route is not None and route.database_id == query.database:
            actor = self._ranked(route)[0]
            self._first = transport.start(actor, self._query)
        if self._first is None:
            self._route = None
            self._take_trouble()
            return
        self._attempts = 1
        self._first.add_done_callback(self._heard)
        patience = min(query.seconds, limits.READ_ATTEMPT_SECONDS)
        self._silence = loop.call_later(patience, self._take_trouble)

    def _heard(self, first: _Attempt) -> None:
        """The first actor has said something, or its connection has ended."""
        if self._task is not None or self._silence is None:
            return
        self._silence.cancel()
        if first.cancelled() or first.exception() is not None or not isinstance(first.result(), Answer):
            self._take_trouble()
        else:
            self._settle(first.result())

    def _settle(self, answer: Answer | Failure) -> None:
        if not self.reply.done():
            self.reply.set_result(Reply(answer, self._attempts, 1000 * (boottime() - self._since)))
        self._learned.newest = max(self._learned.newest, answer.bookmark)
        if isinstance(answer, Answer) and not self._query.repeated:  # else that may be another text's
            self._learned.learn(self._query, answer)

    def cancel(self) -> None:
        """Its caller has gone: whoever runs it is asked to end it, once it is a long one. `reply` comes all the same.

        A write may have taken effect, or take it yet.
        """
        if self.reply.done() and not self.reply.cancelled():
            return
        if self._loop.time() < (due := self._began + limits.LONG_QUERY_SECONDS):
            self._loop.call_at(due, self.cancel)
        elif self._route:
            self._transport.cancel(self._route.nearest, self._query.number)

    @property
    def query(self) -> Query:
        """As it is sent."""
        return self._query

    async def abandon(self) -> None:
        """Nobody waits for the reply any more: nothing more is sent. A write that was may still take effect."""
        self.cancel()
        if self._silence is not None:
            self._silence.cancel()
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        elif self._first is not None:
            self._silence = None
            self._first.cancel()
            await asyncio.gather(self._first, return_exceptions=True)

    # Trouble

    def _take_trouble(self) -> None:
        self._last: Error = Unreachable(
            f"database {self._name!r}", "the location of the primary is not known"
        )
        self._task = self._loop.create_task(self._run())

    async def _run(self) -> None:
        try:
            async with asyncio.timeout_at(self._deadline + limits.ANSWER_GRACE_SECONDS):
                outcome: Answer | Failure | Error = await self._answer()
        except TimeoutError:
            outcome = self._overdue()
        except Error as error:
            outcome = error
        except (
            Exception,
            asyncio.CancelledError,
        ) as error:  # a fault, or the event loop ends: nobody waits for ever
            if not self.reply.done():
                ended = OutcomeUnknown(self._name, "the client shut down before the response arrived")
                self.reply.set_exception(error if isinstance(error, Exception) else ended)
            raise
        finally:
            await self._end_attempts()
        if not isinstance(outcome, Error):
            self._settle(outcome)
        elif not self.reply.done():
            self.reply.set_exception(outcome)

    async def _answer(self) -> Answer | Failure:
        actors, answer = await self._go_on_from(self._first) if self._first else (await self._actors(), None)
        for failures in count():
            answer = answer or await self._round(actors)
            if answer is None:
                answer = await self._pause(RETRY.delay(failures, machine.here.random()))
            if answer is not None:
                return answer
            actors = await self._actors()
        raise AssertionError("unreachable: the deadline ends the loop")

    async def _go_on_from(self, first: _Attempt) -> tuple[list[str], Answer | Failure | None]:
        """Whom to ask besides the first actor, and what that has said: its answer; None if it failed or is silent."""
        assert self._route is not None, "it told whom to ask first"
        actor, *others = self._ranked(self._route)
        if actor == self._route.primary:
            self._watch_primary(self._began)
        if not self._is_read:
            return others, await self._outcome_of(actor, first, others=bool(others))
        self._pending[first] = actor
        return others, await self._hear(0.0, others=bool(others))

    async def _round(self, actors: Sequence[str]) -> Answer | Failure | None:
        """Asks these copies in order, the next when one cannot or does not answer; None if none did."""
        for index, actor in enumerate(actors):
            if actor in self._pending.values() or not self._may_judge(actor):
                continue
            if not self._left() or len(self._pending) >= limits.READ_ATTEMPTS:
                break
            ask = self._ask_read if self._is_read else self._ask_once
            answer = await ask(actor, others=index + 1 < len(actors))
            if answer is not None:
                return answer
        return None

    # Whom

    async def _actors(self) -> list[str]:
        """Whom to ask, in order; nobody while that is not known."""
        await self._find_route()
        return [one for one in self._ranked(self._route) if self._may_judge(one)] if self._route else []

    def _ranked(self, route: Route) -> list[str]:
        """Who may answer, the best first."""
        if self._query.primary or self._learned.writes(self._query):
            return [route.primary]
        return route.nearest

    def _may_judge(self, actor: str) -> bool:
        """Whether to ask this one: once an attempt may have run, only the primary knows of its key."""
        return self._doubt is None or (self._route is not None and actor == self._route.primary)

    async def _find_route(self) -> None:
        """Takes the newest route, unless it leads to another database of that name.

        Where none is to be had, the one that was known goes on.
        """
        try:
            route = await self._directory.route(self._name)
        except (Unavailable, OutcomeUnknown) as error:  # the latter of a wake, not of this query
            self._last = error
            return
        except NotAllowed as error:  # this process has left the system
            if self._doubt is not None:
                raise self._unknown(self._doubt) from error
            raise
        if route.database_id == self._query.database:
            self._route = route
            return
        self._last = DatabaseNotFound(self._name, route.database_id)
        if not self._goes_on(self._last, others=False):
            raise self._last

    # Asking

    async def _ask_once(self, actor: str, *, others: bool) -> Answer | Failure | None:
        """The answer of this actor alone; None if it certainly did not run the query."""
        return await self._outcome_of(actor, self._send(actor), others=others)

    async def _outcome_of(
        self, actor: str, attempt: Awaitable[Answer | Failure], *, others: bool
    ) -> Answer | Failure | None:
        self._asked = actor
        try:
            outcome: Answer | Failure | Error = await attempt
        except Error as error:
            outcome = error
        self._asked = ""
        return self._judge(outcome, others=others)

    async def _ask_read(self, actor: str, *, others: bool) -> Answer | Failure | None:
        """The first answer of this actor or an earlier one; None if this one failed, or is silent for long."""
        attempt = self._loop.create_task(self._send(actor))
        self._pending[attempt] = actor
        until = self._loop.time() + limits.READ_ATTEMPT_SECONDS
        while attempt in self._pending and (left := until - self._loop.time()) > 0:
            answer = await self._hear(left, others=others)
            if answer is not None:
                return answer
        return None

    def _send(self, actor: str) -> Coroutine[object, object, Answer | Failure]:
        self._attempts += 1
        if self._route is not None and actor == self._route.primary:
            self._watch_primary(self._loop.time())
        left = self._left()
        query = msgspec.structs.replace(self._query, seconds=left, repeated=self._doubt is not None)
        return self._transport.ask(actor, query, left)

    async def _hear(self, seconds: float, *, others: bool) -> Answer | Failure | None:
        """Waits until an attempt at a read ends, or for a while; the answer if there is one then."""
        ended, _ = await asyncio.wait(self._pending, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        for attempt in ended:
            del self._pending[attempt]
            answer = self._judge(_outcome(attempt), others=others)
            if answer is not None:
                return answer
        return None

    async def _pause(self, seconds: float) -> Answer | Failure | None:
        """Waits before the next round; the answer of a read that comes meanwhile."""
        if self._pending:
            return await self._hear(seconds, others=False)
        if self._left() <= seconds:
            raise self._verdict()
        await asyncio.sleep(seconds)
        return None

    # What it means

    def _judge(self, outcome: Answer | Failure | Error, *, others: bool) -> Answer | Failure | None:
        """The answer; None to ask on; raises what the caller must know."""
        if isinstance(outcome, Answer):
            return outcome
        error = from_failure(outcome) if isinstance(outcome, Failure) else outcome
        if isinstance(error, OutcomeUnknown) and self._query.key:
            self._doubt = error
        if isinstance(error, KeyForgotten) and isinstance(outcome, Failure) and self._doubt is None:
            self._query = msgspec.structs.replace(self._query, since=outcome.bookmark)
        if self._goes_on(error, others=others):
            self._last = error
            return None
        if self._doubt is not None and not isinstance(error, OF_THE_QUERY):
            raise self._unknown(self._doubt) from error
        if isinstance(outcome, Failure):
            return outcome
        if isinstance(error, NoReply):
            raise OutcomeUnknown(self._name, error.summary) from error
        raise error

    def _goes_on(self, error: Error, *, others: bool) -> bool:
        """Whether to ask on after this error. others: whether another copy is next, else it is the same ones later."""
        if isinstance(error, OutcomeUnknown):
            return self._is_read or bool(self._query.key)
        if isinstance(error, KeyForgotten):
            return self._doubt is None
        if isinstance(error, Corrupt):
            return self._is_read and others
        if isinstance(error, A_WHILE):
            return self._loop.time() < self._began + limits.CONFIRM_SECONDS
        return isinstance(error, Unavailable) and (others or isinstance(error, AGAIN))

    def _overdue(self) -> Error:
        """What the caller gets when somebody kept it waiting for longer than he should."""
        silent = ", ".join([self._asked, *self._pending.values()]).strip(", ")
        late = f"{silent} did not respond within {self._query.seconds:g} s"
        if self._asked:
            return OutcomeUnknown(self._name, f"{late}. {_SEE_STATUS}")
        if self._doubt is not None:
            return self._unknown(self._doubt, timed_out=True)
        return Unreachable(f"database {self._name!r}", late) if silent else self._verdict()

    def _verdict(self) -> Error:
        """What the caller gets whose time is up."""
        if self._doubt is not None:
            unknown = self._unknown(self._doubt, timed_out=True)
            unknown.__cause__ = self._last
            return unknown
        if isinstance(self._last, LOST):
            reason = f"the query timed out after {self._query.seconds:g} s. Last error: {self._last.summary}"
            return Unreachable(f"database {self._name!r}", reason, f"{_SEE_STATUS}, then try again.")
        return self._last

    def _unknown(self, doubt: OutcomeUnknown, *, timed_out: bool = False) -> OutcomeUnknown:
        """What the caller gets if an attempt may have run, and nobody says what came of it."""
        reason = doubt.reason if doubt.database == self._name else doubt.summary
        return OutcomeUnknown(self._name, f"{reason}. {_SEE_STATUS}" if timed_out else reason)

    @property
    def _deadline(self) -> float:
        return self._began + self._query.seconds

    def _left(self) -> float:
        return max(0.0, self._deadline - self._loop.time())

    # Around it

    def _watch_primary(self, since: float) -> None:
        if self._watch is None:
            self._watch = self._loop.call_at(since + limits.MISSED_SECONDS, self._report_missed)

    def _report_missed(self) -> None:
        """Tells the registry of a primary that has left this unanswered for long, without waiting for that."""
        self._watch = self._loop.call_later(limits.MISSED_SECONDS, self._report_missed)
        if self._report is None or self._report.done():
            self._report = self._loop.create_task(self._directory.missed(self._name))

    async def _end_attempts(self) -> None:
        """Ends whatever is still under way: reads that somebody else answered, or the waits of a cancelled caller."""
        if self._watch is not None:
            self._watch.cancel()
        if self._report is not None:
            self._report.cancel()
            await asyncio.gather(self._report, return_exceptions=True)
        if self._pending:
            for attempt in self._pending:
                attempt.cancel()
            await asyncio.gather(*self._pending, return_exceptions=True)


def _outcome(attempt: _Attempt) -> Answer | Failure | Error:
    try:
        return attempt.result()
    except Error as error:
        return error


__all__ = ["Directory", "Reply", "Route", "Router", "Transport"]


class Router:
    """Sends the queries for one database, each to whoever should answer it. Belongs to one event loop."""

    def __init__(self, name: str, region: str, transport: Transport, directory: Directory) -> None:
        self.name, self.region = name, region
        self._transport, self._directory = transport, directory
        self._learned = Learned()

    async def ask(self, query: Query) -> Reply:
        """What was answered within `query.seconds`, errors as `Failure`; raises an `Error` if nobody answered.

        `OutcomeUnknown` means that a write may have taken effect, and so does cancelling this; any other error of
        the tree that it did not. The query is sent once, unless it certainly did not run or certainly only reads.
        """
        errand = self.begin(query)
        try:
            return await errand.reply
        except asyncio.CancelledError:
            await errand.abandon()
            raise

    def begin(self, query: Query) -> Errand:
        """As `ask`, for whoever does not wait: it goes on whatever becomes of its caller."""
        return Errand(query, self.name, self._transport, self._directory, self._learned)

    def read(self, query: Query, seen: Bookmark | None, *, waits: bool) -> Reply | None:
        """The reply to a query that only reads, if the calling thread gets it by itself; else None: use `ask`.

        It is read from the nearest copy's file if that is on this node. Else the thread asks and waits, if it `waits`:
        one with an event loop must not. Only texts that were quick before come here. seen: what the query must see.
        """
        route = self._directory.known(self.name)
        if (
            route is None
            or route.database_id != query.database
            or not self._learned.is_quick(query.statements)
        ):
            return None
        began, answer, span = boottime(), None, None
        if tracing.SDK in sys.modules:
            query, span = tracing.begin(query, self.name)
        copy = None if query.primary else self._directory.near(route)
        if copy is not None and (found := copy.read(query, seen)) is not None:
            execution, mark = found
            answer = Answer(execution.results, str(mark), route.nearest[0], self.region, False, False)
        attempts = int(answer is None)
        if answer is None and waits:
            actor = route.primary if query.primary else route.nearest[0]
            seconds = min(query.seconds, limits.BLOCKING_SECONDS)
            # Nor does it go on there when this thread has given it up.
            brief = msgspec.structs.replace(query, seconds=seconds)
            answer = self._transport.ask_blocking(actor, brief, seconds + limits.ANSWER_GRACE_SECONDS)
        if answer is None:
            return None
        if span is not None:  # else it is the errand's that comes next
            span.end()
        took_ms = 1000 * (boottime() - began)
        if took_ms >= limits.QUICK_READ_MS:  # else it is as it was
            self._learned.learn(query, answer)
        return Reply(answer, attempts, took_ms)

    async def copies(self) -> list[str]:
        """The actors of all copies that may be asked now, nearest first."""
        return (await self._directory.route(self.name)).nearest

    async def primary(self) -> str:
        """The primary's actor."""
        return (await self._directory.route(self.name)).primary

    async def request(self, actor: str, request: TransferRequest, seconds: float) -> TransferReply | None:
        """One step of an export or import, sent once; see `Transport.request`."""
        return await self._transport.request(actor, request, seconds)
