"""The rules for placing and promoting databases."""

import pytest

from raylite.policies.placement import promotion
from raylite.policies.placement.hosts import (
    HostActorOccupancy,
    choose_host_actor,
    choose_host_for_waking_database,
    choose_node_for_host_actor,
    effective_placement_mode,
    needs_another_host_actor,
)
from raylite.protocol.catalogue import DatabaseEntry, DatabaseState
from raylite.protocol.config import Config


@pytest.mark.parametrize(
    ("own", "system", "expected"),
    [("auto", "auto", "auto"), ("auto", "shared", "shared"), ("dedicated", "shared", "dedicated")],
)
def test_own_placement_overrides_the_systems(own, system, expected):
    assert effective_placement_mode(own, Config(placement=system)) == expected


def test_further_host_starts_ahead_for_primaries_only():
    assert needs_another_host_actor([], 1000, for_primary=False)
    assert not needs_another_host_actor([HostActorOccupancy("a", "n", 63, 1000)], 1000, for_primary=True)
    assert needs_another_host_actor([HostActorOccupancy("a", "n", 64, 1000)], 1000, for_primary=True)
    assert needs_another_host_actor([HostActorOccupancy("a", "n", 25, 54)], 25, for_primary=True)
    assert not needs_another_host_actor([HostActorOccupancy("a", "n", 999, 1000)], 1000, for_primary=False)
    assert not needs_another_host_actor(
        [HostActorOccupancy("a", "n", 64, 1000), HostActorOccupancy("starting", "n", 0, 0)],
        1000,
        for_primary=True,
    )


def test_node_with_two_hosts_gets_no_more_guests_than_another():
    hosts = [HostActorOccupancy(*one, 100) for one in (("a", "1", 5), ("b", "1", 5), ("c", "2", 8))]
    assert choose_host_actor(hosts) == "c"


def test_hosts_and_guests_spread():
    hosts = [
        HostActorOccupancy("a", "1", 5, 8),
        HostActorOccupancy("b", "2", 3, 8),
        HostActorOccupancy("c", "1", 1, 1),
    ]
    assert (choose_host_actor(hosts), choose_host_actor(hosts, "1"), choose_host_actor(hosts[2:])) == (
        "b",
        "a",
        "",
    )
    assert (
        choose_node_for_host_actor(hosts, ["1", "2"], 2),
        choose_node_for_host_actor(hosts, ["1", "2"], 1),
    ) == (
        "2",
        None,
    )


@pytest.mark.parametrize(("guests", "expected"), [(110, "old"), (111, "new")])
def test_wake_prefers_the_last_node_unless_it_is_much_fuller(guests, expected):
    hosts = [HostActorOccupancy("old", "1", guests, 800), HostActorOccupancy("new", "2", 10, 800)]
    assert choose_host_for_waking_database(hosts, "1") == expected


@pytest.mark.parametrize(("rate", "step", "expected"), [(50, 1, ["a"]), (5, 1, []), (50, 10, [])])
def test_only_sustained_load_makes_a_candidate(rate, step, expected):
    busy = promotion.BusyDatabaseTracker()
    for now in range(0, 41, step):
        busy.record_query_rates([("primary:a", rate)], now)
    assert [name for name, _ in busy.persistently_busy_databases(40)] == expected


def test_only_a_much_less_busy_database_is_displaced():
    assert promotion.database_to_move_to_shared_host({"a": 30.0, "b": 20.0}, 100.0) == "b"
    assert promotion.database_to_move_to_shared_host({"a": 30.0}, 100.0) == ""


def test_transition_outside_the_table_is_refused():
    with pytest.raises(ValueError, match="cannot go from active to creating"):
        DatabaseEntry("id", "a", None, "enam", (), "auto", 0).with_state(DatabaseState.CREATING)
