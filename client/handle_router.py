"""The router of a database handle. It can be pickled, and it connects to the receiver's event loop on first use.

Unpickling must not wait for anything: Ray unpickles arguments under a lock that the replies to its calls also need.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

import msgspec

from raylite.client.lifecycle import join_system_of_unpickled_handle
from raylite.client.process import process
from raylite.client.regions import check_region_is_known, declared_region, default_region, process_region
from raylite.client.runtime import Runtime
from raylite.protocol.config import Config
from raylite.protocol.errors import NotAllowed
from raylite.protocol.features.transfer import TransferReply, TransferRequest
from raylite.protocol.query import Answer, Failure, Query
from raylite.router.query.ports import DatabaseRoute
from raylite.router.query.router import Router
from raylite.router.transport.caller import USED_AFTER_FORK_ERROR_ARGS, ClientTransport
from raylite.runtime.platform.executor import run_in_daemon_thread


class SystemReference(msgspec.Struct, frozen=True):
    """Identifies the raylite system that a pickled database handle belongs to.

    It holds no credentials, so the process that unpickles the handle needs its own access to the system.

    Attributes:
        system_id: The system's id.
        data_dir: The data directory, or "" for an in-process system, which other processes cannot join.
        config: The system's timeouts and limits.
        default_region: The region of a client whose node has no region label.
    """

    system_id: str
    data_dir: str
    config: Config
    default_region: str


class HandleRouter(Router):
    """The query router of a `Database` or `AsyncDatabase`. It can be pickled, and can move between event loops.

    After unpickling, and after its event loop has ended, it is detached: it has no connections. The next query
    attaches it to the connections of the running loop.

    Args:
        name: The database's name.
        system: The system that has the database.
        region: The client's region. The default is this process's region.
    """

    def __init__(self, name: str, system: SystemReference, region: str = "") -> None:
        detached = _AttachOnFirstUseTransport(self)
        super().__init__(
            name, region or process_region(system.default_region), detached, detached, system.config
        )
        self.system = system
        self.chosen_region = region
        self._runtime: Runtime | None = None

    @property
    def is_connected(self) -> bool:
        return process.is_connected

    def attach_to_runtime(self, runtime: Runtime) -> None:
        """Make the router send its queries through the connections of `runtime`, which belongs to one event loop."""
        self.region = self.chosen_region or process_region(self.system.default_region)
        self._runtime = runtime
        self._set_transport(runtime.transport_for_region(self.region))
        runtime.attached_routers.add(self)

    def detach(self) -> None:
        """Stop using the connections of an event loop that is ending."""
        self._runtime = None
        self._set_transport(_AttachOnFirstUseTransport(self))

    async def get_or_attach_runtime(self) -> Runtime:
        """Return the `Runtime` that holds this router's routing table and connections.

        A router without connections first joins its raylite system, and attaches to the running event loop.

        Raises:
            NotAllowed: This process cannot use the handle's system.
            Unreachable: The system is not running.
        """
        if self._runtime is not None:
            return self._runtime
        runtime = await client_runtime_for_system(self.system)
        if not self.chosen_region and (declared := declared_region()):
            await check_region_is_known(runtime.settings, declared)
        self.attach_to_runtime(runtime)
        return runtime

    def _set_transport(self, ports: ClientTransport | _AttachOnFirstUseTransport) -> None:
        """Replace the object that sends the router's queries and looks up routes, also for requests in progress."""
        self._transport = self._routing_state.transport = ports
        self._route_directory = self._routing_state.route_directory = ports


def attached_router(runtime: Runtime, name: str, region: str) -> HandleRouter:
    """Return a router that uses the connections of `runtime`, for a client in `region`."""
    settings = runtime.settings
    data_dir = "" if runtime.is_in_process_system else settings.data_dir
    system = SystemReference(settings.system_id, data_dir, settings.config, default_region(settings))
    router = HandleRouter(name, system, region)
    router.attach_to_runtime(runtime)
    return router


async def client_runtime_for_system(system: SystemReference) -> Runtime:
    """Return this event loop's connections to the raylite system that a database handle belongs to.

    Join that system if necessary, but never start a system.

    Raises:
        NotAllowed: This process was forked, uses another system, or does not run the handle's local system.
        Unreachable: The system is not running.
    """
    if process.is_forked:
        raise NotAllowed(*USED_AFTER_FORK_ERROR_ARGS)
    if system.data_dir and not process.is_connected:
        await run_in_daemon_thread(partial(join_system_of_unpickled_handle, system.data_dir))
    joined = process.settings
    if joined is not None and joined.system_id == system.system_id:
        return await process.runtime_for_running_loop(joined)
    if not system.data_dir:
        raise NotAllowed(
            "using a handle of a `raylite.local()` system in another process, or after that system has stopped,",
            "To share a database with Ray tasks or other processes, run raylite on Ray: omit `raylite.local()`.",
        )
    raise NotAllowed(
        f"using a handle of the raylite system in {system.data_dir} in a process that uses another system",
        "Connect to the database by name instead.",
    )


class _AttachOnFirstUseTransport:
    """A placeholder `Transport` and `RouteDirectory` for a router that has no connections, as after unpickling.

    The first request for a route or to an actor attaches the router to the running event loop's connections.
    """

    def __init__(self, router: HandleRouter) -> None:
        self._router = router

    async def _attach_and_get_transport(self) -> ClientTransport:
        return (await self._router.get_or_attach_runtime()).transport_for_region(self._router.region)

    async def get_route(self, name: str) -> DatabaseRoute:
        return await (await self._attach_and_get_transport()).get_route(name)

    async def send_query(self, actor: str, query: Query, seconds: float) -> Answer | Failure:
        return await (await self._attach_and_get_transport()).send_query(actor, query, seconds)

    async def send_transfer_request(
        self, actor: str, request: TransferRequest, seconds: float
    ) -> TransferReply | None:
        return await (await self._attach_and_get_transport()).send_transfer_request(actor, request, seconds)

    async def region_of(self, actor: str, seconds: float) -> str:
        return await (await self._attach_and_get_transport()).region_of(actor, seconds)

    async def wait_for_route_change(self, name: str, failed: DatabaseRoute | None, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def cached_route(self, name: str) -> None:
        """Return None, because a detached router has no cached route."""

    def local_replica_file(self, route: DatabaseRoute) -> None:
        """Return None, because a router without connections has no replica's SQLite file to read directly."""

    def send_if_connected(self, actor: str, query: Query) -> None:
        """Return None, because a detached router has no open connection."""

    def borrow_blocking_socket(self, actor: str) -> None:
        """Return None, because a detached router has no open connection."""

    def cancel_query(self, actors: Sequence[str], number: int) -> None:
        """Ignore the request to cancel a query, because there is no connection. The query stops at its timeout."""

    def on_database_reachable_again(self, name: str) -> None:
        """Ignore the notice that a database responded. A router without connections has no state to update."""

    def request_on_demand_replica(self, name: str, route: DatabaseRoute) -> None:
        """Ignore the request to start an on-demand replica. The next read in a session repeats the request."""

    async def report_unresponsive_primary(self, name: str) -> None:
        """Ignore that the primary did not respond. The next query reports the primary to the registry."""
