"""What a program's routing policy gets, and what its mistakes cost."""

import asyncio
import itertools
import math
import sys
import threading
import warnings

import cloudpickle
import pytest
from tests.unit.routing_world import OTHER_HOST, database, in_world

import raylite
from raylite.actors.routing.routing import Routing
from raylite.cli.status.reports import print_system_status
from raylite.client.monitoring.system import SystemStatus, fetch_routing_policy
from raylite.policies.routing import Candidate, Nearest
from raylite.protocol.regions import Regions
from raylite.router.transport import custom_policy
from raylite.router.transport.custom_policy import CustomPolicy

REPLICA, PRIMARY = "replica:shop:weur", "primary:shop"


class Policy:
    def __init__(self, rank):
        self.rank = rank


class Unloadable:
    def __reduce__(self):
        return __import__, ("module_of_another_machine",)


def pickled(rank):
    return cloudpickle.dumps(Policy(rank))


def ranked(policy, candidates):
    return CustomPolicy(cloudpickle.dumps(policy), Nearest(), pytest.fail).rank("weur", candidates)


def test_policy_gets_every_candidate_in_the_default_order_and_with_a_time():
    candidates = [
        Candidate("dead", "weur", alive=False),
        Candidate("far", "apac"),
        Candidate("lagging", "eeur", lag_ms=10_000),
        Candidate("own", "weur"),
        Candidate("unmapped", "rack-7"),
        Candidate("primary", "enam", 85.0, primary=True),
    ]
    found = ranked(Policy(lambda _, all_: all_), candidates)
    assert [(one.actor, one.round_trip_ms, one.estimated) for one in found] == [
        ("own", 0.1, True),
        ("primary", 85.0, False),
        ("far", Regions().round_trip_ms("weur", "apac"), True),
        ("unmapped", math.inf, True),
        ("dead", 0.1, True),
        ("lagging", Regions().round_trip_ms("weur", "eeur"), True),
    ]


def test_nearest_with_its_own_coordinates_makes_its_own_estimates():
    found = ranked(
        Nearest(Regions({"paris": (48.9, 2.4)})), [Candidate("a", "apac"), Candidate("b", "paris")]
    )
    assert [one.actor for one in found] == ["b", "a"]


BROKEN = {
    "raises": (pickled(lambda *_: 1 / 0), "ZeroDivisionError"),
    "exits": (pickled(lambda *_: sys.exit(3)), "SystemExit"),
    "raises late": (pickled(lambda _, all_: (one if one.primary else 1 / 0 for one in all_[::-1])), "Zero"),
    "returns None": (pickled(lambda *_: None), "not iterable"),
    "returns names": (pickled(lambda _, all_: [one.actor for one in all_]), "no attribute 'actor'"),
    "is a string from an earlier release": (cloudpickle.dumps("nearest"), "no attribute 'rank'"),
    "needs a missing module": (
        cloudpickle.dumps(Unloadable()),
        "cannot be loaded.*module_of_another_machine",
    ),
}


async def use(world, policy):
    await world.add(database("shop", replica=OTHER_HOST))
    await world.routing.set_policy(policy)
    await asyncio.sleep(0.1)
    await world.query("shop")
    await world.query("shop", "SELECT 1")
    await asyncio.sleep(0.1)
    return (await world.caller.get_route("shop")).actors_nearest_first


@pytest.mark.parametrize(("policy", "reason"), BROKEN.values(), ids=BROKEN)
def test_default_replaces_a_broken_policy_and_status_says_so(policy, reason):
    async def case(world):
        with pytest.warns(RuntimeWarning, match=reason) as issued:
            assert await use(world, policy) == [REPLICA, PRIMARY]
        _, failure = await fetch_routing_policy(world.call_process)
        assert len(issued) == 1
        assert failure.partition(", ")[2] in str(issued[0].message)
        assert failure.startswith("in process")
        await world.routing.set_policy(b"")
        await world.routing.report_policy_failure(policy, "a late report")
        assert await fetch_routing_policy(world.call_process) == ("", "")

    in_world(case)


@pytest.mark.parametrize(
    ("rank", "order"),
    [
        (lambda *_: [], [PRIMARY]),
        (lambda *_: [Candidate("replica:other:weur", "weur")], [PRIMARY]),
        (lambda _, all_: itertools.cycle(all_[::-1]), [PRIMARY, REPLICA]),
    ],
    ids=["none", "foreign", "endless"],
)
def test_order_has_the_primary_and_only_the_databases_copies(rank, order):
    async def case(world):
        assert await use(world, pickled(rank)) == order
        assert await fetch_routing_policy(world.call_process) == ("Policy", "")

    in_world(case)


def test_policy_that_hangs_is_given_up(monkeypatch):
    monkeypatch.setattr(custom_policy, "RANK_SECONDS", 0.01)
    released, failures = threading.Event(), []
    monkeypatch.setattr(cloudpickle, "loads", lambda _: Policy(lambda *_: released.wait(5) and []))
    policy = CustomPolicy(b"", Nearest(), failures.append)
    candidates = [Candidate("own", "weur")]
    assert policy.rank("weur", candidates) == candidates
    released.set()
    assert policy.rank("weur", candidates) == candidates
    assert failures == ["this process has stopped using it (TimeoutError: `rank` took over 0.01 s)"]


def test_warning_that_is_an_error_stops_no_query():
    async def case(world):
        raised = []
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: raised.append(context["exception"])
        )
        with warnings.catch_warnings(action="error"):
            assert await use(world, b"no pickle") == [REPLICA, PRIMARY]
        assert [*map(type, raised)] == [RuntimeWarning]

    in_world(case)


@pytest.mark.filterwarnings("ignore:The routing policy failed")
def test_failure_is_reported_again_to_a_new_routing_actor():
    async def case(world):
        await use(world, BROKEN["raises"][0])
        await world.routing.stop()
        world.routing = Routing(world)
        await asyncio.sleep(25)
        assert (await world.caller.get_route("shop")).actors_nearest_first == [REPLICA, PRIMARY]
        await asyncio.sleep(0.1)
        assert "ZeroDivisionError" in (await fetch_routing_policy(world.call_process))[1]

    in_world(case)


def test_status_prints_the_policy_and_its_failure(capsys):
    status = SystemStatus((), (), 0, routing_policy="Mine", routing_policy_failure="KeyError: [oc]")
    print_system_status(status, as_json=False)
    printed = " ".join(capsys.readouterr().out.split())
    assert "Routing policy: Mine The routing policy failed: KeyError: [oc]" in printed


class Waits:
    async def rank(self, caller_region, candidates):
        return candidates


@pytest.mark.parametrize(
    "mistake",
    [
        "nearest",
        lambda _, all_: all_,
        Nearest,
        Policy(1),
        Policy(lambda all_: all_),
        Waits(),
        Policy([].append),
    ],
    ids=["string", "function", "class", "no method", "one argument", "async", "built in"],
)
def test_object_that_is_no_policy_is_refused(mistake):
    with pytest.raises(raylite.ParameterError, match="Pass an instance of a class with `def rank"):
        raylite.set_routing_policy(mistake)


def test_policy_that_cannot_be_pickled_is_refused():
    policy = Nearest()
    policy.turns = (one for one in "ab")
    with pytest.raises(raylite.ParameterError, match="cannot be pickled"):
        raylite.set_routing_policy(policy)
