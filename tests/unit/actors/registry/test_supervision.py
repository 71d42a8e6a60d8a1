"""A failed actor is restarted once, and a working one is left alone. New nodes are scanned once."""

from __future__ import annotations

import asyncio
from unittest import mock

import msgspec
import pytest
from tests.support.cluster_world import FakeCluster
from tests.support.virtual_loop import now, run
from tests.unit.actors.registry.supervised import (
    CUT_OFF,
    ENTRY,
    FIVE,
    LOST,
    MEMBERS,
    PRIMARY,
    REPLICA,
    SITES,
    in_world,
)

from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.supervision import liveness
from raylite.actors.registry.supervision.registry_failure import detect_registry_failure
from raylite.policies.failover import NodeReport
from raylite.protocol import limits
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.health import Fault, Trouble
from raylite.protocol.hosting import ProcessReport
from raylite.protocol.quorum import Member
from raylite.protocol.replication import messages as m
from raylite.protocol.system import Node
from raylite.runtime.ports.cluster import ActorProcessState

RESTARTS = {
    PRIMARY: [("kill", PRIMARY), ("primary", "shop")],
    REPLICA: [("kill", REPLICA), ("replica", REPLICA)],
}


each_actor = pytest.mark.parametrize("actor", [PRIMARY, REPLICA])


@each_actor
def test_hung_actor_is_restarted_once_and_avoids_its_node(actor):
    async def case(world):
        world.cluster.unresponsive.add(actor)
        for _ in range(7):
            world.supervision.examinations.add(actor)
        assert await world.done_within(8) == RESTARTS[actor]
        assert (world.cluster.wishes[actor].avoid, world.cluster.wishes[actor].failed) == ("1", set())
        assert await world.done_within(30) == []

    in_world(case)


def test_actor_without_a_process_is_started_even_if_the_first_attempt_fails():
    async def case(world):
        world.cluster.there = ActorProcessState()
        world.cluster.failing.add("shop")
        with mock.patch.object(world.cluster, "kill_actor", mock.AsyncMock()):
            world.cluster.unresponsive.add(PRIMARY)
            assert await world.done_within(10) == []
        world.cluster.failing.clear()
        assert await world.done_within(10) == RESTARTS[PRIMARY]

    in_world(case)


@pytest.mark.parametrize("there", [ActorProcessState("1", pid=1), ActorProcessState("1", is_starting=True)])
def test_actor_on_a_lost_node_restarts_on_any_other(there):
    async def case(world):
        world.cluster.there, world.cluster.silent_followers = there, {"follower:1"}
        world.cluster.unresponsive.add(PRIMARY)
        world.judge_node("1", LOST)
        assert await world.done_within(8) == RESTARTS[PRIMARY]
        assert world.cluster.wishes[PRIMARY].failed == {"1"}

    in_world(case)


@each_actor
@pytest.mark.parametrize("node", [CUT_OFF, NodeReport()])
def test_silent_actor_is_left_alone_while_a_quorum_may_reach_its_node(actor, node):
    async def case(world):
        world.cluster.silent_followers = {"follower:1"}
        world.cluster.unresponsive.add(actor)
        world.judge_node("1", node)
        assert await world.done_within(90) == []

    in_world(case)


@pytest.mark.parametrize(
    "there", [ActorProcessState("1", is_starting=True), ActorProcessState("", is_starting=True)]
)
def test_starting_actor_is_left_alone_until_the_limit(there):
    async def case(world):
        world.cluster.there = there
        world.cluster.unresponsive.add(PRIMARY)
        assert await world.done_within(limits.PROCESS_START_TIMEOUT_SECONDS) == []
        assert await world.done_within(12) == RESTARTS[PRIMARY]

    in_world(case)


@each_actor
def test_slow_actor_that_responds_after_all_is_left_alone(actor):
    async def case(world):
        world.cluster.is_progressing = True
        world.cluster.unresponsive.add(actor)
        assert await world.done_within(20) == []
        assert world.supervision.supervisors[actor].fault == Trouble(Fault.SILENT)
        world.cluster.unresponsive.clear()
        assert await world.done_within(2 * limits.ACTOR_START_TIMEOUT_SECONDS) == []
        assert world.supervision.supervisors[actor].fault is None

    in_world(case)


@pytest.mark.parametrize("fault", [Fault.OPENING, Fault.NO_QUORUM, Fault.BLOCKED])
def test_primary_that_reports_a_fault_is_left_to_the_failover(fault):
    async def case(world):
        world.cluster.reports[PRIMARY] = ProcessReport("1", 1, troubles={PRIMARY: Trouble(fault)})
        assert await world.done_within(2 * limits.ACTOR_START_TIMEOUT_SECONDS) == []
        assert world.supervision.supervisors[PRIMARY].trouble_of(PRIMARY) == Trouble(fault)

    in_world(case)


def test_blocked_primary_stays_blocked_while_its_process_is_silent():
    async def case(world):
        world.cluster.reports[PRIMARY] = ProcessReport("1", 1, troubles={PRIMARY: Trouble(Fault.BLOCKED)})
        await asyncio.sleep(2)
        world.cluster.is_progressing = True
        world.cluster.unresponsive.add(PRIMARY)
        assert await world.done_within(20) == []
        assert world.supervision.supervisors[PRIMARY].trouble_of(PRIMARY) == Trouble(Fault.BLOCKED)

    in_world(case)


def test_stopped_primary_is_restarted_after_two_leases():
    async def case(world):
        world.cluster.reports[PRIMARY] = ProcessReport("1", 1, has_stopped=True)
        assert await world.done_within(2 * world.watch.lease_seconds) == []
        assert await world.done_within(30) == RESTARTS[PRIMARY]

    in_world(case)


@each_actor
def test_registry_without_a_lease_kills_nothing(actor):
    async def case(world):
        world.check_lease.side_effect = Unreachable("the registry", "it has no lease")
        world.cluster.unresponsive.add(actor)
        assert await world.done_within(30) == []
        world.check_lease.side_effect = None
        assert await world.done_within(8) == RESTARTS[actor]

    in_world(case)


@each_actor
def test_process_that_has_replaced_the_failed_one_is_left_alone(actor):
    async def case(world):
        world.cluster.unresponsive.add(actor)
        async with world.lock:
            await asyncio.sleep(8)
            world.cluster.there = ActorProcessState("1", pid=2)
            world.cluster.unresponsive.clear()
        assert await world.done_within(8) == []

    in_world(case)


@each_actor
@pytest.mark.parametrize("is_reconciled", [False, True])
def test_actor_of_a_database_that_was_deleted_or_hibernated_meanwhile_is_not_restarted(actor, is_reconciled):
    async def case(world):
        world.cluster.unresponsive.add(actor)
        async with world.lock:
            await asyncio.sleep(8)
            world.entries.clear()
            if is_reconciled:
                await world.reconciler.reconcile("shop")
        assert await world.done_within(8) == []

    in_world(case)


@each_actor
@pytest.mark.parametrize("database_id", ["id", "namesake"])
def test_stale_failure_does_not_kill_a_later_actor_that_has_no_process_yet(actor, database_id):
    async def case(world):
        world.cluster.there = ActorProcessState()
        world.cluster.unresponsive.add(actor)
        async with world.lock:
            await asyncio.sleep(8)
            world.entries.clear()
            await world.reconciler.reconcile("shop")
            world.entries["shop"] = msgspec.structs.replace(ENTRY, database_id=database_id)
            await world.reconciler.reconcile("shop")
            world.cluster.there = ActorProcessState("1", is_starting=True)
        assert ("kill", actor) not in await world.done_within(8)

    in_world(case)


def test_stale_failure_does_not_kill_an_actor_that_a_move_is_starting():
    async def case(world):
        world.cluster.there = ActorProcessState()
        world.cluster.unresponsive.add(PRIMARY)
        async with world.lock:
            await asyncio.sleep(8)
            await world.reconciler.relocate_dedicated_actor(ENTRY, PRIMARY, "1", "3")
            await world.reconciler.reconcile("shop")
            world.cluster.there = ActorProcessState("3", is_starting=True)
        assert await world.done_within(8) == []

    in_world(case)


def test_moved_primary_is_another_run():
    """A hibernation or a deletion that has quiesced the old primary must notice that the new one takes writes."""

    async def case(world):
        before = world.reconciler.run_of_primary("shop")
        await world.reconciler.reconcile("shop")
        assert world.reconciler.run_of_primary("shop") is before
        await world.reconciler.relocate_dedicated_actor(ENTRY, PRIMARY, "1", "3")
        assert world.reconciler.run_of_primary("shop") is not before

    in_world(case)


@each_actor
def test_actor_is_supervised_after_a_move(actor):
    async def case(world):
        world.reconciler._dedicated.avoid_until_started = lambda _: None
        await world.reconciler.relocate_dedicated_actor(ENTRY, actor, "1", "3")
        await world.reconciler.reconcile("shop")
        world.cluster.unresponsive.add(actor)
        assert await world.done_within(8) == RESTARTS[actor]

    in_world(case)


@pytest.mark.parametrize(
    ("changes", "lease_granted", "seconds"),
    [
        ({}, False, 0),
        ({}, True, None),
        ({"state": "taking over"}, False, None),
        ({"there": ActorProcessState()}, False, None),
        ({"is_progressing": True}, False, limits.ACTOR_START_TIMEOUT_SECONDS),
        ({"is_progressing": True, "cpu_share": 1.0}, False, liveness.MAX_UNRESPONSIVE_CPU_SECONDS),
        ({"is_progressing": True, "cpu_share": 0.2}, False, 5 * liveness.MAX_UNRESPONSIVE_CPU_SECONDS),
    ],
)
def test_registry_has_failed_only_if_it_stands_still_without_a_lease(changes, lease_granted, seconds):
    cluster = FakeCluster(FIVE)
    vars(cluster).update(changes)

    async def inspect(member: Member) -> object:
        position = empty_log_bookmark("id")
        return m.LogStatusReply("id", "x", 1, position, position, MEMBERS, 1.5 * lease_granted)

    async def seconds_until_failure():
        began, detector = now(), liveness.FailureDetector(cluster, lambda: SITES)
        responds = cluster.actor_proxy(None, "registry").status
        return await detect_registry_failure(detector, responds, MEMBERS, inspect) and now() - began

    with mock.patch.object(liveness, "boottime", now):
        found = run(seconds_until_failure())
    assert found == (None if seconds is None else pytest.approx(seconds, rel=0.25, abs=3))


# Nodes that come and go


class Looking:
    """A surveyor of five nodes with a follower each."""

    def __init__(self, *virtual: str) -> None:
        self.cluster, self.now = FakeCluster(FIVE), 1.0
        self.surveyor = FollowerNodeMonitor(self.cluster, SITES, virtual, lambda: self.now)
        self.look()  # a new surveyor first asks for the followers that it does not know

    def look(self) -> list[tuple[object, ...]]:
        self.cluster.done.clear()
        asyncio.run(self.surveyor.check_nodes_and_start_followers())
        return self.cluster.done


def test_a_follower_that_somebody_ended_for_good_is_started_again_once_its_node_lives() -> None:
    for looking in (Looking(), Looking("enam", "weur")):
        node = looking.cluster.alive.pop()
        looking.cluster.ended |= {"follower:1", f"follower:{node.id}"}
        assert [one for one in looking.look() if one[0] == "follower"] == [("follower", "follower:1")]
        looking.cluster.alive.append(node)
        assert looking.look()[0] == ("follower", f"follower:{node.id}")


def test_a_node_that_comes_is_looked_at_once() -> None:
    looking = Looking()
    assert looking.look() == []
    looking.cluster.alive.append(Node("5", "apac"))
    assert looking.look() == [("survey", False)]
    assert looking.surveyor.follower_locations[-1].region == "apac"
    assert looking.look() == []
    assert asyncio.run(looking.surveyor.regions()) == ("enam", "weur", "apac")


def test_a_node_that_does_not_answer_in_time_is_asked_again_after_a_while() -> None:
    """It may have brought back a journal, and is slow as it starts."""
    looking = Looking()
    looking.cluster.alive.append(Node("5", "apac"))
    looking.cluster.silent.append("5")
    assert looking.look() == [("survey", False)]
    assert looking.look() == []
    looking.now += limits.EXTRA_FOLLOWER_START_DELAY_SECONDS
    looking.cluster.silent.clear()
    assert looking.look() == [("survey", False)]
    assert looking.surveyor.follower_locations[-1].region == "apac"
    looking.now += limits.EXTRA_FOLLOWER_START_DELAY_SECONDS
    assert looking.look() == []


def test_a_node_that_never_answers_keeps_no_spare_follower_away() -> None:
    looking = Looking()
    looking.cluster.alive[4] = Node("5", "apac")
    looking.cluster.silent.append("5")
    surveys = list[tuple[object, ...]]()
    for _ in range(100):
        surveys += looking.look()
        looking.now += 3.0
    assert ("survey", True) in surveys


def test_a_node_that_goes_takes_its_follower_out_of_what_is_present() -> None:
    looking = Looking()
    del looking.cluster.alive[4]
    assert looking.look() == [("survey", False)]
    assert asyncio.run(looking.surveyor.followers_on_live_nodes()) == SITES[:4]
    assert looking.surveyor.follower_locations == SITES


def test_with_fewer_than_five_for_long_spare_followers_are_started() -> None:
    looking = Looking()
    del looking.cluster.alive[4]
    looking.look()
    looking.now += limits.EXTRA_FOLLOWER_START_DELAY_SECONDS - 1
    assert looking.look() == []
    looking.now += 1
    assert looking.look() == [("survey", True)]


def test_a_node_that_comes_back_in_time_needs_no_spare() -> None:
    looking = Looking()
    node = looking.cluster.alive.pop()
    looking.look()
    looking.cluster.alive.append(node)
    looking.look()
    looking.now += limits.EXTRA_FOLLOWER_START_DELAY_SECONDS
    assert looking.look() == []


def test_what_goes_wrong_is_said_and_tried_again() -> None:
    looking = Looking()
    looking.cluster.alive.append(Node("5", "apac"))
    looking.cluster.broken = True
    with pytest.raises(Error, match="cannot be read"):
        looking.look()
    looking.cluster.broken = False
    assert looking.look() == [("survey", False)]
    assert looking.surveyor.problem_messages == ()


def test_virtual_regions_have_one_node_and_need_no_look() -> None:
    looking = Looking("enam", "weur")
    looking.cluster.alive.append(Node("5", "apac"))
    assert looking.look() == []
    assert asyncio.run(looking.surveyor.regions()) == ("enam", "weur")
