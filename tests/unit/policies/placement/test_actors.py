"""Where an actor should run, and when it should move."""

import random
from itertools import pairwise

import pytest

from raylite.policies.placement.actors import (
    MAX_PROBATION_SECONDS,
    Wish,
    choose_region,
    control_wish,
    database_wish,
    fitting_nodes,
    host_wish,
    is_misplaced,
    probation_seconds,
    rank_nodes,
)
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.regions import Regions
from raylite.protocol.system import Node

REGIONS = Regions()
HEAD, HOME = Node("head", "enam", head=True), Node("home", "enam")
NEAR, FAR = Node("near", "weur"), Node("far", "apac")


def ranked(wish, nodes=(HEAD, HOME, NEAR, FAR)):
    """Return the ids that each group adds to the earlier ones."""
    groups = [{one.id for one in group} for group in rank_nodes(wish, nodes, REGIONS)]
    assert all(earlier < later for earlier, later in pairwise(groups))
    return [later - earlier for earlier, later in pairwise([set(), *groups])]


def test_actor_prefers_its_region_then_a_worker_then_the_nearest_region():
    assert ranked(Wish("enam")) == [{"home"}, {"head"}, {"near"}, {"far"}]
    assert ranked(Wish("enam", off_head=False)) == [{"head", "home"}, {"near"}, {"far"}]
    assert ranked(Wish("enam"), [HEAD, Node("spot", "enam", spot=True)]) == [{"head"}, {"spot"}]


def test_actor_leaves_its_region_for_a_failed_node_but_not_for_an_avoided_one():
    assert ranked(Wish("enam", avoid="home"))[0] == {"head"}
    assert ranked(Wish("weur", avoid="near"))[0] == {"near"}
    assert ranked(Wish("weur", failed=frozenset({"near"})), [HOME, NEAR]) == [{"home"}, {"near"}]


def test_all_nodes_suit_a_region_without_coordinates_equally():
    assert ranked(Wish("moon", off_head=False)) == [{"head", "home", "near", "far"}]


def test_guest_runs_in_the_nearest_permitted_region():
    assert choose_region(Wish("enam"), [NEAR, FAR], REGIONS) == "weur"
    assert choose_region(Wish("enam", ("enam", "apac")), [NEAR, FAR], REGIONS) == "apac"
    assert choose_region(Wish("enam", ("enam",)), [NEAR, FAR], REGIONS) == "enam"


def test_actor_moves_for_its_region_but_not_for_a_preference():
    assert is_misplaced(Wish("enam"), NEAR, [HEAD], REGIONS)
    assert is_misplaced(Wish("enam"), FAR, [NEAR], REGIONS)
    assert not is_misplaced(Wish("enam", ("apac",)), FAR, [HOME, NEAR], REGIONS)
    assert not is_misplaced(Wish("enam", avoid="head"), HEAD, [HOME], REGIONS)
    assert not is_misplaced(Wish(near="enam"), FAR, [HOME], REGIONS)


def test_standby_runs_in_another_region_or_else_zone_or_else_node():
    registry = Node("registry", "enam", "a", head=True)
    nodes = [FAR, Node("zone", "enam", "b"), Node("node", "enam", "a"), registry]
    wish = control_wish(nodes, registry)
    assert ranked(wish, nodes) == [{one.id} for one in nodes]
    for index, node in enumerate(nodes):
        assert is_misplaced(wish, node, nodes[:index], REGIONS) is (index > 0)
        assert not is_misplaced(wish, node, nodes[index:], REGIONS)


def test_standby_leaves_the_head_for_a_worker_that_is_as_far_from_the_registry():
    wish, worker = control_wish([HEAD], apart_from=HOME), Node("worker", "enam")
    assert is_misplaced(wish, HEAD, [worker], REGIONS)
    assert not is_misplaced(wish, HEAD, [HOME], REGIONS)
    assert not is_misplaced(control_wish([HEAD], apart_from=NEAR), HEAD, [Node("other", "weur")], REGIONS)


def test_control_actors_start_near_the_head():
    nodes = [FAR, NEAR, HOME, HEAD]
    assert ranked(control_wish(nodes))[0] == {"home"}
    assert ranked(control_wish(nodes, HOME))[0] == {"near"}


def test_databases_and_hosts_keep_to_their_allowed_regions():
    allowed = ("eeur", "weur")
    entry = DatabaseEntry("id", "shop", None, "weur", ("eeur",), "auto", 0, allowed_regions=allowed)
    assert database_wish(entry, "primary:shop") == Wish("weur", allowed)
    assert database_wish(entry, "replica:shop:eeur") == Wish("eeur", allowed, off_head=False)
    assert host_wish("host:weur:0:weur", "a") == Wish("weur", ("weur",), node="a")


def test_probation_grows_with_the_losses_up_to_a_limit():
    assert [*map(probation_seconds, range(4))] == [10, 10, 40, 160]
    assert probation_seconds(10**6) == MAX_PROBATION_SECONDS


@pytest.mark.parametrize("seed", range(3))
def test_choices_are_permitted_stable_and_apart(seed):
    rng = random.Random(seed)
    names = ["enam", "wnam", "weur", "apac", "moon"]
    for _ in range(200):
        nodes = [
            Node(str(number), rng.choice(names), rng.choice("ab"), head=number == 0, spot=rng.random() < 0.2)
            for number in range(rng.randint(1, 8))
        ]
        wish = Wish(
            region=rng.choice(["", *names]),
            within=tuple(rng.sample(names, rng.randint(0, 3))),
            apart_from=rng.choice([None, rng.choice(nodes)]),
            failed=frozenset(one.id for one in nodes if rng.random() < 0.2),
            avoid=rng.choice(nodes).id,
            near=rng.choice(["", *names]),
            off_head=rng.random() < 0.5,
        )
        permitted = [one for one in nodes if not wish.within or one.region in wish.within]
        working = [one for one in permitted if one.id not in wish.failed] or permitted
        groups, fitting = rank_nodes(wish, nodes, REGIONS), fitting_nodes(wish, nodes, REGIONS)
        if not permitted:
            assert groups == fitting == []
            continue
        assert groups[-1] == permitted
        assert all(one in permitted for group in groups for one in group)
        assert {*groups[0]} <= {*fitting} <= {*working}
        assert fitting == [one for one in permitted if not is_misplaced(wish, one, nodes, REGIONS)]
        assert choose_region(wish, nodes, REGIONS) in {one.region for one in fitting}
        if other := wish.apart_from:
            for domain in (lambda one: one.region, lambda one: (one.region, one.zone), lambda one: one.id):
                if any(domain(one) != domain(other) for one in working):
                    assert domain(other) not in map(domain, fitting)
