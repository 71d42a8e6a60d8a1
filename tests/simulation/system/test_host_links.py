"""The lease and the messages that the primaries of a host share."""

import asyncio

import pytest
from tests.simulation.system.assigned_hosts import HOST, OTHER, hosted
from tests.simulation.system.helpers import give_up

from raylite.actors.core.leader import Leader
from raylite.actors.core.on_demand import OnDemandHeartbeatLeader
from raylite.actors.primary import startup
from raylite.actors.primary.follower_link import MAX_GROUPED_BYTES
from raylite.protocol import limits
from raylite.protocol.query import Failure
from raylite.protocol.replication import messages as m

pytestmark = pytest.mark.slow

INSERT = "INSERT INTO t VALUES (1)"


def databases_seen(world):
    return {one.database_id for _, one in world.seen}


def test_concurrent_writes_share_messages_and_commit_positions_need_none():
    async def use(world):
        names = [f"tenant-{number}" for number in range(12)]
        for name in names:
            await world.create(name)
        await world.rest(3.0)
        await asyncio.gather(*(world.rows(name, INSERT) for name in names))
        await asyncio.sleep(1.5)
        assert len(world.seen) == 5 * len(names)
        assert len(world.groups) <= 5 * 4
        for name in names:
            assert all(
                world.log(one, name).commit_position == world.primary(name).position for one in range(5)
            )

    hosted(use)


def test_group_waits_for_the_writes_of_the_following_turns():
    async def use(world):
        await world.rest(3.0)
        link = world.system.service(HOST).process_context.host_links["follower:0"]
        at = world.primary("shop").position
        append = m.AppendRequest("0" * 32, "", 1, 1, "", at, [], at, at, 0)
        for counts, sizes in ([1, 0, 1, 1], [1, 2]), ([2, 0, 1, 1], [4]):
            for count in counts:
                for _ in range(count):
                    link.append(append, 0, lambda *_: None)
                await asyncio.sleep(0)
            await asyncio.sleep(0.5)
            assert [len(one.appends) for one in world.groups] == sizes
            await world.rest(0.1)

    hosted(use)


def test_requests_to_compact_leave_with_the_heartbeat():
    async def use(world):
        await world.rest(3.0)
        link = world.system.service(HOST).process_context.host_links["follower:0"]
        primary = world.primary("shop")
        in_flight = link.connection.pending_request_count
        primary.replicator.compact_follower_logs(primary.position)
        assert link.connection.pending_request_count == in_flight
        await asyncio.sleep(1.5)
        assert world.log(0, "shop").base_position == primary.position

    hosted(use, cold=True)


def test_lone_writes_wait_neither_for_a_group_nor_for_slow_followers():
    async def use(world):
        limits.GROUP_COMMIT_WAIT_SECONDS = 1.0
        await world.rest(3.0)
        for name in "follower:3", "follower:4":
            world.system.service(name)._log_store._fsync_and_send_replies = lambda: None
        began = world.system.loop.time()
        for _ in range(3):
            await world.rows("shop", INSERT)
        assert world.system.loop.time() - began < 0.5

    hosted(use)


def test_lone_write_costs_its_primary_one_tick():
    async def use(world):
        startup.are_followers_equally_near = lambda settings: True
        names = [f"tenant-{number}" for number in range(12)]
        for name in names:
            await world.create(name)
        await world.rest(3.0)
        ticks, tick = [], OnDemandHeartbeatLeader.tick
        OnDemandHeartbeatLeader.tick = lambda leader, now: ticks.append(leader) or tick(leader, now)
        for name in names:
            await world.rows(name, INSERT)
        await asyncio.sleep(1.0)
        assert len(ticks) == len(names)
        assert len(world.seen) == 5 * len(names)

    hosted(use)


def test_large_entries_stay_out_of_groups_and_in_order():
    async def use(world):
        mismatches, handle = [], Leader._on_log_mismatch
        await world.rest(3.0)
        Leader._on_log_mismatch = lambda *arguments: mismatches.append(arguments) or handle(*arguments)
        for _ in range(10):
            await world.rows("shop", INSERT)
            await world.rows("shop", f"INSERT INTO t VALUES (zeroblob({2 * MAX_GROUPED_BYTES}))")
        assert 0 < max(sum(map(len, one.appends[0].chunks)) for one in world.groups) < MAX_GROUPED_BYTES
        assert not mismatches

    hosted(use)


@pytest.mark.parametrize("is_planned", [True, False])
def test_neighbour_renews_once_after_a_takeover_and_not_after_a_move(is_planned):
    async def use(world):
        await world.create("other")
        await world.rest(3.0)
        if is_planned:
            await world.close("other")
        await world.open("other", OTHER)
        await world.rest(3.0)
        await world.rows("shop")
        assert (world.configs["shop"].database_id in databases_seen(world)) != is_planned
        await world.rest(5.0)
        await world.rows("shop")
        assert not world.seen

    hosted(use)


@pytest.mark.parametrize("event", ["deleted", "replaced", "discarded"])
def test_heartbeats_do_not_renew_the_lease_of_a_log_that_is_gone(event):
    async def use(world):
        await world.rest(3.0)
        config = world.configs["shop"]
        for one in config.members.current:
            if event == "discarded":
                give_up(world.system, one.follower, config.database_id)
            elif event == "deleted":
                await world.system.told(
                    world.peers, one.follower, m.DeleteDatabaseLogRequest(config.database_id)
                )
            else:
                request = m.CreateLogRequest(config.database_id, one.incarnation)
                await world.system.told(world.peers, one.follower, request)
        await world.rest(2.0)
        assert isinstance(await world.ask("shop", "SELECT n FROM t"), Failure)

    hosted(use)


def test_fault_in_one_guest_spares_the_others_in_its_group():
    async def use(world):
        await world.create("other")
        await world.rest(3.0)
        world.primary("other").replicator.state_machine.on_reply = lambda *_: 1 / 0
        host = world.system.actors[HOST].service
        failed, _ = await asyncio.gather(world.ask("other", INSERT), world.rows("shop", INSERT))
        assert isinstance(failed, Failure)
        assert "ZeroDivisionError" in world.system.crashes.pop()
        assert world.system.actors[HOST].service is host

    hosted(use)
