"""Where a primary or replica belongs: single cases, and properties of random worlds."""

import dataclasses
from collections import Counter
from random import Random

import pytest

from raylite.policies.failover import Urgency
from raylite.policies.placement.units import (
    HostState,
    Move,
    Place,
    Reason,
    Standing,
    Unit,
    World,
    decide_move,
)
from raylite.protocol.hosting import HostGroup, PlacementMode
from raylite.protocol.regions import Regions
from raylite.protocol.system import Node

AUTO, DEDICATED, ISOLATED, SHARED = PlacementMode
NEW, SUSPECT, FAILED, DRAINING = Standing.NEW, Standing.SUSPECT, Standing.FAILED, Standing.DRAINING
REGIONS = {"a": "enam", "b": "enam", "near": "wnam", "far": "apac"}


def host(node, rule=()):
    return ":".join(("host", node, *rule))


def hosted(node, mode=AUTO, region="enam", **fields):
    return Unit(True, region, (), mode, host(node), is_dedicated=False)._replace(**fields)


def dedicated(node, mode=AUTO, region="enam", **fields):
    return Unit(True, region, (), mode, f"own:{node}", is_dedicated=True)._replace(**fields)


def world(hosts=None, primaries=None, **standings):
    """Return a world in which each node has a host. It differs from a healthy, idle one by the arguments."""
    states = {host(node): HostState(HostGroup(region)) for node, region in REGIONS.items()}
    for node, fields in (hosts or {}).items():
        states[host(node)] = states[host(node)]._replace(**fields)
    return World(
        Regions(),
        {node: Node(node, region) for node, region in REGIONS.items()},
        dict.fromkeys(REGIONS, Standing.SETTLED) | standings,
        states,
        {process: node for node in REGIONS for process in (host(node), f"own:{node}")},
        Counter(primaries),
    )


FULL, CROWDED = {"has_room": False, "has_headroom": False}, {"has_headroom": False}
REPLICA = {"is_primary": False}
STAYS = None
CASES = {
    "at home": (hosted("a"), world(), STAYS),
    "abroad": (hosted("far"), world(), (Reason.REGION, "a", "host")),
    "abroad, to the emptier node": (hosted("far"), world(primaries={"a": 1}), (Reason.REGION, "b", "host")),
    "home is unproven": (hosted("near"), world(a=NEW, b=SUSPECT), STAYS),
    "home has failed": (hosted("far"), world(a=FAILED, b=FAILED), (Reason.REGION, "near", "host")),
    "home would evict": (hosted("near"), world({"a": CROWDED, "b": CROWDED}), STAYS),
    "its node has failed": (hosted("far", DEDICATED), world(far=FAILED), STAYS),
    "no promotion abroad while the hosts at home start": (
        hosted("far", DEDICATED),
        world({"a": {"is_steady": False}, "b": {"is_steady": False}, "near": FULL}),
        STAYS,
    ),
    "no promotion abroad while home has only the hosts of another rule": (
        hosted("far", DEDICATED),
        world({node: {"group": HostGroup("enam", ("enam",))} for node in "ab"} | {"near": FULL}),
        STAYS,
    ),
    "promotion abroad if the hosts at home are full": (
        hosted("far", DEDICATED),
        world({"a": FULL, "b": FULL, "near": FULL}),
        (Reason.MODE, "far", "own"),
    ),
    "its host is silent": (hosted("far"), world({"far": {"is_steady": False}}), STAYS),
    "flapping node": (hosted("a"), world(a=Standing.FLAPPING), (Reason.FLAPPING, "b", "host")),
    "flapping, and isolated": (
        dedicated("a", ISOLATED),
        world(a=Standing.FLAPPING),
        (Reason.FLAPPING, "b", "own"),
    ),
    "flapping, but nearest": (hosted("a"), world(a=Standing.FLAPPING, b=NEW), STAYS),
    "flapping is the last choice": (
        hosted("far"),
        world(far=DRAINING, a=Standing.FLAPPING, b=SUSPECT),
        (Reason.DRAIN, "b", "host"),
    ),
    "uneven": (hosted("a"), world(primaries={"a": 3}), (Reason.SPREAD, "b", "host")),
    "few": (hosted("a"), world(primaries={"a": 2}), STAYS),
    "nearly even": (hosted("a"), world(primaries={"a": 100, "b": 80}), STAYS),
    "surplus host": (hosted("a"), world({"a": {"is_surplus": True}}), (Reason.SURPLUS_HOST, "b", "host")),
    "stuck host": (hosted("a"), world({"a": {"is_stuck": True}}), (Reason.STUCK_HOST, "a", "host")),
    "another residency rule": (hosted("far", allowed_regions=("apac", "enam")), world(), STAYS),
    "replica beside its primary": (
        hosted("a", beside=host("a"), **REPLICA),
        world(),
        (Reason.APART, "b", "host"),
    ),
    "replica without another node": (hosted("a", beside=host("a"), **REPLICA), world(b=NEW), STAYS),
    "drain": (hosted("a"), world(a=DRAINING, b=SUSPECT), (Reason.DRAIN, "b", "host")),
    "drain of a region": (hosted("a"), world(a=DRAINING, b=FAILED), (Reason.DRAIN, "near", "host")),
    "drain avoids a suspect": (hosted("far"), world(far=DRAINING, a=SUSPECT), (Reason.DRAIN, "b", "host")),
    "drain avoids a full host": (
        hosted("far"),
        world({"a": FULL}, far=DRAINING),
        (Reason.DRAIN, "b", "host"),
    ),
    "drain of the last allowed node": (
        hosted("far", region="apac", allowed_regions=("apac",)),
        world(far=DRAINING),
        (Reason.DRAIN, None, None),
    ),
    "drain closes a hosted replica": (
        hosted("far", region="apac", **REPLICA),
        world(far=DRAINING),
        (Reason.DRAIN, None, None),
    ),
    "drain keeps a dedicated replica": (
        dedicated("near", region="wnam", beside="own:a", **REPLICA),
        world(near=DRAINING),
        (Reason.DRAIN, "b", "own"),
    ),
    "drain through a host": (dedicated("a", DEDICATED), world(a=DRAINING), (Reason.DRAIN, "b", "host")),
    "drain past a full host": (dedicated("a"), world({"b": FULL}, a=DRAINING), (Reason.DRAIN, "b", "own")),
    "drain in isolation": (dedicated("a", ISOLATED), world(a=DRAINING), (Reason.DRAIN, "b", "own")),
    "dedicated at home": (dedicated("a", DEDICATED), world(primaries={"a": 50}), STAYS),
    "dedicated abroad": (dedicated("far", DEDICATED), world(b=NEW), (Reason.REGION, "a", "host")),
    "replica abroad": (dedicated("a", region="apac", **REPLICA), world(), (Reason.REGION, "far", "own")),
    "promotion": (hosted("b", DEDICATED), world(), (Reason.MODE, "b", "own")),
    "demotion": (dedicated("b", SHARED), world(), (Reason.MODE, "b", "host")),
    "promotion follows the return": (hosted("near", DEDICATED), world(), (Reason.REGION, "a", "host")),
    "promotion waits for probation": (hosted("near", DEDICATED), world(a=NEW, b=NEW), STAYS),
    "promotion waits for the region": (hosted("near", DEDICATED), world(a=FAILED, b=FAILED), STAYS),
    "isolation waits for nothing": (
        hosted("near", ISOLATED),
        world(a=FAILED, b=FAILED),
        (Reason.MODE, "near", "own"),
    ),
    "relocation": (
        dedicated("a", region="apac", is_relocating=True),
        world(far=NEW),
        (Reason.RELOCATION, "far", "own"),
    ),
    "relocation to a failed region": (
        hosted("a", region="apac", is_relocating=True),
        world(far=FAILED),
        (Reason.RELOCATION, None, None),
    ),
    "blocked relocation delays no drain": (
        hosted("a", region="apac", is_relocating=True),
        world(a=DRAINING, far=FAILED, near=FAILED),
        (Reason.DRAIN, "b", "host"),
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_decision(case):
    unit, given, expected = CASES[case]
    found = move = decide_move(unit, given)
    if move:
        found = move.reason, move.to and move.to.node, move.to and ("own" if move.to.is_dedicated else "host")
    assert found == expected


def test_only_drains_relocations_and_isolation_end_transactions():
    planned = {
        (move.reason, unit.mode is ISOLATED and move.reason is Reason.MODE)
        for unit, given, _ in CASES.values()
        if (move := decide_move(unit, given)) and move.urgency is Urgency.PLANNED
    }
    assert planned == {
        (Reason.DRAIN, False),
        (Reason.STUCK_HOST, False),
        (Reason.RELOCATION, False),
        (Reason.MODE, True),
    }


def test_one_machine_with_simulated_regions_only_changes_modes_and_regions():
    machine = dataclasses.replace(world(), nodes={}, standings={})
    assert decide_move(hosted("far"), machine) is None
    assert decide_move(hosted("far", DEDICATED), machine).reason is Reason.MODE
    moved = Move(Reason.RELOCATION, Urgency.PLANNED, Place("apac", "", is_dedicated=False))
    assert decide_move(hosted("a", region="apac", is_relocating=True), machine) == moved


def settle(units, given):
    """Make one move at a time until none is left. Return the units, and each move with the unit that made it."""
    units, moves = [*units], []
    for unit in units:
        given.count(unit)
    for _ in range(20):
        before = len(moves)
        for number, unit in enumerate(units):
            if (move := decide_move(unit, given)) and (to := move.to):
                process = f"own:{to.node}" if to.is_dedicated else host(to.node, unit.allowed_regions)
                assert to.host in (None, process)
                moves.append((unit, move))
                given.count_move(unit, to._replace(host=process))
                units[number] = unit._replace(
                    process=process, is_dedicated=to.is_dedicated, is_relocating=False
                )
        if len(moves) == before:
            return units, moves
    raise AssertionError(f"the units keep moving: {moves[-3:]}")


@pytest.mark.parametrize(
    ("before", "after"), [((9, 0), (5, 4)), ((100, 0), (57, 43)), ((100, 80), (100, 80))]
)
def test_primaries_move_until_the_nodes_are_about_even(before, after):
    units, _ = settle([hosted("a")] * before[0] + [hosted("b")] * before[1], world())
    assert (units.count(hosted("a")), units.count(hosted("b"))) == after


def draw(chance):
    """Return random units in a random world."""
    regions, rules = ("enam", "wnam", "weur", "apac"), ((), ("apac", "weur"))
    nodes = [Node(f"n{n}", chance.choice(regions), head=n == 0) for n in range(chance.randint(1, 7))]
    homes = [(node, rule) for node in nodes for rule in rules if not rule or node.region in rule]
    hosts = {}
    for node, rule in homes:
        room = chance.choices(range(3), (1, 1, 6))[0]
        is_steady, is_surplus = chance.random() < 0.9, chance.random() < 0.1
        hosts[host(node.id, rule)] = HostState(
            HostGroup(node.region, rule), is_steady, room > 0, room > 1, is_surplus
        )
    processes = {host(node.id, rule): node.id for node, rule in homes} | {
        f"own:{one.id}": one.id for one in nodes
    }
    standings = {node.id: chance.choice([*Standing, *[Standing.SETTLED] * 6]) for node in nodes}
    units = []
    for _ in range(chance.randint(1, 30)):
        (node, rule), mode = chance.choice(homes), chance.choice([*PlacementMode])
        is_primary, is_dedicated = chance.random() < 0.7, chance.random() < 0.3
        region = chance.choice(rule or regions) if is_primary or is_dedicated else node.region
        process = f"own:{node.id}" if is_dedicated else host(node.id, rule)
        is_relocating = is_primary and chance.random() < 0.1
        beside = chance.choice([None, *processes])
        units.append(Unit(is_primary, region, rule, mode, process, is_dedicated, beside, is_relocating))
    return units, World(Regions(), {node.id: node for node in nodes}, standings, hosts, processes)


@pytest.mark.parametrize(
    "seeds", [range(150), pytest.param(range(150, 5000), marks=pytest.mark.slow)], ids=str
)
def test_random_worlds_settle_and_every_move_is_safe(seeds):
    for seed in seeds:
        units, given = draw(Random(seed))
        units, moves = settle(units, given)
        for unit, (reason, urgency, to) in moves:
            standing, region = given.standings[to.node], given.nodes[to.node].region
            assert region in (unit.allowed_regions or [region]), (seed, "it leaves its regions")
            assert standing < FAILED, (seed, "it goes to a failed or draining node")
            assert to.is_dedicated or not (unit.is_dedicated and unit.mode is ISOLATED), (
                seed,
                "it is hosted",
            )
            assert unit.is_primary or to.is_dedicated == unit.is_dedicated, (
                seed,
                "a replica changes its mode",
            )
            if urgency is Urgency.OPTIONAL and reason is not Reason.MODE:
                assert standing is Standing.SETTLED, (seed, "it leaves a working node for an unproven one")
        if any(standing < FAILED for standing in given.standings.values()):
            left = [one for one in units if given.standings[given.node_of(one.process)] is DRAINING]
            assert not [one for one in left if one.is_primary and not one.allowed_regions], seed
        fresh = World(given.regions, given.nodes, given.standings, given.hosts, given.nodes_by_process)
        assert settle(units, fresh) == (units, []), (seed, "a new registry would decide otherwise")
