"""The placer's index follows the catalogue, and does not grow with the number of equal tenants."""

import msgspec

from raylite.actors.registry.catalogue.awake import AwakeDatabases
from raylite.actors.registry.placement.unit_index import UnitIndex
from raylite.protocol.catalogue import DatabaseEntry, DatabaseState
from raylite.protocol.config import Config


def entry(name, host="host:enam:0", replication="auto", database_id=""):
    found = DatabaseEntry(database_id or f"id of {name}", name, None, "enam", ("weur",), replication, 0)
    return found.with_host_actor_assignments({f"primary:{name}": host} if host else {})


def indexed(*entries):
    awake, index = AwakeDatabases(), UnitIndex(Config())
    awake.listeners.append(index.update)
    for one in entries:
        awake.update_entry(one.name, one)
    return awake, index


def groups(index):
    return sorted(sorted(actors) for actors in index.actors_by_unit.values())


def test_tenants_of_one_host_share_a_unit():
    _, index = indexed(*(entry(f"db{number}", f"host:enam:{number % 2}") for number in range(100)))
    assert [len(one) for one in groups(index)] == [50, 50]


def test_index_follows_moves_renames_hibernations_and_deletions():
    awake, index = indexed(entry("a"), entry("b"), entry("c"))
    awake.update_entry("a", entry("a", host=""))
    assert groups(index) == [["primary:a"], ["primary:b", "primary:c"], ["replica:a:weur"]]
    awake.update_entry("c", entry("c", database_id="id of b"))  # the old `c` was deleted unnoticed
    assert groups(index) == [["primary:a"], ["primary:c"], ["replica:a:weur"]]
    assert awake.find_by_id("id of c") is None
    awake.update_entry("a", entry("a").with_state(DatabaseState.HIBERNATED))
    awake.update_entry("c", None)
    assert (groups(index), awake.entries_by_name) == ([], {})


def test_only_a_new_kind_of_unit_is_news():
    _, index = indexed(first := entry("a"))
    assert not index.update(None, entry("b"))
    assert index.update(first, msgspec.structs.replace(first, placement_mode="dedicated"))


def test_listed_replica_is_missed_until_it_starts():
    awake, index = indexed(entry("auto"), listed := entry("listed", replication="weur"))
    assert [*index.lacking_replicas] == ["listed"]
    hosts = listed.hosts_by_actor | {"replica:listed:weur": "host:weur:0"}
    awake.update_entry("listed", listed.with_host_actor_assignments(hosts))
    assert not index.lacking_replicas
