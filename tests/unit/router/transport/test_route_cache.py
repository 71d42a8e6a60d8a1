from types import SimpleNamespace

import pytest

from raylite.protocol.catalogue import ActorPlacement, RouteEntry
from raylite.protocol.config import Config
from raylite.router.transport.route_cache import RouteCache


class Fastest:
    def rank(self, region, copies):
        return sorted(copies, key=lambda one: one.round_trip_ms or 100.0)


def record(name, *replicas):
    route = RouteEntry(name, name, ActorPlacement(f"primary:{name}", "enam", "host:0"), replicas)
    return SimpleNamespace(route=route, routing_actor_contradicts_registry=False, health_by_actor={})


def test_new_round_trip_ranks_again_only_the_routes_with_replicas():
    records = {
        "alone": record("alone"),
        "shop": record("shop", ActorPlacement("replica:shop", "enam", "host:1")),
    }
    table = SimpleNamespace(
        route_change_listeners=[],
        route_records_by_name=records,
        avoided_processes=(),
        routing_policy=Fastest(),
    )
    cache = RouteCache(table, "enam", None, Config())
    alone = cache.rank_and_cache_route("alone")
    cache.rank_and_cache_route("shop")
    for host, ms, nearest in ("host:0", 5.0, "primary:shop"), ("host:1", 1.0, "replica:shop"):
        cache.round_trip_samples.record_round_trip(host, ms)
        assert cache.ranked_routes_by_database == {"alone": alone}
        assert cache.rank_and_cache_route("shop").actors_nearest_first[0] == nearest


@pytest.mark.parametrize(
    ("own", "default", "is_forbidden"),
    [("isolated", "auto", True), ("auto", "isolated", True), ("dedicated", "isolated", False)],
)
def test_sql_of_an_isolated_database_does_not_run_in_the_client(own, default, is_forbidden):
    shop = record("shop")
    shop.route = RouteEntry(
        "shop", "shop", ActorPlacement("primary:shop", "enam", "primary:shop"), (), placement_mode=own
    )
    table = SimpleNamespace(
        route_change_listeners=[],
        route_records_by_name={"shop": shop},
        avoided_processes=(),
        routing_policy=Fastest(),
    )
    cache = RouteCache(table, "enam", None, Config(placement=default))
    assert cache.rank_and_cache_route("shop").forbids_in_process_reads == is_forbidden
