"""A driver of a local system: its databases as programs use them, over real connections."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from tests.support.local_system import LocalSystem

from raylite.actors.primary.primary import Primary
from raylite.client.database import AsyncDatabase
from raylite.policies.routing import Candidate, Nearest
from raylite.protocol import operations as ops
from raylite.protocol.catalogue import DatabaseInfo
from raylite.protocol.errors import NoReply, NotAllowed, Unreachable
from raylite.protocol.features.transfer import TransferReply, TransferRequest
from raylite.protocol.query import Answer, Failure, Query
from raylite.protocol.system import primary_actor_name
from raylite.router.query.ports import DatabaseRoute
from raylite.router.query.router import Router
from raylite.runtime.stream.connection import Connection
from raylite.runtime.stream.handshake import Identity
from raylite.runtime.stream.server import connect

PRIMARY = "primary:shop"


class Driver:
    """A `Transport`, `Directory` and `AdminOperations` of one region, for one database.

    lost: answers to these never arrive.
    stuck: these wait until nobody waits for them any more.
    """

    def __init__(
        self, system: LocalSystem, region: str = "weur", name: str = "shop", database_id: str = ""
    ) -> None:
        self._system, self._region, self._name = system, region, name
        self._id = database_id or system.database_id
        self._connections: dict[str, Connection] = {}
        self.lost: set[type] = set()
        self.stuck: set[type] = set()
        self.requests: list[tuple[str, str]] = []
        self._cancels: list[asyncio.Future[None]] = []

    def database(self) -> AsyncDatabase:
        return AsyncDatabase(Router(self._name, self._region, self, self), self._id, self)

    async def send(self, operation):
        """Implement `Admin`, as far as that is possible without a registry."""
        match operation:
            case ops.GetStatus():
                return DatabaseInfo(self._name, self._id, "enam", (), ())
            case ops.GetBookmark(time_us):
                return await self._primary().bookmark_at_time(self._id, time_us)
            case ops.Restore(bookmark):
                return await self._primary().restore(self._id, bookmark)
            case ops.Verify():
                return await self._primary().verify_cold_storage_restore(self._id)
            case ops.GetSpan():
                return await self._primary().time_travel_span(self._id)
        raise NotAllowed(f"{operation.rule.what} without a registry", "")

    def _primary(self) -> Primary:
        found = self._system.surroundings.services[primary_actor_name(self._name)]
        assert isinstance(found, Primary)
        return found

    def send_if_connected(self, actor: str, query: Query) -> asyncio.Future[Answer | Failure] | None:
        return asyncio.get_running_loop().create_task(self.send_query(actor, query, query.seconds))

    def borrow_blocking_socket(self, actor: str) -> None:
        """The event loop asks."""

    def cancel_query(self, actors: Sequence[str], number: int) -> None:
        for actor in actors:
            self._cancels.append(
                asyncio.ensure_future(self._system.surroundings.services[actor].cancel_query(number))
            )

    async def send_query(self, actor: str, query: Query, seconds: float) -> Answer | Failure:
        answer = await (await self._connection(actor)).request(query, seconds)
        assert isinstance(answer, Answer | Failure)
        return answer

    async def send_transfer_request(
        self, actor: str, request: TransferRequest, seconds: float
    ) -> TransferReply | None:
        self.requests.append((actor, type(request).__name__))
        if type(request) in self.stuck:
            await asyncio.sleep(seconds)
        connection = await self._connection(actor)
        reply = await connection.call(request, seconds)
        if type(request) in self.lost:
            raise NoReply(actor, "the test keeps it")
        assert reply is None or isinstance(reply, TransferReply)
        return reply

    async def get_route(self, name: str) -> DatabaseRoute:
        return self.cached_route(name)

    def cached_route(self, name: str) -> DatabaseRoute:
        primary = primary_actor_name(self._name)
        copies = [
            Candidate(one, one.rpartition(":")[2], primary=one == primary)
            for one in self._system.surroundings.services
            if one == primary or one.startswith(f"replica:{self._name}:")
        ]
        policy = Nearest(self._system.settings.regions)
        return DatabaseRoute.from_candidate_actors(self._id, primary, copies, policy, self._region)

    def local_replica_file(self, route: DatabaseRoute) -> None:
        """There is no copy on this node."""

    async def wait_for_route_change(self, name: str, failed: DatabaseRoute | None, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def on_database_reachable_again(self, name: str) -> None:
        """Lookups have no budget here."""

    def request_on_demand_replica(self, name: str, route: DatabaseRoute) -> None:
        """No replica starts on demand here."""

    async def report_unresponsive_primary(self, name: str) -> None:
        """Nobody replaces anything here."""

    async def close(self) -> None:
        for one in self._connections.values():
            await one.stop()

    async def _connection(self, actor: str) -> Connection:
        held = self._connections.get(actor)
        if held is None or not held.is_open:
            try:
                endpoint = await self._system.surroundings.endpoint(actor)
                held = await connect(
                    Identity("driver", "weur", self._system.settings.connection_auth_key), endpoint, _nothing
                )
            except OSError as error:
                raise Unreachable(actor, str(error)) from error
            self._connections[actor] = held
        return held


def _nothing(connection: Connection, payload: object) -> None:
    return None
