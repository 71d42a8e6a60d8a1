"""Clients avoid copies that are dead or far behind, and the routing actor polls processes instead of guests."""

from __future__ import annotations

import asyncio

import msgspec
import pytest
from tests.unit.routing_world import HOST, OTHER_HOST, World, database, in_world

from raylite.actors.routing.health import HealthMonitor
from raylite.policies.freshness import CommitTimeSamples
from raylite.protocol import limits
from raylite.runtime.ports.rpc import ACTOR_NOT_RUNNING_REASON

PRIMARY, REPLICA = "primary:shop", "replica:shop:weur"


async def serving(world: World, primary: str, replica: str) -> None:
    await world.add(database("shop", primary, replica))
    await world.nearest("shop")
    await asyncio.sleep(3)
    assert await world.nearest("shop") == REPLICA


@pytest.mark.parametrize("primary", ["", HOST])
@pytest.mark.parametrize("replica", ["", HOST, OTHER_HOST])
def test_replica_that_stops_following_loses_its_clients_until_it_catches_up(
    primary: str, replica: str
) -> None:
    async def case(world: World) -> None:
        await serving(world, primary, replica)
        world.positions[PRIMARY] = "0002"
        await asyncio.sleep(4)
        assert await world.nearest("shop") == REPLICA
        await asyncio.sleep(5)
        assert await world.nearest("shop") == PRIMARY
        world.positions[REPLICA] = "0002"
        await asyncio.sleep(2.5)
        assert await world.nearest("shop") == REPLICA

    in_world(case)


def test_silent_dedicated_replica_is_avoided_until_it_responds() -> None:
    async def case(world: World) -> None:
        await serving(world, "", "")
        world.down |= {REPLICA}
        await asyncio.sleep(limits.HEALTH_POLL_SECONDS)
        assert await world.nearest("shop") == PRIMARY
        world.down.clear()
        await asyncio.sleep(limits.HEALTH_POLL_SECONDS)
        assert await world.nearest("shop") == REPLICA

    in_world(case)


@pytest.mark.parametrize(("reason", "first"), [(ACTOR_NOT_RUNNING_REASON, REPLICA), ("no response", PRIMARY)])
def test_only_a_process_that_has_yet_to_start_has_until_the_second_poll(reason: str, first: str) -> None:
    async def case(world: World) -> None:
        world.down, world.reason = {REPLICA}, reason
        await world.add(database("shop", "", ""))
        await world.nearest("shop")
        await asyncio.sleep(0.5)
        assert await world.nearest("shop") == first
        await asyncio.sleep(limits.HEALTH_POLL_SECONDS)
        assert await world.nearest("shop") == PRIMARY

    in_world(case)


def test_silent_dedicated_process_disturbs_no_connection_and_no_other_route() -> None:
    async def case(world: World) -> None:
        await serving(world, "", "")
        departed: list[str] = []
        changed: list[str | None] = []
        world.runtime.routing_table_watcher.departure_listeners.append(departed.append)
        world.runtime.routing_table_watcher.route_change_listeners.append(changed.append)
        for down in ({PRIMARY}, set()):
            world.down = down
            await asyncio.sleep(2 * limits.HEALTH_POLL_SECONDS)
        assert (changed, departed) == (["shop", "shop"], [])

    in_world(case)


def test_slow_dedicated_processes_are_polled_a_few_at_a_time_and_delay_no_host() -> None:
    async def case(world: World) -> None:
        world.poll_seconds = 1.0
        await world.add(*(database(f"t{number}", "") for number in range(50)), database("shop", HOST))
        await asyncio.sleep(0.5)
        assert world.calls["poll_changed_log_positions"] == limits.CONCURRENT_HEALTH_POLLS + 1

    in_world(case)


def test_late_bookmark_of_a_deleted_namesake_causes_no_lag() -> None:
    async def case(world: World) -> None:
        world.poll_seconds = 1.0
        await world.add(entry := database("shop", "", ""))
        world.positions[PRIMARY] = "0009"
        await asyncio.sleep(0.5)
        await world.add(msgspec.structs.replace(entry, database_id="namesake"))
        await world.nearest("shop")
        await asyncio.sleep(20)
        assert await world.nearest("shop") == REPLICA

    in_world(case)


def test_replica_of_a_silent_primary_keeps_serving() -> None:
    async def case(world: World) -> None:
        await serving(world, "", "")
        world.down.add(PRIMARY)
        await asyncio.sleep(60)
        assert await world.nearest("shop") == REPLICA

    in_world(case)


def test_silent_host_costs_no_update_per_guest() -> None:
    async def case(world: World) -> None:
        await serving(world, HOST, OTHER_HOST)
        sent = world.routes_sent
        world.down.add(OTHER_HOST)
        await asyncio.sleep(20)
        assert await world.nearest("shop") == PRIMARY
        world.down.clear()
        await asyncio.sleep(2.5)
        assert await world.nearest("shop") == REPLICA
        assert world.routes_sent == sent

    in_world(case)


@pytest.mark.parametrize("hosts", [(HOST, OTHER_HOST), ("", "")])
def test_replica_is_tried_at_once_and_avoided_if_it_starts_slowly(hosts: tuple[str, str]) -> None:
    async def case(world: World) -> None:
        await world.add(database("shop", *hosts))
        world.positions[REPLICA] = ""
        await asyncio.sleep(0.2)
        assert await world.nearest("shop") == REPLICA
        await asyncio.sleep(limits.HEALTH_POLL_SECONDS)
        assert await world.nearest("shop") == PRIMARY
        world.positions[REPLICA] = "0001"
        await asyncio.sleep(limits.HEALTH_POLL_SECONDS)
        assert await world.nearest("shop") == REPLICA

    in_world(case)


def test_primary_that_is_opening_counts_as_alive_until_the_next_poll() -> None:
    async def case(world: World) -> None:
        await world.add(database("shop", "", ""))
        world.positions[PRIMARY] = ""
        health = world.routing._health_monitor.health_by_actor
        await asyncio.sleep(0.2)
        assert health[PRIMARY].alive
        await asyncio.sleep(limits.HEALTH_POLL_SECONDS)
        assert not health[PRIMARY].alive

    in_world(case)


def test_idle_guests_cost_one_call_per_host_and_round(monkeypatch: pytest.MonkeyPatch) -> None:
    async def case(world: World) -> None:
        await world.add(*(database(f"t{number}", HOST, OTHER_HOST) for number in range(200)))
        await asyncio.sleep(10)
        world.calls.clear()
        evaluated: list[object] = []
        monkeypatch.setattr(CommitTimeSamples, "lag_ms", lambda *arguments: evaluated.append(arguments))
        await asyncio.sleep(5 * limits.HEALTH_POLL_SECONDS)
        assert world.calls["poll_changed_log_positions"] <= 10
        assert (world.calls["status"], evaluated) == (0, [])

    in_world(case)


def test_forgotten_database_leaves_no_health_behind() -> None:
    async def case(world: World) -> None:
        await world.add(entry := database("shop", "", OTHER_HOST))
        watch = HealthMonitor(world.actor_client, lambda _: None, lambda: None)
        watch.watch_actors_in_route(entry.route)
        task = asyncio.create_task(watch.run())
        await asyncio.sleep(3)
        assert watch.health_by_actor
        watch.forget_database("shop")
        await asyncio.sleep(3)
        assert not watch.health_by_actor
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    in_world(case)
