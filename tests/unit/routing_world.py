"""The real routing actor and a real client on virtual time, around a scripted registry and scripted hosts."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
from tests.support.registry import request_name
from tests.support.virtual_loop import run

from raylite.actors.routing.routing import Routing
from raylite.client.runtime import Runtime
from raylite.protocol.catalogue import DatabaseEntry, RoutingTable
from raylite.protocol.errors import DatabaseNotFound, Unreachable
from raylite.protocol.hosting import HostedActorBookmarkChanges
from raylite.protocol.query import Answer, Mode, Query, Statement
from raylite.protocol.quorum import Members
from raylite.protocol.regions import Regions
from raylite.protocol.routes import replicas_and_primary
from raylite.protocol.system import Settings
from raylite.router.query.router import Router
from raylite.runtime.ports.peers import PeerActorClient

HOST, OTHER_HOST = "host:enam:0", "host:weur:0"


def database(
    name: str, host: str = HOST, replica: str | None = None, on_demand: tuple[str, ...] = ()
) -> DatabaseEntry:
    """Return a database in enam. `replica` is the host of a replica in weur."""
    hosts = {f"primary:{name}": host, f"replica:{name}:weur": replica or ""}
    regions = (*on_demand, *(() if replica is None else ("weur",)))
    return DatabaseEntry(
        f"id-{name}",
        name,
        Members(()),
        "enam",
        regions,
        "auto",
        0,
        hosts_by_actor={actor: host for actor, host in hosts.items() if host},
        on_demand_regions=on_demand,
    )


class World:
    """Counts calls by method. Actors in `down` do not respond, and databases in `asleep` refuse queries."""

    def __init__(self) -> None:
        self.catalogue: dict[str, DatabaseEntry] = {}
        self.positions: dict[str, str] = {}
        self.asleep, self.down = set[str](), set[str]()
        self.calls = Counter[str]()
        self.registry_seconds, self.poll_seconds, self.reason = 0.001, 0.0, "no response"
        self.routes_sent, self.version, self.kept, self.lose_response = 0, 0, b"", False
        self._told: dict[str, dict[str, str]] = {}
        self.actor_client = PeerActorClient(self.call_process)
        self.routing = Routing(self)
        self.runtime = Runtime(Settings("system", "", b"", Regions()), peers=self.actor_client)
        self.caller = self.runtime.transport_for_region("weur")

    async def publish(self, *entries: DatabaseEntry, gone: tuple[str, ...] = ()) -> None:
        self.version += 1
        routes = {one.name: one.route for one in entries}
        await self.routing.publish(
            RoutingTable(self.version, routes, base_version=self.version - 1, removed_databases=gone)
        )

    async def add(self, *entries: DatabaseEntry) -> None:
        for one in entries:
            self.catalogue[one.name] = one
            self.positions |= {copy.actor: "0001" for copy in replicas_and_primary(one.route)}
        await self.publish(*entries)

    async def query(self, name: str, sql: str = "INSERT INTO t VALUES (1)", *, primary: bool = False) -> None:
        query = Query(f"id-{name}", Mode.RUN, (Statement(sql),), "", 30.0, primary=primary)
        await Router(name, "weur", self, self.caller).run_query(query)

    async def nearest(self, name: str) -> str:
        return (await self.caller.get_route(name)).actors_nearest_first[0]

    # Transport

    def send_if_connected(self, actor: str, query: Query) -> None:
        return None

    async def send_query(self, actor: str, query: Query, seconds: float) -> Answer:
        name, host = actor.split(":")[1], self.actor_client.cached_process_of(actor)
        if name in self.asleep or host in self.down or host != self.catalogue[name].process_of(actor):
            raise Unreachable(actor, "refused")
        return Answer([], "", actor, "enam", True, False)

    # The cluster

    async def call_process(self, actor: str, method: str, *arguments: Any, seconds: float = 0.0) -> Any:
        if actor == "standby":
            raise Unreachable(actor, "there is none")
        if method == "perform":
            method, arguments = request_name(method, arguments), msgspec.structs.astuple(arguments[0])
        self.calls[method] += 1
        await asyncio.sleep(self.registry_seconds if actor == "registry" else 0.001)
        if actor in self.down:
            raise Unreachable(actor, self.reason)
        if actor == "routing":
            result = await getattr(self.routing, method)(*arguments)
            if method == "watch":
                self.routes_sent += len(result.routes)
                if self.lose_response or actor in self.down:
                    self.lose_response = False
                    raise Unreachable(actor, "no response")
            return result
        if method == "poll_changed_log_positions":
            report = self._bookmarks(actor, arguments[1])
            await asyncio.sleep(self.poll_seconds)
            return report
        if method in ("wake", "look_up"):
            if arguments[0] not in self.catalogue:
                raise DatabaseNotFound(arguments[0])
            if method == "wake":
                self.asleep.discard(arguments[0])
            return self.catalogue[arguments[0]]
        return None

    def _bookmarks(self, host: str, version: int) -> HostedActorBookmarkChanges:
        hosts = (pair for one in self.catalogue.values() for pair in one.processes_by_actor.items())
        now = {actor: self.positions.get(actor, "") for actor, where in hosts if where == host}
        before, self._told[host] = self._told.get(host, {}) if version else {}, now
        return HostedActorBookmarkChanges(
            "source", version + 1, {k: v for k, v in now.items() if before.get(k) != v}
        )

    async def store_routing_policy(self, policy: bytes) -> None:
        self.kept = policy

    async def load_routing_policy(self) -> bytes:
        return self.kept

    def crash_and_restart_actor(self, error: BaseException) -> None:
        raise error


def in_world(case: Callable[[World], Awaitable[None]]) -> None:
    """Run a case after the client's first poll."""

    async def main() -> None:
        world = World()
        try:
            await asyncio.sleep(0.1)
            await case(world)
        finally:
            await world.runtime.close()
            await world.routing.stop()

    run(main())
