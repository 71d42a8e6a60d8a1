from collections import Counter

import pytest

from raylite.policies.placement.hosts import HostActorOccupancy
from raylite.policies.placement.spreading import plan_guest_moves
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.regions import Regions

A, B, C = (f"host:enam:{number}" for number in range(3))


def entry(name, primary, replica="", **fields):
    hosts = {f"primary:{name}": primary} | ({f"replica:{name}:enam": replica} if replica else {})
    return DatabaseEntry(name, name, None, "enam", ("enam",), "auto", 0, hosts_by_actor=hosts, **fields)


def plan(entries, names=(A, B, C), surplus=(), staying=(), capacity=1000):
    guests = Counter(host for one in entries for host in one.hosts_by_actor.values())
    hosts = [HostActorOccupancy(name, f"node of {name}", guests[name], capacity) for name in names]
    return plan_guest_moves(entries, hosts, surplus, staying, 4, Regions())


@pytest.mark.parametrize(
    ("before", "after"), [((2, 0, 0), (2, 0, 0)), ((9, 0, 0), (4, 3, 2)), ((100, 90, 80), (100, 90, 80))]
)
def test_primaries_move_until_the_nodes_are_about_even(before, after):
    homes = dict(enumerate(host for host, count in zip((A, B, C), before, strict=True) for _ in range(count)))
    while moves := plan([entry(str(name), host) for name, host in homes.items()]):
        assert len(moves) <= 4
        homes |= {int(move.actor.removeprefix("primary:")): move.target for move in moves}
    assert tuple(Counter(homes.values())[host] for host in (A, B, C)) == after


def test_replica_leaves_its_primarys_node_if_there_is_another():
    assert plan([entry("a", A, A)]) == [("replica:a:enam", A, B)]
    assert not plan([entry("a", A, A)], [A])
    assert not plan([entry("a", A, A)], staying={"replica:a:enam"})


def test_guests_leave_a_surplus_host_and_a_foreign_region():
    assert plan([entry("a", A)], surplus=[A]) == [("primary:a", A, B)]
    assert plan([entry("a", "host:weur:0")], [A, "host:weur:0"]) == [("primary:a", "host:weur:0", A)]


def test_primary_goes_to_the_nearest_region_while_its_own_has_no_host():
    near, far = "host:wnam:0", "host:apac:0"
    assert plan([entry("a", far)], [far, near]) == [("primary:a", far, near)]
    assert not plan([entry("a", near)], [far, near])


def test_no_move_breaks_residency_or_causes_an_eviction():
    confined = "host:enam:0:enam"
    assert not plan([entry(name, confined, allowed_regions=("enam",)) for name in "abcd"], [confined, B])
    assert not plan([entry("a", A), *(entry(name, B) for name in "bcd")], [A, B], surplus=[A], capacity=4)
