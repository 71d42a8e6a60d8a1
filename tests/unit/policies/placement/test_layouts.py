"""The choice of followers and of their nodes in seeded random clusters, against every other choice."""

import random
from collections import Counter
from itertools import combinations
from types import SimpleNamespace

import pytest

from raylite.policies.placement.followers import (
    assign_follower_actors_to_nodes,
    choose_followers,
    follower_for_fault_tolerance,
    followers_of_weak_layouts,
    plan_follower_swaps,
)
from raylite.policies.placement.location import quorum_in_one_region_warning
from raylite.policies.placement.node_report import build_node_report
from raylite.policies.placement.storage_nodes import (
    MAX_FOLLOWER_SPREAD_REQUEST,
    ExtraFollowerNodeRequest,
    nodes_for_new_followers,
)
from raylite.protocol.regions import Regions
from raylite.protocol.system import FollowerLocation, FollowerNodeCountTarget, Node

REGIONS = ("enam", "weur", "apac", "sam", "oc")
SEEDS = range(300)
FIVE = FollowerNodeCountTarget(5)


def nodes_in(*zones_by_region, **traits):
    """Return a node for each letter, which names its zone."""
    return [
        Node(f"{region}{number}", region, zone, **traits)
        for region, zones in zip(REGIONS, zones_by_region, strict=False)
        for number, zone in enumerate(zones)
    ]


def followers_on(nodes):
    return [FollowerLocation(f"follower:{n}", one.id, one.region, one.zone) for n, one in enumerate(nodes)]


def random_nodes(chance, count):
    regions = REGIONS[: chance.choice([1, 2, 3, 3, 3, 4, 5])]
    zones = {region: "abcd"[: chance.randint(1, 4)] for region in regions}
    homes = chance.choices(regions, [chance.randint(1, 3) for _ in regions], k=count)
    return [Node(f"n{n}", region, chance.choice(zones[region])) for n, region in enumerate(homes)]


def random_followers(chance):
    nodes = random_nodes(chance, chance.randint(2, 9))
    return followers_on(nodes + chance.choices(nodes, k=max(5, chance.randint(len(nodes), 9)) - len(nodes)))


def losses_survived(domains):
    """Try every set of failed domains."""
    for count in 2, 1:
        failures = combinations(set(domains), min(count, len(set(domains))))
        if all(sum(one not in failed for one in domains) >= 3 for failed in failures):
            return count
    return 0


def merit(layout):
    """What a layout survives, computed without the policy's functions."""
    nodes = [site.node for site in layout]
    return (
        losses_survived(nodes),
        -sum(one == other for one, other in combinations(nodes, 2)),
        losses_survived([site.region for site in layout]),
        losses_survived([(site.region, site.zone) for site in layout]),
    )


def best_merit(sites):
    return max(map(merit, combinations(sites, 5)))


def named(sites, names):
    return [site for site in sites if site.follower in names]


def names_of(sites):
    return [site.follower for site in sites]


def ids(nodes):
    return [node.id for node in nodes]


def test_new_database_survives_as_much_as_any_layout():
    for seed in SEEDS:
        sites = random_followers(chance := random.Random(seed))
        chosen = choose_followers(str(seed), sites, chance.choice(REGIONS), Regions())
        assert merit(named(sites, chosen)) == best_merit(sites), seed


def test_replacement_survives_as_much_as_any_other():
    for seed in SEEDS:
        sites = random_followers(chance := random.Random(seed))
        stay = chance.sample(sites, 4)
        others = [site for site in sites if site not in stay]
        chosen = choose_followers(str(seed), others, chance.choice(REGIONS), Regions(), 1, stay)
        assert merit(stay + named(sites, chosen)) == max(merit([*stay, one]) for one in others), seed


@pytest.mark.parametrize("is_moving", [False, True])
def test_swaps_reach_the_best_layout_and_never_weaken_a_database(is_moving):
    for seed in SEEDS:
        sites = random_followers(chance := random.Random(seed))
        best, near = best_merit(sites), chance.choice(REGIONS)
        for _ in range(5):
            members = names_of(chance.sample(sites, 5))
            for old, new in plan_follower_swaps("db", sites, members, near, Regions(), is_moving=is_moving):
                before = merit(named(sites, members))
                assert is_moving or before < best, seed
                assert new not in members
                members[members.index(old)] = new
                assert merit(named(sites, members)) >= before, seed
            assert merit(named(sites, members)) == best, seed
            assert not plan_follower_swaps("db", sites, members, near, Regions(), is_moving=is_moving), seed


def test_every_weak_layout_has_a_follower_that_the_repair_looks_for():
    for seed in SEEDS:
        sites = random_followers(random.Random(seed))
        others = [site for site in sites if site.follower not in followers_of_weak_layouts(sites)]
        assert {*map(merit, combinations(others, 5))} <= {best_merit(sites)}, seed


@pytest.mark.parametrize("zones", [["aaaaaaaa"], ["aaaa", "aaaa"], ["aa", "aa", "aa"], ["abc", "a", "a"]])
def test_repair_reads_no_database_if_all_layouts_are_equal(zones):
    assert followers_of_weak_layouts(followers_on(nodes_in(*zones))) == []


def test_three_zones_of_one_region_get_two_followers():
    sites = followers_on(nodes_in("abc", "aa", "aa"))
    for number in range(20):
        chosen = named(sites, choose_followers(str(number), sites, "enam", Regions()))
        assert Counter(site.region for site in chosen) == {"enam": 2, "weur": 2, "apac": 1}


def test_followers_share_no_node_for_the_sake_of_a_region():
    nodes = nodes_in("abc", "a", "a")
    sites = followers_on([*nodes, nodes[-1]])
    assert len({site.node for site in named(sites, choose_followers("db", sites, "enam", Regions()))}) == 5
    assert follower_for_fault_tolerance(nodes, sites[:5], 5) == ()


def test_four_nodes_get_a_further_follower_if_their_fifth_gives_a_region_a_quorum():
    nodes = nodes_in("ab", "a", "a")
    sites = followers_on([*nodes, nodes[0]])
    (added,) = follower_for_fault_tolerance(nodes, sites, 5)
    assert added.region != "enam"
    assert follower_for_fault_tolerance(nodes, [*sites, added], 6) == ()


def test_new_system_takes_the_nodes_that_survive_the_most():
    for seed in SEEDS:
        nodes = random_nodes(chance := random.Random(seed), chance.randint(1, 9))
        taken = nodes_for_new_followers(nodes, (), growth=MAX_FOLLOWER_SPREAD_REQUEST)
        assert len(taken) == min(5, len(nodes)), seed
        possible = followers_on(nodes * (1 if len(nodes) >= 5 else 6 - len(nodes)))
        assert merit(assign_follower_actors_to_nodes(taken, {}, 0)) == best_merit(possible), seed


def test_running_system_takes_only_the_nodes_that_a_region_needs():
    for seed in SEEDS:
        nodes = random_nodes(chance := random.Random(seed), chance.randint(6, 9))
        held = chance.sample(nodes, 5)
        taken = nodes_for_new_followers(nodes, ids(held), FIVE)
        regions_lost = best_merit(followers_on(nodes))[2]
        assert best_merit(followers_on(held + taken))[2] == regions_lost, seed
        assert not nodes_for_new_followers(nodes, ids(held + taken), FIVE), seed
        for node in taken:
            rest = [one for one in held + taken if one is not node]
            is_only_one = node.region not in {one.region for one in rest}
            assert is_only_one or best_merit(followers_on(rest))[2] < regions_lost, seed


def test_autoscaled_node_ends_a_regions_quorum_only_on_request():
    held = nodes_in("abc", "a", "a")
    nodes = [*held, Node("new", "weur", "a", autoscaled=True)]
    for growth in ExtraFollowerNodeRequest(), ExtraFollowerNodeRequest(wanted_regions=("weur",)):
        assert nodes_for_new_followers(nodes, ids(held), FIVE, growth) == []
    assert ids(nodes_for_new_followers(nodes, ids(held), FIVE, MAX_FOLLOWER_SPREAD_REQUEST)) == ["new"]
    assert "could use 1 node more" in build_node_report(nodes, ids(held), {}, FIVE).hints[0]


def test_report_does_not_call_a_node_surplus_that_ends_a_regions_quorum():
    nodes = nodes_in("abc", "aa", "a")
    found = build_node_report(nodes, ids(nodes), {}, FIVE)
    assert [one.reason for one in found.held] == ["journal"] * 3 + ["region"] * 3
    assert "holds 1 node more than it needs (enam2)" in found.hints[0]


@pytest.mark.parametrize(
    ("zones", "durability", "allowed", "advice"),
    [
        (
            ["abc", "a", "a"],
            "multi-region",
            (),
            "enam, which has 3 of its 5 followers. Add a node in apac or weur",
        ),
        (["abc", "aa"], "multi-region", (), "Add a third region"),
        (["abc", "aa", "aa"], "multi-region", (), "Wait for the automatic repair"),
        (["abc", "aa", "aa"], "multi-region", ("enam", "weur"), "restricted to enam, weur"),
        (["aa", "aa", "a"], "multi-region", (), ""),
        (["abcde"], "multi-region", (), ""),
        (["abcde", "aa"], "multi-region", ("enam",), ""),
        (["abcde", "aa"], "region", (), ""),
    ],
)
def test_warning_about_a_quorum_in_one_region_says_what_to_add(zones, durability, allowed, advice):
    entry = SimpleNamespace(name="shop", durability=durability, allowed_regions=allowed)
    sites = followers_on(nodes_in(*zones))
    warning = quorum_in_one_region_warning(entry, sites[:5], sites)
    assert advice in warning if advice else not warning
