"""How a client finds routes, follows their changes, and spares the registry."""

from __future__ import annotations

import asyncio

import cloudpickle
import pytest
from tests.support.virtual_loop import now
from tests.unit.routing_world import HOST, OTHER_HOST, World, database, in_world

from raylite.actors.routing.routing import Routing
from raylite.client.handles import open_database_handle
from raylite.gateway.databases import GatewayDatabaseManager
from raylite.policies.routing import Nearest
from raylite.protocol.catalogue import RoutingTable
from raylite.protocol.errors import DatabaseNotFound
from raylite.protocol.regions import Regions
from raylite.router.transport import routing_table
from raylite.router.transport.local_replicas import LocalReplicaReaders
from raylite.router.transport.replica_requests import on_demand_replica_region


async def using(world: World, *names: str) -> None:
    await world.add(*map(database, names))
    for name in names:
        open_database_handle(world.runtime, world.catalogue[name], "weur")
    await asyncio.sleep(3)
    world.calls.clear()
    world.routes_sent = 0


def host_of(world: World, name: str) -> str | None:
    route = world.runtime.routing_table_watcher.cached_route(name)
    return route and route.primary.process


def test_first_query_needs_no_lookup_after_open_and_one_shared_lookup_without() -> None:
    async def case(world: World) -> None:
        await world.add(database("opened"), database("other"))
        open_database_handle(world.runtime, world.catalogue["opened"], "weur")
        await world.query("opened")
        assert not world.calls["wake"]
        began = now()
        await asyncio.gather(*(world.query("other") for _ in range(10)))
        assert world.calls["wake"] == 1
        assert now() - began < 0.002
        with pytest.raises(DatabaseNotFound):
            await world.query("missing")

    in_world(case)


def test_queries_that_wait_for_a_late_registry_share_one_report():
    async def case(world):
        world.catalogue["shop"], world.registry_seconds = database("shop"), 5.0
        watcher = world.runtime.routing_table_watcher
        await asyncio.gather(*(watcher.report_unresponsive_primary("shop") for _ in range(50)))
        assert (world.calls["wake"], world.calls["report_missing_primary"]) == (1, 1)

    in_world(case)


def test_requests_to_a_gateway_share_the_lookup_of_a_late_registry():
    async def case(world):
        await world.add(database("shop"))
        gateway, world.registry_seconds = GatewayDatabaseManager(world.runtime, "weur"), 5.0
        assert {*await asyncio.gather(*map(gateway.look_up_database_id, ["shop"] * 50))} == {"id-shop"}
        assert world.calls["look_up"] == 1

        early = asyncio.create_task(gateway.look_up_database_id("new"))
        await asyncio.sleep(1)
        late = asyncio.gather(*map(gateway.look_up_database_id, ["new"] * 50))
        with pytest.raises(DatabaseNotFound):
            await early
        await world.add(database("new"))
        assert {*await late} == {"id-new"}, "the response to an earlier request may be out of date"
        assert world.calls["look_up"] == 3

    in_world(case)


def test_client_receives_only_changes_to_its_own_databases() -> None:
    async def case(world: World) -> None:
        await using(world, "a", "b", "c")
        for number in range(25):
            await world.add(database(f"t{number}"))
            await asyncio.sleep(0.04)
        assert not world.calls["watch"]
        await world.add(database("a", OTHER_HOST))
        await world.query("t0")
        await asyncio.sleep(1)
        assert (world.routes_sent, host_of(world, "a")) == (2, OTHER_HOST)

    in_world(case)


def test_change_in_a_lost_response_is_sent_again() -> None:
    async def case(world: World) -> None:
        await using(world, "shop")
        world.lose_response = True
        await world.publish(gone=("shop",))
        await asyncio.sleep(1)
        assert host_of(world, "shop") is None

    in_world(case)


def test_routing_actor_ignores_older_tables_and_changes_to_other_versions() -> None:
    async def case(world: World) -> None:
        await using(world, "shop")
        await world.routing.publish(RoutingTable(1, {}))
        await world.routing.publish(RoutingTable(4, {}, base_version=3, removed_databases=("shop",)))
        await asyncio.sleep(1)
        assert (await world.routing.routing_table_version(), host_of(world, "shop")) == (1, HOST)

    in_world(case)


def test_whole_table_in_parts_withdraws_routes_only_at_its_end():
    async def case(world):
        await using(world, "first", "second", "gone")
        await world.routing.publish(
            RoutingTable(2, {"first": database("first", OTHER_HOST).route}, has_more=True)
        )
        await asyncio.sleep(1)
        assert [host_of(world, one) for one in ("first", "second", "gone")] == [OTHER_HOST, HOST, HOST]
        await world.routing.publish(RoutingTable(3, {"second": database("second").route}, base_version=2))
        await asyncio.sleep(1)
        assert [host_of(world, one) for one in ("first", "second", "gone")] == [OTHER_HOST, HOST, None]

    in_world(case)


def test_many_changed_routes_reach_a_client_in_pages(monkeypatch):
    monkeypatch.setattr("raylite.protocol.routes.ROUTES_PER_MESSAGE", 2)
    names = [f"t{number}" for number in range(7)]

    async def case(world):
        await using(world, *names)
        await world.add(*(database(name, OTHER_HOST) for name in names))
        await asyncio.sleep(0.01)
        assert world.routes_sent == 2
        await asyncio.sleep(0.2)
        assert (world.routes_sent, {host_of(world, name) for name in names}) == (7, {OTHER_HOST})

    in_world(case)


def test_client_subscribes_again_at_a_new_routing_actor_which_keeps_the_policy() -> None:
    async def case(world: World) -> None:
        await using(world, "shop")
        await world.routing.stop()
        world.kept = cloudpickle.dumps(Nearest())
        world.routing, world.version = Routing(world), 0
        await asyncio.sleep(25)
        assert host_of(world, "shop") == HOST, "an actor without a table withdraws no route"
        assert world.runtime.routing_table_watcher.routing_policy.name == "Nearest"
        await world.add(database("shop", OTHER_HOST))
        await asyncio.sleep(0.1)
        assert host_of(world, "shop") == OTHER_HOST

    in_world(case)


def test_stale_table_does_not_overwrite_a_route_from_the_registry() -> None:
    async def case(world: World) -> None:
        await world.add(database("shop"))
        world.catalogue["shop"] = database("shop", OTHER_HOST)
        for _ in range(100):
            assert (await world.runtime.routing_table_watcher.get_route("shop")).primary.process == OTHER_HOST
            await asyncio.sleep(0.05)
        assert (world.calls["wake"], world.calls["look_up"]) == (1, 1)
        del world.catalogue["shop"]
        await world.publish(gone=("shop",))
        await asyncio.sleep(0.5)
        assert world.runtime.routing_table_watcher.route_records_by_name["shop"].route is None

    in_world(case)


def test_new_client_reaches_an_awake_database_without_the_registry() -> None:
    async def case(world: World) -> None:
        await world.add(database("shop"))
        world.down.add("registry")
        began = now()
        await world.query("shop")
        assert now() - began < 0.2

    in_world(case)


@pytest.mark.parametrize("sql", ["SELECT 1", "INSERT INTO t VALUES (1)"])
def test_query_for_a_hibernated_or_moved_database_is_sent_again_at_once(sql: str) -> None:
    async def case(world: World) -> None:
        names = [f"t{number}" for number in range(30)]
        await using(world, *names)
        world.asleep.update(names[1:])
        world.catalogue["t0"] = database("t0", OTHER_HOST)
        for name in names:
            began = now()
            await world.query(name, sql)
            assert now() - began < 0.002

    in_world(case)


@pytest.mark.slow
def test_failed_host_causes_few_registry_calls_and_queries_resume_promptly() -> None:
    async def case(world: World) -> None:
        names = [f"t{number}" for number in range(100)]
        await using(world, *names)
        world.down.add(HOST)
        queries = asyncio.gather(*map(world.query, names))
        await asyncio.sleep(9)
        assert world.calls["wake"] + world.calls["report_missing_primary"] <= 35
        world.down.clear()
        await asyncio.wait_for(queries, 0.55)

    in_world(case)


def test_routes_are_bounded_and_a_route_in_use_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routing_table, "MAX_CACHED_ROUTES_PER_CLIENT", 10)

    async def case(world: World) -> None:
        await using(world, "hot")
        for number in range(100):
            await world.add(database(f"t{number}"))
            await world.query(f"t{number}")
            assert world.caller.cached_route("hot") is not None
        assert len(world.runtime.routing_table_watcher.route_records_by_name) == 10
        await asyncio.sleep(1)
        sent = world.routes_sent
        await world.publish(gone=("t0",))
        await asyncio.sleep(1)
        assert world.routes_sent == sent

    in_world(case)


def test_session_reads_request_an_on_demand_replica_once() -> None:
    async def case(world: World) -> None:
        await world.add(database("shop", on_demand=("enam", "weur")))
        await world.query("shop")
        await world.query("shop", "SELECT 1", primary=True)
        await asyncio.sleep(0.1)
        assert not world.calls["start_replica"]
        for _ in range(5):
            await world.query("shop", "SELECT 1")
            await asyncio.sleep(0.1)
        assert world.calls["start_replica"] == 1

    in_world(case)


@pytest.mark.parametrize(("region", "wanted"), [("weur", "weur"), ("eeur", "weur"), ("wnam", ""), ("x", "")])
def test_region_without_a_replica_requests_only_a_nearer_one(region: str, wanted: str) -> None:
    assert (
        on_demand_replica_region(database("shop", on_demand=("apac", "weur")).route, region, Regions())
        == wanted
    )


def test_file_of_a_hosted_replica_is_never_opened(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        LocalReplicaReaders, "_open_replica_if_local", lambda *_: pytest.fail("searched for the file")
    )

    async def case(world: World) -> None:
        await world.add(database("shop", HOST, OTHER_HOST))
        await world.nearest("shop")
        await asyncio.sleep(1)
        route = await world.caller.get_route("shop")
        assert (route.actors_nearest_first[0], world.caller.local_replica_file(route)) == (
            "replica:shop:weur",
            None,
        )

    in_world(case)
