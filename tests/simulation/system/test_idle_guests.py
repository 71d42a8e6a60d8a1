"""Hosted primaries without heartbeats, in hosts that the tests assign them to without the registry."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from tests.simulation.system.assigned_hosts import HOST, OTHER, World, hosted
from tests.simulation.system.helpers import until

from raylite.actors.core.on_demand import IDLE_LEADER_CHUNK_CACHE_BYTES
from raylite.actors.follower.log_store import LogStore
from raylite.actors.host import followers
from raylite.actors.primary import primary as primary_module
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.replica.replica import Replica
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.hosting import HostActorAssignments
from raylite.protocol.query import Answer, Failure, Mode, Query, Statement
from raylite.protocol.replication import messages as m
from raylite.protocol.system import (
    ReplicaConfig,
    follower_actor_name,
)
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.stream.codec import decode_wire_message, encode_wire_message


@pytest.mark.slow
def test_idle_primary_sends_nothing_and_is_not_missed() -> None:
    async def use(world: World) -> None:
        await world.rows("shop", "INSERT INTO t VALUES (zeroblob(200000))")
        await world.rest(2.0)
        primary = world.primary("shop")
        assert all(world.log(one, "shop").commit_position == primary.position for one in range(5))
        await asyncio.sleep(10)
        status = await world.call(HOST, "call_guest", "primary:shop", "status")
        await asyncio.sleep(1)
        assert (status.answering, status.problems) == (5, ())
        assert primary.replicator.is_idle
        assert (
            primary.replicator.state_machine.leader.chunk_window.size_bytes <= IDLE_LEADER_CHUNK_CACHE_BYTES
        )
        assert not world.seen
        assert primary.config.database_id not in world.reported
        await world.rows("shop")
        await asyncio.sleep(2)
        assert not world.seen
        assert len(await world.call(HOST, "call_guest", "primary:shop", "current_follower_names")) == 5

    hosted(use)


@pytest.mark.slow
def test_idle_primary_keeps_the_lease() -> None:
    async def use(world: World) -> None:
        for _ in range(10):
            await asyncio.sleep(0.5)
            assert world.primary("shop").replicator.state_machine.leader.holds_lease(world.system.loop.time())

    hosted(use)


def test_superseded_idle_primary_serves_no_stale_read() -> None:
    async def use(world: World) -> None:
        await world.rest(3.0)
        await world.open("shop", OTHER)
        await world.rows("shop", "INSERT INTO t VALUES (1)", OTHER)
        assert isinstance(await world.ask("shop", "SELECT n FROM t"), Failure)

    hosted(use)


@pytest.mark.slow
def test_returning_follower_resumes_only_the_databases_that_it_lacks(monkeypatch) -> None:
    # A registry that restarts with the node would let the unused sixth node replace it.
    monkeypatch.setattr(FollowerNodeMonitor, "find_empty_nodes", lambda *_: asyncio.sleep(0))

    async def use(world: World) -> None:
        await world.create("other")
        await world.rest(3.0)
        await world.rows("shop", "INSERT INTO t VALUES (0)")  # its fsync covers the other's commit position
        await world.rest(3.0)
        world.system.power_off("node-4")
        await world.rows("shop", "INSERT INTO t VALUES (1)")
        await world.rest()
        assert world.primary("shop").replicator.is_idle
        assert not (await world.call(HOST, "report", 0.0)).troubles
        assert (await world.call(HOST, "call_guest", "primary:other", "status")).answering == 4
        world.system.power_on("node-4")
        await until(lambda: world.seen, pause=0.2)
        await asyncio.sleep(3)
        assert world.log(4, "shop").commit_position == world.primary("shop").position
        assert {one.database_id for _, one in world.seen} == {world.configs["shop"].database_id}
        assert (await world.call(HOST, "call_guest", "primary:other", "status")).answering == 5

    hosted(use)


@pytest.mark.slow
def test_idle_primary_serves_after_all_followers_restarted() -> None:
    async def use(world: World) -> None:
        await world.rest(3.0)
        for number in range(5):
            world.system.kill(follower_actor_name(number))
        await world.rest(8.0)
        await world.rows("shop")
        await world.rows("shop", "INSERT INTO t VALUES (1)")

    hosted(use)


@pytest.mark.slow
def test_follower_that_lost_its_disk_rejoins_an_idle_primary() -> None:
    async def use(world: World) -> None:
        await world.rest(3.0)
        world.system.lose_disk("node-4")
        core = world.primary("shop").replicator.state_machine
        await until(
            lambda: (
                core.members != world.configs["shop"].members
                and not core.leader.is_rejoining_or_replacing_follower
            ),
            pause=0.2,
        )
        assert world.log(4, "shop").incarnation == core.members.current[4].incarnation

    hosted(use)


@pytest.mark.slow
def test_idle_primary_replaces_a_follower_that_is_gone() -> None:
    async def use(world: World) -> None:

        async def substitute(*_: object) -> str:
            return "follower:5"

        limits.FOLLOWER_GONE_SECONDS, followers.MISSING_LOG_CHECK_INTERVAL_SECONDS = 8.0, 5.0
        type(world.primary("shop").registry_client()).choose_replacement_follower = substitute
        await world.rest(3.0)
        world.system.power_off("node-4")
        core = world.primary("shop").replicator.state_machine
        await until(lambda: core.members.current[4].follower == "follower:5", pause=0.2)

    hosted(use)


@pytest.mark.slow
def test_hibernation_trims_and_a_wake_takes_two_round_trips() -> None:
    async def use(world: World) -> None:
        database_id = world.configs["shop"].database_id
        await world.rest(3.0)
        world.system.kill("follower:4")
        await world.rest(5.0)
        position = world.primary("shop").position
        assert await world.call(HOST, "call_guest", "primary:shop", "quiesce", database_id, 1.0, True)
        directory = world.primary("shop")._directory
        assert directory.read_file_metadata().applied_position == position
        await world.close("shop")
        await world.rest(3.0)
        assert all(world.log(one, "shop").base_position == position for one in range(5))
        await world.open("shop")
        assert sum(isinstance(one, m.EpochPromiseRequest) for _, one in world.seen) <= 5
        appends = [(name, one) for name, one in world.seen if isinstance(one, m.AppendRequest)]
        assert sum(bool(first.chunks) for first in dict(reversed(appends)).values()) >= 3

    hosted(use, cold=True)


@pytest.mark.slow
def test_settled_guest_that_is_not_closed_asks_for_a_restart() -> None:
    async def use(world: World) -> None:
        limits.RESTART_AFTER_QUIESCE_SECONDS = 2.0
        await world.rest(1.0)
        database_id = world.configs["shop"].database_id
        assert await world.call(HOST, "call_guest", "primary:shop", "quiesce", database_id, 0.5, False)
        await until(lambda: world.primary("shop") is None, pause=0.2)
        assert "did not finish" in world.system.crashes.pop()

    hosted(use)


@pytest.mark.slow
def test_replicas_do_not_miss_an_idle_primary_and_a_fenced_one_serves_nothing() -> None:
    async def use(world: World) -> None:
        system, database_id = world.system, world.configs["shop"].database_id
        endpoint, lookups, missed = PeerActorClient.endpoint, [], []

        async def locate(surroundings: PeerActorClient, actor: str) -> Any:
            if actor != "primary:shop":
                return await endpoint(surroundings, actor)
            lookups.append(actor)
            if world.primary("shop") is None:
                raise Unreachable(actor, "it is closed")
            return await surroundings.call_top_level_actor(HOST, "call_guest", actor, "endpoint")

        async def report_primary_missing(_: PeerActorClient, database: str) -> None:
            missed.append(database)

        PeerActorClient.endpoint, PeerActorClient.report_primary_missing = locate, report_primary_missing
        await world.call(OTHER, "status")
        host = system.actors[OTHER].service  # it may have bound the method before the patch
        host._socket_pool._look_up_endpoint = host.environment.actor_client.endpoint
        guest, own = (ReplicaConfig(database_id, "shop", one, f"replica-{one}") for one in ("enam", "weur"))
        await world.call(OTHER, "apply_guest_assignments", HostActorAssignments(50, (guest,)))
        await world.call(OTHER, "call_guest", "replica:shop:enam", "wait_until_started")
        replica = (
            system.actors[OTHER]
            .service.guest_supervisor._assigned_guests["replica:shop:enam"]
            .primary_or_replica
        )
        assert replica._database.is_open
        node = system.nodes["node-1"]
        system.begin(
            "own", lambda _, surroundings: Replica(own, system.settings_on(node), surroundings), node
        )
        await world.rest(2.0)
        await world.rows("shop", "INSERT INTO t VALUES (1)")
        await world.rest()
        assert replica.position == system.actors["own"].service.position == world.primary("shop").position
        assert world.primary("shop").replicator.is_idle
        assert not missed
        system.end("own")
        await world.close("shop")
        await asyncio.sleep(4)
        lookups.clear()
        await asyncio.sleep(4)
        assert len(lookups) <= 3
        assert not missed
        read = encode_wire_message(Query(database_id, Mode.RUN, (Statement("SELECT n FROM t"),), "", 9.0))
        assert isinstance(
            decode_wire_message(await world.call(OTHER, "call_guest", replica.name, "ask", read)), Answer
        )
        replica.fence()
        assert isinstance(
            decode_wire_message(await world.call(OTHER, "call_guest", replica.name, "ask", read)), Failure
        )
        await asyncio.gather(*(world.call(OTHER, "call_guest", replica.name, "stop") for _ in range(3)))

    hosted(use)


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0.0, 0.004, 1.0])
def test_guest_stops_at_any_moment_and_concurrently(seconds: float) -> None:
    async def use(world: World) -> None:
        await world.close("shop")
        await world.call(HOST, "apply_guest_assignments", HostActorAssignments(50, (world.configs["shop"],)))
        await asyncio.sleep(seconds)
        stops = [world.call(HOST, "call_guest", "primary:shop", "stop") for _ in range(3)]
        await asyncio.gather(*stops)
        began = world.system.loop.time()
        await world.open("shop", OTHER)
        await world.rows("shop", host=OTHER)
        assert world.system.loop.time() - began < 1.5

    hosted(use)


@pytest.mark.slow
@pytest.mark.parametrize("losing", [1, 5])
def test_primary_keeps_working_until_it_owes_nothing(losing: int) -> None:
    """Some followers lose their appends for a moment. No later query or connection wakes the primary."""

    async def use(world: World) -> None:
        await world.rest(3.0)
        receive, loop, primary = LogStore.receive_group, world.system.loop, world.primary("shop")
        deaf = [world.system.actors[follower_actor_name(one)].service._log_store for one in range(losing)]
        before, lost_until = primary.position, loop.time() + 0.2

        def lose(logs: LogStore, payload: Any) -> Any:
            if payload.appends and logs in deaf and loop.time() < lost_until:
                raise Unreachable("the follower", "the message is lost")
            return receive(logs, payload)

        LogStore.receive_group = lose
        await world.rows("shop", "INSERT INTO t VALUES (1)")
        await world.rest(3.0)
        assert primary.position != before
        assert all(world.log(one, "shop").commit_position == primary.position for one in range(5))
        assert primary.replicator.is_idle

    hosted(use)


@pytest.mark.slow
def test_superseded_idle_primary_stops_without_a_query_and_drops_its_replica() -> None:
    async def use(world: World) -> None:
        followers.MISSING_LOG_CHECK_INTERVAL_SECONDS = 4.0
        endpoint, hosts = PeerActorClient.endpoint, [HOST]

        async def locate(surroundings: PeerActorClient, actor: str) -> Any:
            if actor != "primary:shop":
                return await endpoint(surroundings, actor)
            return await surroundings.call_top_level_actor(hosts[-1], "call_guest", actor, "endpoint")

        PeerActorClient.endpoint = locate
        config = ReplicaConfig(world.configs["shop"].database_id, "shop", "weur", "replica-weur")
        system, node = world.system, world.system.nodes["node-1"]
        system.begin(
            "own", lambda _, surroundings: Replica(config, system.settings_on(node), surroundings), node
        )
        await world.rest(3.0)
        replica = system.actors["own"].service
        assert replica.position == world.primary("shop").position
        await world.open("shop", OTHER)
        hosts.append(OTHER)
        written = await world.rows("shop", "INSERT INTO t VALUES (1)", OTHER)
        await until(lambda: str(replica.position) == written.bookmark, pause=0.2)
        assert world.primary("shop") is None

    hosted(use)


@pytest.mark.slow
def test_guest_that_has_not_opened_does_not_hibernate() -> None:
    """Its predecessor's last writes are only on the followers."""

    async def use(world: World) -> None:
        async def replay(*_: object, **__: object) -> Any:
            raise Unreachable("the log", "it cannot be read")

        await world.close("shop")
        primary_module.recover_own_or_replica_file = replay
        await world.open("shop")
        await world.rest(1.0)
        database_id = world.configs["shop"].database_id
        assert (
            await world.call(HOST, "call_guest", "primary:shop", "quiesce", database_id, 0.25, True) is None
        )

    hosted(use, cold=True)
