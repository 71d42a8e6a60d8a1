"""What every actor of the system has: a name, a stream server, and the same messages as bytes through Ray's calls."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from pathlib import Path
from typing import Any, Protocol

from raylite.actors import log
from raylite.actors.machine import boottime
from raylite.actors.sqlite.trace import cancel
from raylite.actors.stream.codec import (
    Payload,
    decode_payload,
    encode_payload,
    to_failure,  # fmt: skip
)
from raylite.actors.stream.connection import Connection, Cork, Handler
from raylite.actors.stream.hello import Endpoint, Identity, tls_from_environment
from raylite.actors.stream.server import Distance, Server, connect
from raylite.actors.usage import Metric, Served, measured
from raylite.policies import limits
from raylite.policies.errors import Error, Unreachable
from raylite.policies.query import Query
from raylite.policies.quorum import Members
from raylite.policies.status import ActorStatus, Tally, UnderWay
from raylite.policies.system import REGISTRY, ROUTING, Settings

Hold = Callable[[Coroutine[object, object, None]], object]
"""Runs a background task that belongs to an actor; if it fails, so does the actor."""


def node_directory(data_dir: str, virtual: Sequence[str] = ()) -> Path:
    """Where this node keeps the files of the system in `data_dir`: there, unless `RAYLITE_DATA` says otherwise.

    A system with virtual regions has one node and one directory, whatever the environment says.
    """
    elsewhere = "" if virtual else os.environ.get("RAYLITE_DATA", "")
    return Path(elsewhere or data_dir).expanduser()


def distance_of(settings: Settings) -> Distance | None:
    """One-way seconds between two regions, if distances are simulated."""
    regions = settings.regions
    return (lambda one, other: (regions.round_trip_ms(one, other) or 0.0) / 2000) if settings.wan else None


def answers_nothing(connection: Connection, payload: Payload) -> None:
    """The handler of whoever only asks."""
    raise Unreachable("the connecting process", "the client side of this connection does not accept requests")


class Surroundings(Protocol):
    """What an actor needs of the cluster that it runs in."""

    async def endpoint(self, actor: str) -> Endpoint:
        """Where the actor of this name listens now; raises `Unreachable`."""
        ...

    def host(self) -> str:
        """The address of this node that other nodes reach."""
        ...

    async def report_missing(self, database: str) -> None:
        """Tell the registry that this database's primary is missed; does not raise."""
        ...

    @property
    def registrar(self) -> Registrar:
        """The registry, for what it knows of followers."""
        ...

    async def report_silent(self, database_ids: Sequence[str]) -> Sequence[str]:
        """Tell the registry that these databases' primaries are missed; returns those that are no databases.

        Does not raise.
        """
        ...

    async def keep_spare(self, mark: Path) -> None:
        """See `ray_actors.keep_spare`."""
        ...

    def gauge(self, name: str, value: float, **tags: str) -> None:
        """What a metric of this name is now; always with the same tags."""
        ...

    def keep_log(self, folder: Path, actor: str) -> None:
        """See `log.keep`."""
        ...

    def leave(self) -> None:
        """End this actor for good: nobody restarts it."""
        ...

    def exit(self) -> None:
        """What `leave` comes to, inside the actor's own method."""
        ...

    def crash(self, error: BaseException) -> None:
        """End this process at once because of a fault; it is restarted."""
        ...


class Service:
    """Base of the actors. Subclasses implement `handle`, called in order of arrival for each connection.

    served: the queries that it has answered; primary: whether it is a database's.
    """

    def __init__(
        self, name: str, region: str, settings: Settings, around: Surroundings, *, primary: bool = False
    ) -> None:
        self.name, self.region, self.settings, self.around = name, region, settings, around
        self.served = Served(name, region, primary=primary)
        self.identity = Identity(name, region, settings.key)
        self.distance = distance_of(settings)
        self.tls = tls_from_environment(os.environ)
        self.cork = Cork(asyncio.get_running_loop())
        around.keep_log(self.place("logs"), name)
        self._tasks: set[asyncio.Task[Any]] = set()
        self._is_stopping = False
        self._server = asyncio.get_running_loop().create_task(self._listen())
        self._server.add_done_callback(self._finished)
        self.hold(self._tell())

    def __repr__(self) -> str:
        return f"{self.name} ({self.region})"

    async def up(self) -> None:
        """Returns once this actor can be asked."""

    async def endpoint(self) -> Endpoint:
        """Where this actor listens."""
        return (await self._server).endpoint

    def place(self, directory: str) -> Path:
        """Where this actor's directory is on this node."""
        return node_directory(self.settings.data_dir, self.settings.virtual) / directory

    async def leave(self) -> None:
        """Ends this actor for good. To be called as an actor's method: `Surroundings.leave` does."""
        self.around.exit()

    async def ask(self, encoded: bytes) -> bytes:
        """The answer to one encoded payload: the same as over the stream, for callers without a connection."""
        try:
            answer = self.handle(None, decode_payload(encoded))
            if isinstance(answer, Awaitable):
                answer = await answer
        except Error as error:
            answer = to_failure(error)
        except Exception as error:
            self.around.crash(error)  # as over the stream: our bug, after which nothing here is certain
            raise
        return b"" if answer is None else encode_payload(answer)

    def handle(
        self, connection: Connection | None, payload: Payload
    ) -> Payload | Awaitable[Payload | None] | None:
        """The answer to a request, now or later; raises an `Error` to refuse it."""
        raise TypeError(f"{type(self).__name__} does not accept requests")

    async def dial(self, actor: str, handler: Handler = answers_nothing) -> Connection:
        """A connection to the actor of this name, resolved anew; raises `Unreachable` or `Unauthorized`."""
        endpoint = await self.around.endpoint(actor)
        return await connect(
            self.identity,
            endpoint,
            handler,
            on_crash=self.around.crash,
            tls=self.tls,
            distance=self.distance,
            cork=self.cork,
        )

    async def ask_once(self, actor: str, payload: Payload) -> Payload | None:
        """The answer to one request over a connection of its own; raises an `Error`."""
        connection = await self.dial(actor)
        try:
            return await connection.call(payload, limits.CALL_SECONDS)
        finally:
            connection.close()

    async def status(self) -> ActorStatus:
        """How this actor is."""
        return ActorStatus(self.name, "", self.region, os.getpid(), "")

    async def insights(self) -> dict[str, Tally]:
        """What was run here since this process began, by text."""
        return {**self.served.tallies}  # Ray pickles it on another thread

    async def metrics(self) -> list[Metric]:
        """What is measured of this actor now."""
        return [*measured(await self.status(), self.served)]

    def under_way(self) -> Collection[tuple[Query, float]]:
        """The queries that were asked here and have no answer yet, and when each came."""
        return ()

    async def queries(self) -> list[UnderWay]:
        """The same, for people."""
        now = boottime()
        return [
            UnderWay(one.number, self.name, one.statements[0].sql[: limits.TALLIED_CHARACTERS], now - came)
            for one, came in self.under_way()
        ]

    async def cancel(self, number: int) -> None:
        """Ends the query of this number if it runs here, or comes to run; it is answered with `Cancelled`."""
        cancel(number)

    async def _tell(self) -> None:
        before = ActorStatus(self.name, "", self.region, 0, "")
        while True:
            await asyncio.sleep(limits.METRICS_SECONDS)
            now = await self.status()
            for event in log.changes(before, now):
                log.note(event)
            for name, value, tags in measured(now, self.served):
                self.around.gauge(name, value, **tags)
            before = now

    def hold(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        """Runs a background task that belongs to this actor; if it fails, so does the actor."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._finished)
        if self._is_stopping:  # it would run after the actor's files are closed
            task.cancel()
        return task

    def crash_soon(self, error: Error) -> None:
        """Ends this process once those who wait have their answers."""
        asyncio.get_running_loop().call_later(limits.LAST_WORDS_SECONDS, self.around.crash, error)

    async def stop(self) -> None:
        """Ends what runs in the background, then the server. Subclasses close their files after that."""
        self._is_stopping = True
        for task in (*self._tasks,):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await (await self._server).stop()
        log.note(log.Event("state", "stopped"))

    async def _listen(self) -> Server:
        return await Server.start(
            self.identity,
            self.handle,
            self.around.host(),
            on_crash=self.around.crash,
            tls=self.tls,
            distance=self.distance,
            cork=self.cork,
        )

    def _finished(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.around.crash(error)


class Registrar(Protocol):
    """What the registry does for a primary: other followers than those that it was told of, and rest.

    Every method raises an `Error` if the registry, wherever it is, does not answer in time.
    """

    async def substitute(self, database_id: str, beside: Sequence[str], without: Sequence[str]) -> str:
        """The follower to take a lost one's place in this database, "" if there is none.

        beside: the followers that stay; without: those that must not be chosen.
        """
        ...

    async def note_members(self, database_id: str, members: Members) -> None:
        """Takes note of the members of a database, durably: whom its next primary is to ask first."""
        ...

    async def members_of(self, database_id: str) -> Members | None:
        """The members that were noted last, None of a database that there is not; only whom to ask, not who counts."""
        ...

    async def held_by_others(self, follower: str, database_ids: Sequence[str]) -> Sequence[str]:
        """Of these databases, whose logs a follower has, those that it certainly is no member of any more."""
        ...

    async def rest(self, database_id: str) -> bool:
        """Nobody has used this database's primary for long: returns whether it was laid to rest, its actors ended."""
        ...


class CalledRegistrar:
    """The registry, by calls of its actor. call: of an actor's method by names."""

    def __init__(self, call: Callable[..., Awaitable[Any]]) -> None:
        self._call = call

    async def substitute(self, database_id: str, beside: Sequence[str], without: Sequence[str]) -> str:
        """See `Registrar.substitute`."""
        found: str = await self._call(REGISTRY, "substitute", database_id, tuple(beside), tuple(without))
        return found

    async def note_members(self, database_id: str, members: Members) -> None:
        """See `Registrar.note_members`."""
        await self._call(REGISTRY, "note_members", database_id, members)

    async def members_of(self, database_id: str) -> Members | None:
        """See `Registrar.members_of`."""
        found: Members | None = await self._call(REGISTRY, "members_of", database_id)
        return found

    async def held_by_others(self, follower: str, database_ids: Sequence[str]) -> Sequence[str]:
        """See `Registrar.held_by_others`."""
        found: Sequence[str] = await self._call(REGISTRY, "held_by_others", follower, tuple(database_ids))
        return found

    async def rest(self, database_id: str) -> bool:
        """See `Registrar.rest`."""
        found: bool = await self._call(REGISTRY, "rest", database_id, seconds=2 * limits.SETTLE_SECONDS)
        return found


def actor_in_words(actor: str) -> str:
    """Return how an error message names an actor. Names such as `primary:shop` are unchanged."""
    return {REGISTRY: "the registry", ROUTING: "the routing actor"}.get(actor, actor)
