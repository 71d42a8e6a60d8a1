"""Whoever is missed is started anew once, elsewhere if that helps; nodes that come are looked at, once."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from functools import partial
from unittest import mock

import msgspec
import pytest
from tests.unit.cluster_world import FakeCluster
from tests.unit.virtual_loop import now, run

from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.supervision import liveness
from raylite.actors.registry.supervision.supervisor import ActorSupervisor, detect_registry_failure
from raylite.protocol import limits
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import DatabaseNotFound, Error
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication import messages as m
from raylite.protocol.system import FollowerLocation, Node, PrimaryConfig
from raylite.runtime.ports.cluster import ActorProcessState

MEMBERS = Members(tuple(Member(f"follower:{number}", "x") for number in range(5)))
ENTRY = DatabaseEntry("id", "shop", MEMBERS, "weur", ("enam", "weur"), "auto", 0)
KILLED = ("kill", "primary:shop")
FIVE = [Node(str(number), "enam" if number < 3 else "weur") for number in range(5)]
SITES = tuple(FollowerLocation(f"follower:{node.id}", node.id, node.region) for node in FIVE)


class World:
    """A supervised cluster in virtual time, whose actors run on node 1 and stand still.

    Attributes:
        lease_granted: Returns whether the followers grant a lease, given the seconds since the report.
        seconds: The time that the last report took.
    """

    def __init__(self, *, lease_granted: bool = False) -> None:
        self.cluster, self.lease_granted, self.seconds = FakeCluster(FIVE), lambda _: lease_granted, 0.0
        self.is_deleted, self.is_asleep = False, False
        self.founded: list[str] = []
        self.detector = liveness.FailureDetector(self.cluster, lambda: SITES)
        self.supervision = ActorSupervisor(
            self.cluster, self._config, self._inspect, self.detector, self._unchanged, self._found
        )

    def _config(self, entry: DatabaseEntry) -> PrimaryConfig:
        return PrimaryConfig(entry.database_id, entry.name, MEMBERS, entry.region, "somewhere")

    async def _inspect(self, database: str, member: Member) -> object:
        position = empty_log_bookmark(database)
        return m.LogStatusReply(
            database, "x", 1, position, position, MEMBERS, 1.5 * self.lease_granted(now() - self._began)
        )

    async def _found(self, entry: DatabaseEntry) -> None:
        self.founded.append(entry.name)

    @contextlib.asynccontextmanager
    async def _unchanged(self, entry: DatabaseEntry) -> AsyncGenerator[DatabaseEntry]:
        if self.is_deleted:
            raise DatabaseNotFound(entry.name)
        yield msgspec.structs.replace(entry, is_hibernating=self.is_asleep)

    def report(self, send, times=1):
        async def all_at_once():
            self._began = now()
            found = await asyncio.gather(*(send() for _ in range(times)))
            self.seconds = now() - self._began
            return found

        with mock.patch.object(liveness, "boottime", now):
            return run(all_at_once())

    def miss(self, times=1):
        return self.report(lambda: self.supervision.replace_primary_if_failed(ENTRY), times)

    def lose(self):
        return self.report(lambda: self.supervision.replace_replica_if_failed(ENTRY, "weur"))

    def fail_registry(self):
        responds = self.cluster.actor_proxy(None, "registry").status
        inspect = partial(self._inspect, "id")
        return self.report(lambda: detect_registry_failure(self.detector, responds, MEMBERS, inspect))[0]


def test_a_database_that_has_fallen_asleep_meanwhile_is_missed_by_nobody() -> None:
    world = World()
    world.is_asleep = True
    assert world.miss() == [False]
    assert world.cluster.done == []


def test_a_missed_primary_is_ended_and_started_away_from_its_node_if_its_region_has_another() -> None:
    world = World()
    assert world.miss() == [True]
    assert world.cluster.done == [KILLED, ("primary", "shop", "1", False)]
    assert world.founded == ["shop"], "a follower that missed it could promise nothing"


@pytest.mark.parametrize("since", [0, 0.1])
def test_a_primary_that_a_quorum_gives_a_lease_is_left_alone(since) -> None:
    world = World()
    world.lease_granted = lambda seconds: seconds >= since
    assert world.miss() == [False]
    assert world.cluster.done == []


def test_many_that_miss_it_at_once_have_it_replaced_once() -> None:
    world = World()
    assert sum(world.miss(7)) == 1
    assert world.cluster.done.count(KILLED) == 1


@pytest.mark.parametrize("there", [ActorProcessState("1", pid=1), ActorProcessState("1", is_starting=True)])
def test_where_nothing_on_the_node_answers_any_other_node_will_do(there) -> None:
    world = World()
    world.cluster.there, world.cluster.silent_followers = there, {"follower:1"}
    assert world.miss() == [True]
    assert (world.cluster.done[-1], world.seconds < 5) == (("primary", "shop", "1", True), True)


@pytest.mark.parametrize(
    "there", [ActorProcessState("1", is_starting=True), ActorProcessState("", is_starting=True)]
)
def test_what_is_being_started_is_left_alone_but_not_for_ever(there: ActorProcessState) -> None:
    world = World()
    world.cluster.there = there
    assert world.miss() == [True]
    assert world.seconds == pytest.approx(limits.PROCESS_START_TIMEOUT_SECONDS, abs=6)


def test_primary_that_does_not_open_is_replaced_after_the_limit():
    world = World()
    world.cluster.state, world.cluster.cpu_share = "taking over", 1.0
    assert world.miss() == [True]
    assert world.seconds == pytest.approx(limits.ACTOR_START_TIMEOUT_SECONDS, abs=6)


@pytest.mark.parametrize(
    ("state", "nodes", "is_replaced"),
    [("open", 5, False), ("open", 1, False), ("over", 1, True), ("blocked", 5, False)],
)
def test_primary_that_responds_without_a_lease_is_replaced_only_if_that_can_help(state, nodes, is_replaced):
    world = World()
    world.cluster.state, world.cluster.alive = state, FIVE[:nodes]
    assert world.miss() == [is_replaced]


def test_primary_that_responds_has_time_to_renew_its_lease():
    world = World()
    world.cluster.state, world.lease_granted = "open", lambda seconds: seconds > 1
    assert world.miss() == [False]


def test_process_that_has_replaced_the_failed_one_is_left_alone():
    world = World()
    unchanged = world.supervision._lock_database_entry

    def restarted(entry):
        world.cluster.there = ActorProcessState("1", pid=2)
        return unchanged(entry)

    world.supervision._lock_database_entry = restarted
    assert world.miss() == [False]


def test_a_lost_replica_is_replaced_alike() -> None:
    world, name = World(), "replica:shop:weur"
    assert world.lose() == [True]
    assert world.cluster.done == [("kill", name), ("replica", name, "1", False)]


def test_a_replica_that_answers_after_all_is_left_alone() -> None:
    world = World()
    world.cluster.state = "serving"
    assert world.lose() == [False]


def test_what_belongs_to_a_database_that_is_gone_is_neither_ended_nor_started() -> None:
    world = World()
    world.is_deleted = True
    for report in (world.miss, world.lose):
        with pytest.raises(DatabaseNotFound):
            report()
    assert world.cluster.done == []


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
    world = World(lease_granted=lease_granted)
    vars(world.cluster).update(changes)
    failure = world.fail_registry()
    assert (failure and world.seconds) == (
        None if seconds is None else pytest.approx(seconds, rel=0.25, abs=3)
    )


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
