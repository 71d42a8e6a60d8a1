"""Each database's primary and replicas, ranked by the routing policy for one client region."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from raylite.policies.placement.hosts import effective_placement_mode
from raylite.policies.routing import Candidate
from raylite.protocol.catalogue import ActorPlacement, RouteEntry
from raylite.protocol.config import Config
from raylite.protocol.hosting import PlacementMode
from raylite.protocol.regions import Regions
from raylite.protocol.routes import replicas_and_primary
from raylite.protocol.status import ActorHealth
from raylite.router.query.ports import DatabaseRoute
from raylite.router.transport.latency import RoundTripSamples
from raylite.router.transport.replica_requests import on_demand_replica_region
from raylite.router.transport.routing_table import RoutingTableWatcher


class RouteCache:
    """A cache of routes whose actors are ranked by the routing policy for one client region.

    A route is ranked for its first session read, and again after its record or the policy has changed. Round
    trips change every few seconds, and affect only the routes with replicas.

    Attributes:
        ranked_routes_by_database: The ranked routes by database name. Any thread may look one up, and call
            `rank_and_cache_route` if it is missing.
    """

    def __init__(self, routing: RoutingTableWatcher, region: str, regions: Regions, config: Config) -> None:
        self._config = config
        self._routing_table = routing
        self._client_region = region
        self._latencies = regions
        self.ranked_routes_by_database: dict[str, DatabaseRoute] = {}
        self._names_with_replicas: set[str] = set()
        self._invalidation_count = 0
        self._round_trips_ms: list[Mapping[str, float]] = []
        self.round_trip_samples = RoundTripSamples(self._on_round_trip_change)
        routing.route_change_listeners.append(self._invalidate)

    def rank_and_cache_route(self, name: str) -> DatabaseRoute | None:
        """Build, cache and return a database's route. The routing policy runs when a read first needs the order.

        Return None if no route is known, or if the registry and the routing actor disagree about it. Any thread may
        call this.
        """
        changes = self._invalidation_count
        record = self._routing_table.route_records_by_name.get(name)
        if record is None or record.routing_actor_contradicts_registry or (entry := record.route) is None:
            return None
        record.is_recently_used = True
        ranked = self.ranked_routes_by_database
        route = ranked[name] = self._build_ranked_route(entry, record.health_by_actor)
        if entry.replicas:
            self._names_with_replicas.add(name)
        if changes != self._invalidation_count:
            # The event loop may have invalidated the route before it was stored.
            ranked.pop(name, None)
        return route

    async def fetch_ranked_route(self, name: str) -> DatabaseRoute:
        """Return a database's ranked route, and wake the database if it is hibernating.

        Raise the same errors as `RoutingTableWatcher.get_route`.
        """
        entry = await self._routing_table.get_route(name)
        return (
            self.ranked_routes_by_database.get(name)
            or self.rank_and_cache_route(name)
            or self._build_ranked_route(entry, {})
        )

    def _build_ranked_route(self, entry: RouteEntry, health: Mapping[str, ActorHealth]) -> DatabaseRoute:
        routing = self._routing_table
        shortest_ms_by_actor = self._round_trips_ms
        if not shortest_ms_by_actor:
            shortest_ms_by_actor.append(self.round_trip_samples.shortest_ms_by_actor())
        copies = build_routing_candidates(entry, health, shortest_ms_by_actor[0], routing.avoided_processes)
        route = DatabaseRoute.from_candidate_actors(
            entry.database_id, entry.primary.actor, copies, routing.routing_policy, self._client_region
        )
        is_isolated = effective_placement_mode(entry.placement_mode, self._config) is PlacementMode.ISOLATED
        route.actors_with_private_files = tuple(
            one.actor for one in replicas_and_primary(entry) if is_isolated or one.is_hosted
        )
        route.on_demand_replica_region = on_demand_replica_region(entry, self._client_region, self._latencies)
        return route

    def _on_round_trip_change(self) -> None:
        self._round_trips_ms = []
        self._invalidation_count += 1
        while self._names_with_replicas:
            self.ranked_routes_by_database.pop(self._names_with_replicas.pop(), None)

    def _invalidate(self, name: str | None) -> None:
        self._invalidation_count += 1
        if name is None:
            self.ranked_routes_by_database = {}
        else:
            self._names_with_replicas.discard(name)
            self.ranked_routes_by_database.pop(name, None)


def build_routing_candidates(
    entry: RouteEntry,
    health: Mapping[str, ActorHealth],
    round_trips_ms: Mapping[str, float],
    avoided_processes: Collection[str] = (),
) -> tuple[Candidate, ...]:
    """Return the `Candidate` objects for a routing policy to rank: the replicas, and then the primary.

    Each gets the round-trip time of its process.
    """

    def candidate(one: ActorPlacement) -> Candidate:
        known = health.get(one.actor) or ActorHealth()
        measured = round_trips_ms.get(one.process, round_trips_ms.get(one.actor))
        alive = known.alive and one.process not in avoided_processes
        return Candidate(one.actor, one.region, measured, known.lag_ms, alive, one == entry.primary)

    return tuple(candidate(one) for one in replicas_and_primary(entry))
