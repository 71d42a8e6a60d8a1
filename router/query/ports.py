"""The interfaces through which a router finds actors and sends queries to them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import msgspec

from raylite.policies.routing import Candidate, RoutingPolicy
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.features.transfer import TransferReply, TransferRequest
from raylite.protocol.query import Answer, Failure, Query, Rows

CLOSED_HANDLE_ERROR_ARGS = (
    "using a database handle that was closed by `raylite.shutdown()` or `ray.shutdown()`",
    "Connect again to get a new handle.",
)
"""The arguments of the `NotAllowed` error for using a database handle after a shutdown."""


@dataclass(slots=True)
class DatabaseRoute:
    """The actors that serve one database, for clients in one region.

    Attributes:
        database_id: The database's id.
        primary: The primary's actor.
        live_actors: The primary, and the replicas that are believed to respond. A replica that the policy leaves out
            still serves its open transactions.
        rank: Computes `actors_nearest_first`. Without it, `live_actors` has that order.
        actors_with_private_files: The actors whose database files no client may open. Those are the ones in a host, and
            all of an isolated database, because a client such as a gateway serves others too.
        on_demand_replica_region: The region of a nearer replica that a session read should start, or "".
    """

    database_id: str
    primary: str
    live_actors: list[str]
    rank: Callable[[], list[str]] | None = field(default=None, compare=False)
    actors_with_private_files: tuple[str, ...] = ()
    on_demand_replica_region: str = ""
    _order: list[str] | None = field(default=None, init=False, compare=False)

    @property
    def actors_nearest_first(self) -> list[str]:
        """The actors that can serve a read, best first. The list includes the primary.

        The first use runs the routing policy, so a query that only the primary may answer must not use this.
        """
        if self._order is None:
            self._order = self.rank() if self.rank else self.live_actors
        return self._order

    @property
    def forbids_in_process_reads(self) -> bool:
        """Whether only the nearest actor itself may open its database file."""
        return self.actors_nearest_first[0] in self.actors_with_private_files

    @classmethod
    def from_candidate_actors(
        cls, database_id: str, primary: str, copies: Sequence[Candidate], policy: RoutingPolicy, region: str
    ) -> DatabaseRoute:
        """Build a route from `copies`, a database's primary and replicas, which `policy` ranks for `region`.

        Ignore any actor that the policy returns but `copies` lacks. If the policy omits the primary, append it.
        """

        def rank() -> list[str]:
            names = {one.actor for one in copies}
            nearest = [one.actor for one in policy.rank(region, copies) if one.actor in names]
            return nearest if primary in nearest else [*nearest, primary]

        replicas = [one.actor for one in copies if one.alive and one.actor != primary]
        return cls(database_id, primary, [*replicas, primary], rank)


class QueryReply(msgspec.Struct, frozen=True):
    """The response to a query.

    Attributes:
        answer: The result, or the error that the actor reported.
        attempts: The number of times that the query was sent.
        round_trip_ms: The duration of all attempts together.
    """

    answer: Answer | Failure
    attempts: int
    round_trip_ms: float


class BlockingSocket(Protocol):
    """A connection that a thread has borrowed for one query. It raises the errors of `Transport.send_query`."""

    def send(self, query: Query, seconds: float) -> None:
        """Send the query within `seconds`."""

    def receive(self, seconds: float) -> Answer | Failure | None:
        """Return the response, or None if it has not arrived within `seconds`. A later call may still get it.

        A socket to a gateway waits until the query's deadline instead. The gateway watches the primary and hedges
        reads, so the event loop would have nothing to do meanwhile.
        """

    def release(self) -> None:
        """Give the connection back, or end it if the response is outstanding. Safe to repeat on any thread."""


class Transport(Protocol):
    """The interface through which a client sends a request to one primary or replica, without retries."""

    def send_if_connected(self, actor: str, query: Query) -> asyncio.Future[Answer | Failure] | None:
        """Send a query on an open connection, without creating a task or setting a timeout.

        Return a future for the response, or None if no connection is open.
        """

    async def send_query(self, actor: str, query: Query, seconds: float) -> Answer | Failure:
        """Send a query and return the response. An error that the actor reports is returned as a `Failure`.

        Raises:
            NoReply: The actor may have received the query.
            Error: Any other error means that the actor did not receive the query.
        """

    def borrow_blocking_socket(self, actor: str) -> BlockingSocket | None:
        """Lend a blocking socket to the actor. Return None if the event loop must send the query instead.

        Any thread that does not run an event loop may call this method.
        """

    async def region_of(self, actor: str, seconds: float) -> str:
        """Return the region in which an actor really runs. A gateway stands for the database's primary."""

    def cancel_query(self, actors: Sequence[str], number: int) -> None:
        """Ask these primary and replica actors to cancel the query whose id is `number`. Do not wait for them."""

    async def send_transfer_request(
        self, actor: str, request: TransferRequest, seconds: float
    ) -> TransferReply | None:
        """Send one request of an export or import, and return the response.

        Raise the actor's error, or an error of `send_query`.
        """


class InProcessReadResult(Protocol):
    """The rows that a client read directly from a replica's file on its node, without calling an actor."""

    @property
    def results(self) -> list[Rows]:
        """One result for each statement."""


class LocalReplicaFile(Protocol):
    """The database file of a replica on this node, which the client reads in its own process."""

    def read(self, query: Query, seen: Bookmark | None) -> tuple[InProcessReadResult, Bookmark] | None:
        """Run a read-only query on the file. Return its rows, and a bookmark at least as new as the data read.

        Return None if the query must go to an actor instead, for example because the file may be older
        than the bookmark `seen`.
        """


class RouteDirectory(Protocol):
    """Maps a database's name to its route, which lists the primary and replica actors that serve it."""

    def cached_route(self, name: str) -> DatabaseRoute | None:
        """Return the cached route, if any. The same object is returned until the route changes."""

    async def get_route(self, name: str) -> DatabaseRoute:
        """Return the cached route, or look it up. Raise `DatabaseNotFound` or `Unreachable` if there is none."""

    def local_replica_file(self, route: DatabaseRoute) -> LocalReplicaFile | None:
        """Return the nearest replica's file if this process can read it directly. Any thread may call this method."""

    async def wait_for_route_change(self, name: str, failed: DatabaseRoute | None, seconds: float) -> None:
        """Wait before retrying a database that did not respond on the route `failed`.

        Return after `seconds`, or as soon as the database has been woken or has a new route. Never raise.
        """

    def on_database_reachable_again(self, name: str) -> None:
        """Record that a database has responded to a query after earlier attempts failed."""

    def request_on_demand_replica(self, name: str, route: DatabaseRoute) -> None:
        """Ask the registry to start a read replica of the database in `route.on_demand_replica_region`.

        This does not wait for the replica. Any thread may call this method.
        """

    async def report_unresponsive_primary(self, name: str) -> None:
        """Tell the registry that the database's primary is not responding. Never raise."""
