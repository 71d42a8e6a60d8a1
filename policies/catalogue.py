"""What the registry knows of each database, and what routers are told of it."""

from __future__ import annotations

import msgspec

from raylite.policies.freshness import Health
from raylite.policies.quorum import Members
from raylite.policies.rebuilt import Rebuilt
from raylite.policies.system import primary_name, replica_name


class Fork(msgspec.Struct, frozen=True):
    """What a fork began as. parent: that database's name then; bookmark: its entry, as text; time_us: in that entry."""

    parent: str
    bookmark: str
    time_us: int


class Placement(msgspec.Struct, frozen=True):
    """Where a primary or replica runs. `host` is the host's name, or "" for a dedicated actor."""

    actor: str
    region: str
    host: str = ""


class RouteEntry(msgspec.Struct, frozen=True):
    """How to reach one database. `on_demand` lists the regions whose replicas start at the first session read."""

    database_id: str
    name: str
    primary: Placement
    replicas: tuple[Placement, ...]
    on_demand: tuple[str, ...] = ()


class DatabaseEntry(msgspec.Struct, frozen=True):
    """One database in the catalogue.

    members: first members of its relay, None while it is being made; region: of its primary; replicas: regions
    that have one; replication: "auto", "disabled" or a comma-separated list of regions; created_us: wall clock; fork:
    of what it is one, if it is; asleep: it has no actors until somebody asks for it; rebuilt: as what it was rebuilt
    last from cold storage alone, if it was. placement: the `PlacementMode` that was set for it; hosts: the host of each
    primary or replica that is a guest, by actor name; on_demand: those of `replicas` that have not started.
    """

    database_id: str
    name: str
    members: Members | None
    region: str
    replicas: tuple[str, ...]
    replication: str
    created_us: int
    fork: Fork | None = None
    asleep: bool = False
    rebuilt: Rebuilt | None = None
    placement: str = "auto"
    hosts: dict[str, str] = {}
    on_demand: tuple[str, ...] = ()

    @property
    def route(self) -> RouteEntry:
        """How to reach it while it is awake."""

        def placed(actor: str, region: str) -> Placement:
            return Placement(actor, region, self.hosts.get(actor, ""))

        started = (region for region in self.replicas if region not in self.on_demand)
        replicas = tuple(placed(replica_name(self.name, region), region) for region in started)
        primary = placed(primary_name(self.name), self.region)
        return RouteEntry(self.database_id, self.name, primary, replicas, self.on_demand)


class DatabasePage(msgspec.Struct, frozen=True):
    """Some databases in the order of their names. `total` counts all that match, on every page."""

    entries: tuple[DatabaseEntry, ...]
    total: int


class RoutingTable(msgspec.Struct, frozen=True):
    """Routes by name; a higher version replaces a lower one of the same source.

    source: the process of the routing actor that gives it out, "" from the registry; policy: a pickled routing policy,
    b"" for the default; health: of actors that were asked how they are, by name. since: of a change the version that it
    follows, 0 if these are all routes that there are; gone: names that have none any more.
    """

    version: int
    routes: dict[str, RouteEntry]
    policy: bytes = b""
    health: dict[str, Health] = {}
    source: str = ""
    since: int = 0
    gone: tuple[str, ...] = ()

    def followed_by(self, next_: RoutingTable) -> RoutingTable:
        """What the registry's next table makes of this one; this one itself if that is older, or follows another."""
        if next_.version <= self.version or next_.since not in (0, self.version):
            return self
        if not next_.since:
            return next_
        routes = {**self.routes, **next_.routes}
        for name in next_.gone:
            routes.pop(name, None)
        return RoutingTable(next_.version, routes)
