"""Which nodes raylite takes, where its actors run, and how the choice is explained."""

from __future__ import annotations

from collections import Counter

import pytest

from raylite.policies.limits import FOLLOWER_NODES
from raylite.policies.placement.followers import choose_followers, crowded, place_followers
from raylite.policies.placement.hosts import HostLoad, node_for_host
from raylite.policies.placement.node_report import describe_nodes
from raylite.policies.placement.storage_nodes import (
    FULL_GROWTH,
    NodeGrowth,
    next_goal,
    nodes_to_take,
    ranked_node_groups,
    serving_nodes,
    usable_nodes,
)
from raylite.policies.regions import Regions
from raylite.policies.system import NO_REGION, FollowerSite, Node, NodeGoal, NodeSuitability
from raylite.router.cli.status.node_lines import node_lines


def node(name, region="enam", **traits):
    return Node(name, region, **traits)


def workers(count, region="enam", **traits):
    return [node(f"w{number}", region, **traits) for number in range(count)]


def ids(nodes):
    return [one.id for one in nodes]


HEAD, SPOT, GPU = node("head", head=True), node("spot", spot=True), node("gpu", gpu=True)
EXCLUDED, DRAINING = node("excluded", storage=False), node("draining", draining=True)


@pytest.mark.parametrize(
    ("nodes", "usable"),
    [
        ([HEAD, SPOT, GPU, EXCLUDED, DRAINING], ["head"]),
        ([SPOT, GPU, EXCLUDED, DRAINING], ["gpu"]),
        ([SPOT, EXCLUDED, DRAINING], ["spot"]),
        ([EXCLUDED, DRAINING], []),
        ([node("head", head=True, gpu=True), node("a")], ["head", "a"]),
        ([HEAD, node("a", storage=True, spot=True)], ["a"]),
        ([HEAD, node("a", storage=True, draining=True)], []),
    ],
)
def test_usable_nodes_are_the_labelled_ones_or_the_best_kind(nodes, usable):
    assert ids(usable_nodes(nodes)) == usable


def test_every_labelled_node_is_taken_up_to_the_limit():
    assert len(nodes_to_take([HEAD, *workers(7, storage=True)], ())) == 7
    assert len(nodes_to_take(workers(FOLLOWER_NODES + 1, storage=True), ())) == FOLLOWER_NODES


def test_head_is_left_out_only_if_that_costs_nothing():
    assert "head" not in ids(nodes_to_take([HEAD, *workers(5)], (), growth=FULL_GROWTH))
    taken = nodes_to_take([*workers(5, autoscaled=True), HEAD], (), growth=FULL_GROWTH)
    assert ids(taken) == ["head", "w0", "w1", "w2", "w3"]


@pytest.mark.parametrize(("count", "on_head"), [(1, 2), (2, 1), (3, 1)])
def test_head_has_a_minority_of_the_followers(count, on_head):
    sites = place_followers([HEAD, *workers(count)], {}, 0)
    assert Counter(site.node for site in sites)["head"] == on_head


def test_five_nodes_are_spread_over_zones_and_every_region_gets_one():
    zoned = [node(f"{zone}{number}", zone=zone) for zone in "abc" for number in range(4)]
    assert Counter(one.zone for one in nodes_to_take(zoned, (), growth=FULL_GROWTH)) == {
        "a": 2,
        "b": 2,
        "c": 1,
    }
    spread = [node(f"{region}{number}", region) for region in "abcdefg" for number in range(2)]
    taken = nodes_to_take(spread, (), growth=FULL_GROWTH)
    assert [one.region for one in taken] == list("abcdefg")
    assert next_goal(spread, ids(taken)).count == 7


@pytest.mark.parametrize(
    ("newcomer", "growth", "is_taken"),
    [
        (node("new"), NodeGrowth(), False),
        (node("new", NO_REGION), NodeGrowth(), False),
        (node("new", "weur"), NodeGrowth(), True),
        (node("new", "weur", autoscaled=True), NodeGrowth(), False),
        (node("new", "weur", autoscaled=True), NodeGrowth(regions=("weur",)), True),
        (node("new", "weur", spot=True), NodeGrowth(regions=("weur",)), False),
        (node("new", autoscaled=True), FULL_GROWTH, True),
        (node("new", gpu=True), FULL_GROWTH, False),
        (node("new", gpu=True, storage=True), NodeGrowth(), True),
    ],
)
def test_one_node_cluster_takes_a_later_node_only_for_a_reason(newcomer, growth, is_taken):
    assert bool(nodes_to_take([HEAD, newcomer], {"head"}, NodeGoal(1), growth)) is is_taken


def test_failing_followers_cannot_take_the_whole_cluster():
    nodes = workers(20)
    assert len(nodes_to_take(nodes, ids(nodes[:5]), NodeGoal(5), NodeGrowth(count=20))) == 2


def test_actors_start_on_the_best_held_nodes_of_each_region():
    nodes = [HEAD, SPOT, EXCLUDED, DRAINING, node("far", "weur", spot=True), node("unheld")]
    assert ids(serving_nodes(nodes, ids(nodes[:-1]))) == ["head", "far"]
    assert ids(serving_nodes(nodes, {"draining"})) == ["unheld"]
    assert ids(serving_nodes([DRAINING, EXCLUDED], {"draining"})) == ["draining"]
    assert serving_nodes([HEAD], {"dead"}, labelled=True) == []


def test_choices_prefer_the_region_then_another_node_then_a_worker():
    serving = [HEAD, node("a"), node("far", "weur")]

    def choices(*arguments, **options):
        return [ids(group) for group in ranked_node_groups(serving, *arguments, **options)]

    everything = ids(serving)
    assert choices("enam") == [["head", "a"], everything]
    assert choices("enam", off_head=True) == [["a"], ["head", "a"], everything]
    assert choices("weur", "far") == [["far"], everything]
    assert choices("weur", "far", strictly=True) == [["head", "a"], everything]
    assert choices("apac") == [everything]


def test_head_gets_a_host_when_the_workers_have_their_share():
    hosts = [HostLoad(f"host:{number}", "b", 0, 1) for number in range(2)]
    assert [node_for_host(hosts[:count], ["a", "b"], 2, "a") for count in range(3)] == ["b", "b", "a"]


def test_followers_on_spot_nodes_become_members_last():
    good = [FollowerSite(f"follower:{number}", "head", "enam") for number in range(5)]
    spot = [
        FollowerSite(f"follower:{number}", f"s{number}", "enam", "", NodeSuitability.SPOT)
        for number in (5, 6)
    ]
    names = {site.follower for site in good}
    assert set(choose_followers("id", good + spot, "enam", Regions())) == names
    assert len(choose_followers("id", good[1:] + spot, "enam", Regions())) == 5
    assert crowded("id", good + spot, names, "enam", Regions()) == ()


def report(nodes, storage, actors=None):
    return describe_nodes(nodes, storage, actors or {}, next_goal(nodes, storage))


def test_report_gives_a_reason_for_each_node_and_warns():
    nodes = [HEAD, SPOT, GPU, EXCLUDED, DRAINING, node("web"), node("stray"), node("idle")]
    actors = {"draining": ["follower:4"], "web": ["gateway:web:80"], "stray": ["registry"]}
    found = report(nodes, ids(nodes[:5]), actors)
    assert {one.id: (one.reason, f"raylite drain {one.id}" in one.warning) for one in found.held} == {
        "head": ("quorum", False),
        "spot": ("journal", True),
        "gpu": ("journal", True),
        "excluded": ("journal", True),
        "draining": ("draining", False),
        "web": ("gateway", False),
        "stray": ("actors", True),
    }
    text = "\n".join(line.plain for line in node_lines(found))
    assert "raylite holds 7 of 8 nodes" in text
    assert "spot instance" in text
    assert "raylite rebalance" in text
    assert report([HEAD, DRAINING], {"head", "draining"}).unused == 1


def test_report_explains_a_fallback_avoided_nodes_and_a_surplus():
    (only,) = report([SPOT, EXCLUDED], {"spot"}).held
    assert (only.reason, "no better one" in only.warning) == ("fallback", True)
    assert "avoids 2 nodes" in report([HEAD, SPOT, GPU], {"head"}).hints[0]
    many = [*workers(6), node("far", "weur")]
    found = report(many, ids(many))
    assert [one.reason for one in found.held] == ["journal"] * 6 + ["region"]
    assert "holds 2 nodes more" in found.hints[0]
    assert report([HEAD, node("a", storage=True)], {"a"}).held[0].reason == "label"
    assert node_lines(report([HEAD], {"head"})) == []
