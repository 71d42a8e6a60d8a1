"""Connections from one region to actors, and how far away these are."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Protocol, cast

from raylite.actors import machine
from raylite.actors.cluster import ray_actors
from raylite.actors.machine import boottime
from raylite.actors.replica.near import NearCopy
from raylite.actors.service import answers_nothing, distance_of, node_directory
from raylite.actors.stream.blocking import BlockingConnection
from raylite.actors.stream.connection import Connection
from raylite.actors.stream.hello import Endpoint, Identity, tls_from_environment
from raylite.actors.stream.server import connect
from raylite.policies import limits
from raylite.policies.backoff import Backoff
from raylite.policies.catalogue import Placement, RouteEntry, RoutingTable
from raylite.policies.errors import Error, NotAllowed, Unreachable
from raylite.policies.freshness import Health
from raylite.policies.query import Answer, Failure, Query
from raylite.policies.routing import Candidate
from raylite.policies.system import REGISTRY, copy_directory
from raylite.policies.transfer import TransferReply, TransferRequest
from raylite.router.query.errand import Route

if TYPE_CHECKING:
    from raylite.router.client.runtime import Runtime

FORKED = (
    "using raylite in a child process forked from an already connected process",
    'Use a Ray task or the "spawn" start method of multiprocessing instead, and connect in the new process.',
)
"""What is refused there, and what to do instead: the connections are the parent's, and threads do not come along."""
LEFT = (
    "using a database handle that was closed by `raylite.shutdown()`",
    "Connect again to get a new handle.",
)
MEASURING = Backoff(0.1, limits.PEER_SILENCE_SECONDS)


class Watched(Protocol):
    """What `watch` needs of a connection."""

    @property
    def is_open(self) -> bool:
        """Until either side closes it."""
        ...

    @property
    def waiting(self) -> int:
        """Requests of this side that have no reply yet."""
        ...

    async def ping(self, seconds: float) -> float:
        """Seconds to the peer and back; raises `NoReply`, or `Unreachable`."""
        ...

    def abort(self, reason: str) -> None:
        """Close it at once."""
        ...


class Caller:
    """Connections from one region to actors, one each, dialled when they are first needed. A `Transport`."""

    def __init__(self, runtime: Runtime, region: str) -> None:
        settings = runtime.settings
        self._runtime, self.region = runtime, region
        self._identity = Identity(f"driver:{os.getpid()}", region, settings.key)
        self._distance = distance_of(settings)
        self._tls = tls_from_environment(os.environ)
        self._dials: dict[str, asyncio.Task[Connection]] = {}
        self._open: dict[str, Connection] = {}
        self._watches: set[asyncio.Task[None]] = set()
        self._cancels: set[asyncio.Task[None]] = set()
        self._endpoints: dict[str, Endpoint] = {}
        self._idle: dict[str, deque[BlockingConnection]] = {}
        self._round_trips: dict[str, deque[float]] = {}
        self._routes: tuple[RoutingTable, dict[str, Route]] = runtime.table, {}
        self._near: dict[tuple[str, str], tuple[float, NearCopy | None]] = {}
        self._called_at: dict[str, float] = {}
        self._process = os.getpid()

    async def ask(self, actor: str, query: Query, seconds: float) -> Answer | Failure:
        """What the actor answered: over its connection or, if there can be none, by Ray's own call."""
        if not self._runtime.streams:
            return await ray_actors.ask(actor, query, seconds)
        answer = await (await self._connected(actor, seconds)).ask(query, seconds)
        assert isinstance(answer, Answer | Failure), "a query is answered by nothing else"
        return answer

    def ask_blocking(self, actor: str, query: Query, seconds: float) -> Answer | None:
        """See `Transport`. Only an actor to which the event loop has a connection, which notices when it has gone."""
        if actor not in self._open:
            return None
        idle, deadline = self._idle.setdefault(actor, deque()), boottime() + seconds
        try:
            try:
                connection = idle.pop()
            except IndexError:
                endpoint = self._endpoints[actor]
                connection = BlockingConnection(self._identity, endpoint, self._tls, self._distance, seconds)
            answer = connection.ask(query, max(0.001, deadline - boottime()))
        except Error:  # the event loop finds out why, and asks others
            _close_all(idle)
            return None
        idle.append(connection)
        if len(idle) > limits.BLOCKING_CONNECTIONS or actor not in self._open:
            _close_all(idle)
        return answer if isinstance(answer, Answer) else None

    def cancel(self, actors: Sequence[str], number: int) -> None:
        """See `Transport.cancel`. Those that do not hear it end the query when its time is over."""
        for actor in actors:
            task = asyncio.create_task(self._cancel(actor, number))
            self._cancels.add(task)
            task.add_done_callback(self._cancels.discard)

    async def _cancel(self, actor: str, number: int) -> None:
        with contextlib.suppress(Error):
            await self._runtime.around.call(actor, "cancel", number, seconds=limits.CLOSE_SECONDS)

    async def request(self, actor: str, request: TransferRequest, seconds: float) -> TransferReply | None:
        """As `ask`, for one step of an export or import; raises the actor's error."""
        if not self._runtime.streams:
            return await ray_actors.request(actor, request, seconds)
        reply = await (await self._connected(actor, seconds)).call(request, seconds)
        assert reply is None or isinstance(reply, TransferReply), "a transfer is answered by nothing else"
        return reply

    def start(self, actor: str, query: Query) -> asyncio.Future[Answer | Failure] | None:
        """What the actor answers, if there is a connection to it already."""
        connection = self._open.get(actor)
        return cast("asyncio.Future[Answer | Failure]", connection.start(query)) if connection else None

    def known(self, name: str) -> Route | None:
        """The newest route, with round trips as they were measured of late; None if it has to be asked for.

        Raises `NotAllowed` in a process that was forked, or has left.
        """
        if os.getpid() != self._process:
            raise NotAllowed(*(FORKED if self._process else LEFT))
        table = self._runtime.table
        known, routes = self._routes
        if known is not table:
            routes = {}  # of the old one nothing is kept
            self._routes = table, routes
        route = routes.get(name)
        if route is None and (entry := table.routes.get(name)) is not None:
            route = routes[name] = self._route(entry)
        return route

    async def route(self, name: str) -> Route:
        """The newest route known, with the round trips measured from here. Raises as `known`."""
        self.known(name)
        return self._route(await self._runtime.entry(name))

    def _route(self, entry: RouteEntry) -> Route:
        measured = [*self._round_trips.items()]  # at once: any thread may be here
        shortest_ms = {actor: min(several) for actor, several in measured}
        copies = candidates(entry, self._runtime.table.health, shortest_ms)
        return Route.ranked(entry.database_id, entry.primary.actor, copies, self._runtime.policy, self.region)

    def near(self, route: Route) -> NearCopy | None:
        """See `Directory.near`. It is looked for now and then until it is there. Another database may get its name.

        Now and then a read goes by a call all the same: else the database would seem to be used by nobody, and sleep.
        """
        key, now = (route.database_id, route.nearest[0]), boottime()
        rests_after = self._runtime.settings.hibernate_seconds
        if rests_after and now - self._called_at.setdefault(route.database_id, now) > rests_after / 4:
            self._called_at[route.database_id] = now
            return None
        until, copy = self._near.get(key, (0.0, None))
        if copy is not None and copy.lives:
            return copy
        if now < until:
            return None
        copy = self._find_near(*key)
        known = [*self._near.items()]  # at once: any thread may be here
        self._near = {one: found for one, found in known if now < found[0] or (found[1] and found[1].lives)}
        self._near[key] = now + limits.NEAR_SECONDS, copy
        return copy

    def _find_near(self, database_id: str, actor: str) -> NearCopy | None:
        """A replica of this region whose directory is on this node."""
        settings, entry = self._runtime.settings, self._runtime.known(database_id)
        if entry is None or Placement(actor, self.region) not in entry.replicas:
            return None
        directory = copy_directory(database_id, f"replica-{self.region}")
        return NearCopy.find(node_directory(settings.data_dir, settings.virtual) / directory)

    async def missed(self, name: str) -> None:
        """Tells the registry that nobody has answered for this database's primary, which may be asleep."""
        with contextlib.suppress(Error):
            await self._runtime.around.call(REGISTRY, "wake", name)
        await self._runtime.around.report_missing(name)

    async def close(self) -> None:
        """Ends all connections, once what is to be cancelled was. Nothing is asked any more."""
        self._process = 0
        await asyncio.gather(*self._cancels)
        for task in (*self._watches,):
            task.cancel()
        dials, self._dials = list(self._dials.values()), {}
        for dial in dials:
            dial.cancel()
        for found in await asyncio.gather(*dials, return_exceptions=True):
            if isinstance(found, Connection):
                await found.stop()
        for idle in self._idle.values():
            _close_all(idle)
        near, self._near = list(self._near.values()), {}
        for _, copy in near:
            if copy is not None:
                copy.close()

    async def _connected(self, actor: str, seconds: float) -> Connection:
        try:
            return await asyncio.wait_for(self.connection(actor), seconds)
        except (Unreachable, TimeoutError):
            self._measure(actor, None)
            raise Unreachable(actor, "the attempt to connect to this actor failed or timed out") from None

    async def connection(self, actor: str) -> Connection:
        """The connection to this actor, dialled if there is none; raises `Unreachable`."""
        dial = self._dials.get(actor)
        if dial is None or (dial.done() and actor not in self._open):
            dial = self._dials[actor] = asyncio.create_task(self._dial(actor))
            dial.add_done_callback(
                lambda task: task.cancelled() or task.exception()
            )  # its callers may have gone
        return await asyncio.shield(dial)

    async def _dial(self, actor: str) -> Connection:
        endpoint = await self._runtime.around.endpoint(actor)
        connection = await connect(
            self._identity, endpoint, answers_nothing, tls=self._tls, distance=self._distance
        )
        try:
            first_ms = 1000 * await connection.ping(limits.CONNECT_SECONDS)
        except Error as error:  # nothing was asked over it yet
            connection.close()
            raise Unreachable(
                actor, "the actor accepted the connection but did not respond to a ping"
            ) from error
        self._endpoints[actor], self._open[actor] = endpoint, connection
        connection.on_closed(lambda _: self._closed(actor, connection))
        self._measure(actor, None)
        self._measure(actor, first_ms)
        task = asyncio.create_task(watch(connection, partial(self._measure, actor)))
        self._watches.add(task)
        task.add_done_callback(self._watches.discard)
        return connection

    def _closed(self, actor: str, connection: Connection) -> None:
        if self._open.get(actor) is connection:
            del self._open[actor]
            self._dials.pop(actor, None)
            _close_all(self._idle.pop(actor, deque()))

    def _measure(self, actor: str, round_trip_ms: float | None) -> None:
        """One more round trip was measured; None: forget those before. The copies of all databases are ranked anew."""
        if round_trip_ms is None:
            self._round_trips.pop(actor, None)
        else:
            measured = self._round_trips.setdefault(actor, deque(maxlen=limits.ROUND_TRIP_SAMPLES))
            measured.append(round_trip_ms)
        self._routes = self._runtime.table, {}


async def watch(connection: Watched, measured: Callable[[float], None]) -> None:
    """Measures its round trip, ms, again and again, soon at first: one taken while everything starts says little.

    Ends a connection whose process has stopped while somebody waits for it: it stays open, but nobody is there.
    """
    pauses = (MEASURING.delay(taken, machine.here.random()) for taken in count())
    while connection.is_open:
        await asyncio.sleep(next(pauses))
        try:
            measured(1000 * await connection.ping(limits.MISSED_SECONDS))
        except Error:  # also that too much waits already: for whom, if nobody answers?
            if connection.waiting:
                connection.abort(f"the actor did not respond to a ping within {limits.MISSED_SECONDS:g} s")


def candidates(
    entry: RouteEntry, health: Mapping[str, Health], round_trips_ms: Mapping[str, float]
) -> tuple[Candidate, ...]:
    """Every copy as a routing policy sees it, the primary last. Who was never asked how he is counts as alive."""

    def candidate(one: Placement) -> Candidate:
        known = health.get(one.actor, Health())
        measured = round_trips_ms.get(one.actor)
        return Candidate(one.actor, one.region, measured, known.lag_ms, known.alive, one == entry.primary)

    return tuple(candidate(one) for one in (*entry.replicas, entry.primary))


def _close_all(idle: deque[BlockingConnection]) -> None:
    """Closes what no thread uses; another one may do the same."""
    with contextlib.suppress(IndexError):
        while True:
            idle.pop().close()
