"""Which nodes raylite takes, where its actors run, and how the choice is explained."""

from __future__ import annotations

from collections import Counter

import pytest

from raylite.cli.status.node_lines import format_node_report
from raylite.policies.placement.followers import (
    assign_follower_actors_to_nodes,
    choose_followers,
    plan_follower_swaps,
)
from raylite.policies.placement.hosts import HostActorOccupancy, choose_node_for_host_actor
from raylite.policies.placement.node_report import build_node_report, cold_storage_hints
from raylite.policies.placement.storage_nodes import (
    MAX_FOLLOWER_SPREAD_REQUEST,
    ExtraFollowerNodeRequest,
    nodes_eligible_for_followers,
    nodes_for_new_followers,
    nodes_for_non_follower_actors,
    recompute_follower_node_count_target,
)
from raylite.protocol.limits import FOLLOWER_NODES
from raylite.protocol.regions import Regions
from raylite.protocol.system import (
    REGION_OF_UNLABELLED_NODES,
    FollowerLocation,
    FollowerNodeCountTarget,
    Node,
    NodeSuitability,
    Settings,
)


def node(name, region="enam", **traits):
    return Node(name, region, **traits)


def workers(count, region="enam", **traits):
    return [node(f"w{number}", region, **traits) for number in range(count)]


def ids(nodes):
    return [one.id for one in nodes]


HEAD, SPOT, GPU = node("head", head=True), node("spot", spot=True), node("gpu", gpu=True)
EXCLUDED, DRAINING = node("excluded", storage_opt_in_label=False), node("draining", draining=True)


@pytest.mark.parametrize(
    ("nodes", "usable"),
    [
        ([HEAD, SPOT, GPU, EXCLUDED, DRAINING], ["head"]),
        ([SPOT, GPU, EXCLUDED, DRAINING], ["gpu"]),
        ([SPOT, EXCLUDED, DRAINING], ["spot"]),
        ([EXCLUDED, DRAINING], []),
        ([node("head", head=True, gpu=True), node("a")], ["head", "a"]),
        ([HEAD, node("a", storage_opt_in_label=True, spot=True)], ["a"]),
        ([HEAD, node("a", storage_opt_in_label=True, draining=True)], []),
    ],
)
def test_usable_nodes_are_the_labelled_ones_or_the_best_kind(nodes, usable):
    assert ids(nodes_eligible_for_followers(nodes)) == usable


def test_every_labelled_node_is_taken_up_to_the_limit():
    assert len(nodes_for_new_followers([HEAD, *workers(7, storage_opt_in_label=True)], ())) == 7
    assert (
        len(nodes_for_new_followers(workers(FOLLOWER_NODES + 1, storage_opt_in_label=True), ()))
        == FOLLOWER_NODES
    )


def test_head_is_left_out_only_if_that_costs_nothing():
    assert "head" not in ids(
        nodes_for_new_followers([HEAD, *workers(5)], (), growth=MAX_FOLLOWER_SPREAD_REQUEST)
    )
    taken = nodes_for_new_followers(
        [*workers(5, autoscaled=True), HEAD], (), growth=MAX_FOLLOWER_SPREAD_REQUEST
    )
    assert ids(taken) == ["head", "w0", "w1", "w2", "w3"]


@pytest.mark.parametrize(("count", "on_head"), [(1, 2), (2, 1), (3, 1)])
def test_head_has_a_minority_of_the_followers(count, on_head):
    sites = assign_follower_actors_to_nodes([HEAD, *workers(count)], {}, 0)
    assert Counter(site.node for site in sites)["head"] == on_head


def test_five_nodes_are_spread_over_zones_and_every_region_gets_one():
    zoned = [node(f"{zone}{number}", zone=zone) for zone in "abc" for number in range(4)]
    assert Counter(
        one.zone for one in nodes_for_new_followers(zoned, (), growth=MAX_FOLLOWER_SPREAD_REQUEST)
    ) == {
        "a": 2,
        "b": 2,
        "c": 1,
    }
    spread = [node(f"{region}{number}", region) for region in "abcdefg" for number in range(2)]
    taken = nodes_for_new_followers(spread, (), growth=MAX_FOLLOWER_SPREAD_REQUEST)
    assert [one.region for one in taken] == list("abcdefg")
    assert recompute_follower_node_count_target(spread, ids(taken)).count == 7


@pytest.mark.parametrize(
    ("newcomer", "growth", "is_taken"),
    [
        (node("new"), ExtraFollowerNodeRequest(), False),
        (node("new", REGION_OF_UNLABELLED_NODES), ExtraFollowerNodeRequest(), False),
        (node("new", "weur"), ExtraFollowerNodeRequest(), True),
        (node("new", "weur", autoscaled=True), ExtraFollowerNodeRequest(), False),
        (node("new", "weur", autoscaled=True), ExtraFollowerNodeRequest(wanted_regions=("weur",)), True),
        (node("new", "weur", spot=True), ExtraFollowerNodeRequest(wanted_regions=("weur",)), False),
        (node("new", autoscaled=True), MAX_FOLLOWER_SPREAD_REQUEST, True),
        (node("new", gpu=True), MAX_FOLLOWER_SPREAD_REQUEST, False),
        (node("new", gpu=True, storage_opt_in_label=True), ExtraFollowerNodeRequest(), True),
    ],
)
def test_one_node_cluster_takes_a_later_node_only_for_a_reason(newcomer, growth, is_taken):
    assert (
        bool(nodes_for_new_followers([HEAD, newcomer], {"head"}, FollowerNodeCountTarget(1), growth))
        is is_taken
    )


def test_failing_followers_cannot_take_the_whole_cluster():
    nodes = workers(20)
    assert (
        len(
            nodes_for_new_followers(
                nodes,
                ids(nodes[:5]),
                FollowerNodeCountTarget(5),
                ExtraFollowerNodeRequest(wanted_node_count=20),
            )
        )
        == 2
    )


def test_actors_start_on_the_best_held_nodes_of_each_region():
    nodes = [HEAD, SPOT, EXCLUDED, DRAINING, node("far", "weur", spot=True), node("unheld")]
    assert ids(nodes_for_non_follower_actors(nodes, ids(nodes[:-1]))) == ["head", "far"]
    assert ids(nodes_for_non_follower_actors(nodes, {"draining"})) == ["unheld"]
    assert ids(nodes_for_non_follower_actors([DRAINING, EXCLUDED], {"draining"})) == ["draining"]
    assert nodes_for_non_follower_actors([HEAD], {"dead"}, requires_storage_label=True) == []


def test_head_gets_a_host_when_the_workers_have_their_share():
    hosts = [HostActorOccupancy(f"host:{number}", "b", 0, 1) for number in range(2)]
    assert [choose_node_for_host_actor(hosts[:count], ["a", "b"], 2, "a") for count in range(3)] == [
        "b",
        "b",
        "a",
    ]


def test_followers_on_spot_nodes_become_members_last():
    good = [FollowerLocation(f"follower:{number}", "head", "enam") for number in range(5)]
    spot = [
        FollowerLocation(f"follower:{number}", f"s{number}", "enam", "", NodeSuitability.SPOT)
        for number in (5, 6)
    ]
    names = {site.follower for site in good}
    assert set(choose_followers("id", good + spot, "enam", Regions())) == names
    assert len(choose_followers("id", good[1:] + spot, "enam", Regions())) == 5
    assert plan_follower_swaps("id", good + spot, sorted(names), "enam", Regions()) == []


def report(nodes, storage, actors=None):
    return build_node_report(
        nodes, storage, actors or {}, recompute_follower_node_count_target(nodes, storage)
    )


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
    text = "\n".join(line.plain for line in format_node_report(found))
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
    assert report([HEAD, node("a", storage_opt_in_label=True)], {"a"}).held[0].reason == "label"
    assert format_node_report(report([HEAD], {"head"})) == []


@pytest.mark.parametrize(
    ("cold", "storage", "count"),
    [
        ("/data/cold", "ab", 1),
        ("/data/cold", "a", 0),
        ("/data2", "ab", 0),
        ("s3://data", "ab", 0),
        ("", "ab", 0),
    ],
)
def test_report_warns_of_cold_storage_on_one_of_several_nodes(cold, storage, count):
    assert len(cold_storage_hints(Settings("system", "/data", b"", None, cold=cold), storage)) == count
