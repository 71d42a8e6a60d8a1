"""Actors move only to nodes that have worked for a while, and on which no database has just failed."""

import asyncio

import pytest
from tests.support.cluster_world import FakeCluster

from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement import locations
from raylite.actors.registry.supervision.node_watch import NodeWatch
from raylite.policies.failover import NodeState
from raylite.policies.placement.actors import MAX_PROBATION_SECONDS
from raylite.protocol.errors import Unreachable
from raylite.protocol.quorum import Members
from raylite.protocol.regions import Regions
from raylite.protocol.system import FollowerLocation, Node, Settings


class World:
    """Two nodes, `a` and `b`, that the registry has just seen for the first time."""

    def __init__(self):
        self.now = 1000.0
        self._start_registry()

    def _start_registry(self):
        cluster = FakeCluster([Node(name, "enam") for name in "ab"])
        monitor = FollowerNodeMonitor(
            cluster, [FollowerLocation(f"follower:{one}", one, "enam") for one in "ab"], ()
        )
        self.watch = NodeWatch(cluster, dict, lambda: Members(()), 2.0)
        self.watch.states = dict.fromkeys("ab", NodeState.UP)
        self.locations = locations.ActorLocations(
            cluster, monitor, self.watch, Settings("id", "", b"", Regions())
        )

    def replace_registry(self, failed_at=()):
        """The new registry reviews the nodes once before it has any verdict."""
        losses, states = self.locations.losses_by_node(), self.watch.states
        self._start_registry()
        self.watch.failed_at = dict(failed_at)
        self.locations.inherit_losses(losses)
        for verdicts in {}, states:
            self.watch.states = verdicts
            self.locations.review_nodes()

    def fail_and_return(self, node, state=NodeState.LOST):
        self.watch.states[node] = state
        assert node not in self.settled_after(0)
        self.watch.states[node] = NodeState.UP
        self.locations.review_nodes()

    def settled_after(self, seconds):
        self.now += seconds
        self.locations.review_nodes()
        return "".join(one.id for one in asyncio.run(self.locations.settled_nodes()))


@pytest.fixture
def world(monkeypatch):
    made = World()
    monkeypatch.setattr(locations, "boottime", lambda: made.now)
    made.locations.review_nodes()
    return made


def test_new_node_is_on_probation_but_not_suspect(world):
    assert (world.settled_after(9), world.locations.suspect_nodes) == ("", set())
    assert not world.locations.has_recently_failed("a")
    assert world.settled_after(1) == "ab"


@pytest.mark.parametrize("state", [NodeState.LOST, NodeState.CUT_OFF, NodeState.CANNOT_WRITE])
def test_each_failure_lengthens_a_nodes_probation(world, state):
    world.settled_after(10)
    for seconds in (10, 40, 160, 640, 640):
        world.fail_and_return("a", state)
        assert (world.settled_after(seconds - 1), world.locations.suspect_nodes) == ("b", {"a"})
        assert (world.settled_after(1), world.locations.suspect_nodes) == ("ab", set())


def test_long_outage_counts_once(world):
    world.watch.states["a"] = NodeState.LOST
    for _ in range(5):
        world.settled_after(10)
    world.fail_and_return("a")
    assert world.settled_after(10) == "ab"


def test_probation_continues_under_a_new_registry(world):
    for _ in range(2):
        world.fail_and_return("a")
    world.settled_after(20)
    world.replace_registry()
    assert (world.settled_after(19), world.settled_after(1)) == ("b", "ab")


def test_failure_that_takes_the_registry_counts_once(world):
    for seconds in 10, 40:
        world.watch.states["a"] = NodeState.LOST
        for _ in range(2):
            world.replace_registry()
        world.settled_after(10)
        world.fail_and_return("a")
        assert (world.settled_after(seconds - 1), world.settled_after(1)) == ("b", "ab")


def test_failure_that_is_over_before_the_next_registry_opens_counts_once(world):
    for seconds in 10, 40:
        world.now += 5
        world.replace_registry(failed_at={"a": world.now - 4})
        assert ("a" in world.settled_after(seconds - 1), world.settled_after(1)) == (False, "ab")
        assert world.locations.has_recently_failed("a")


def test_node_that_ray_no_longer_lists_is_forgotten(world):
    world.fail_and_return("c")
    assert [*world.locations.losses_by_node()] == ["c"]
    del world.watch.states["c"]
    world.settled_after(0)
    assert world.locations.losses_by_node() == {}


def test_failures_are_forgotten_once_the_node_has_long_worked(world):
    for _ in range(3):
        world.fail_and_return("a")
    world.settled_after(59)
    assert world.locations.has_recently_failed("a")
    world.settled_after(1)
    assert not world.locations.has_recently_failed("a")
    world.settled_after(2 * MAX_PROBATION_SECONDS)
    world.fail_and_return("a")
    assert world.settled_after(10) == "ab"


def test_node_is_blamed_for_an_error_for_a_minute(world):
    with world.locations.blame("b", "shop"):
        pass
    with pytest.raises(asyncio.CancelledError), world.locations.blame("b", "shop"):
        raise asyncio.CancelledError
    with pytest.raises(Unreachable), world.locations.blame("a", "shop"):
        raise Unreachable("primary:shop", "it does not respond")
    assert (world.settled_after(59), world.locations.suspect_nodes) == ("b", {"a"})
    assert world.settled_after(1) == "ab"


def test_database_that_fails_on_several_nodes_makes_none_suspect(world):
    for node in "ab":
        world.locations.record_failure(node, "shop")
    assert world.settled_after(10) == "ab"
    world.locations.record_failure("b", "blog")
    assert world.settled_after(0) == "a"
