"""Each database's copies, ranked by the routing policy for one client region."""

from __future__ import annotations

from collections.abc import Mapping

from raylite.policies.catalogue import Placement, RouteEntry, RoutingTable
from raylite.policies.freshness import Health
from raylite.policies.routing import Candidate
from raylite.router.client.latency import RoundTrips
from raylite.router.client.routing_table import RoutingTableWatcher
from raylite.router.query.ports import Route


class RouteCache:
    """Ranked routes by database name. A new routing table or round-trip sample empties the cache."""

    def __init__(self, routing: RoutingTableWatcher, region: str) -> None:
        self._routing, self._region = routing, region
        self._routes: tuple[RoutingTable, dict[str, Route]] = routing.table, {}
        self.round_trips = RoundTrips(self._invalidate)

    def get(self, name: str) -> Route | None:
        """Return the route, or None if the routing table has none. Any thread may call this."""
        table = self._routing.table
        known, routes = self._routes
        if known is not table:
            routes = {}
            self._routes = table, routes
        route = routes.get(name)
        if route is None and (entry := table.routes.get(name)) is not None:
            route = routes[name] = self._rank(entry)
        return route

    async def fetch(self, name: str) -> Route:
        """Return the route, and wake the database if necessary. Raise as `RoutingTableWatcher.entry`."""
        return self._rank(await self._routing.entry(name))

    def _rank(self, entry: RouteEntry) -> Route:
        copies = candidates(entry, self._routing.table.health, self.round_trips.shortest_ms())
        return Route.ranked(
            entry.database_id, entry.primary.actor, copies, self._routing.policy, self._region
        )

    def _invalidate(self) -> None:
        self._routes = self._routing.table, {}


def candidates(
    entry: RouteEntry, health: Mapping[str, Health], round_trips_ms: Mapping[str, float]
) -> tuple[Candidate, ...]:
    """List the copies for a routing policy, primary last. A copy without a health report counts as alive."""

    def candidate(one: Placement) -> Candidate:
        known = health.get(one.actor, Health())
        measured = round_trips_ms.get(one.actor)
        return Candidate(one.actor, one.region, measured, known.lag_ms, known.alive, one == entry.primary)

    return tuple(candidate(one) for one in (*entry.replicas, entry.primary))
