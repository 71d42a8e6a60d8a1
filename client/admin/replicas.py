"""Starts a database's replicas, and finds out which of them clients can read."""

from __future__ import annotations

from raylite.client.admin.primaries import fetch_actor_statuses
from raylite.client.runtime import Runtime
from raylite.policies.routing import Nearest
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.operations import ReplicaPositions
from raylite.router.transport.route_cache import build_routing_candidates


async def start_replicas(runtime: Runtime, entry: DatabaseEntry) -> ReplicaPositions:
    """Wake a database and start its on-demand replicas. Report on the replicas without waiting for them.

    A running replica is not enough. Clients avoid it until the routing actor has seen it respond.
    """
    table = runtime.routing_table_watcher
    route = await table.get_route(entry.name)
    registry = runtime.actor_client.registry_proxy()
    for region in entry.on_demand_regions:
        await registry.start_replica_in_region(entry.name, region)
    record = table.route_records_by_name.get(entry.name)
    regions_by_actor = {
        one.actor: one.region
        for one in build_routing_candidates(
            route, record.health_by_actor if record else {}, {}, table.unresponsive_hosts
        )
        if not one.primary and one.lag_ms is not None and Nearest().usable(one)
    }
    statuses = await fetch_actor_statuses([*regions_by_actor], runtime.actor_client.call)
    serving = {regions_by_actor[one.actor]: one.bookmark for one in statuses if one.state == "serving"}
    return ReplicaPositions({region: serving.get(region, "") for region in entry.replica_regions})
