"""Starts a database's replicas, and finds out which of them clients can read."""

from __future__ import annotations

from raylite.client.admin.primaries import fetch_actor_statuses
from raylite.client.admin.registry_calls import look_up
from raylite.client.runtime import Runtime
from raylite.policies.routing import Nearest
from raylite.protocol.operations import ReplicaPositions, StartReplicas
from raylite.router.transport.route_cache import build_routing_candidates
from raylite.runtime.ports.registry import StartReplica


async def start_replicas(runtime: Runtime, operation: StartReplicas) -> ReplicaPositions:
    """Wake a database and start its on-demand replicas. Report on the replicas without waiting for them.

    A running replica is not enough. Clients avoid it until the routing actor has seen it respond.
    """
    entry = await look_up(runtime, operation)
    table = runtime.routing_table_watcher
    route = await table.get_route(entry.name)
    for region in entry.on_demand_regions:
        await runtime.actor_client.registry.perform(StartReplica(entry.name, region))
    record = table.route_records_by_name.get(entry.name)
    regions_by_actor = {
        one.actor: one.region
        for one in build_routing_candidates(
            route, record.health_by_actor if record else {}, {}, table.avoided_processes
        )
        if not one.primary and one.lag_ms is not None and Nearest().usable(one)
    }
    statuses = await fetch_actor_statuses([*regions_by_actor], runtime.actor_client.call)
    serving = {regions_by_actor[one.actor]: one.bookmark for one in statuses if one.state == "serving"}
    return ReplicaPositions({region: serving.get(region, "") for region in entry.replica_regions})
