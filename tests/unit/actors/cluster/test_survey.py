"""Each follower runs where its journal is, whatever Ray calls the nodes after a restart."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylite.actors.cluster import nodes, ray_actors
from raylite.actors.cluster.survey import (
    assign_followers_to_nodes,
    duplicate_journal_errors,
    exclude_disks_of_other_systems,
    next_follower_number,
    scan_disks_and_start_followers,
)
from raylite.actors.startup.data_directory import DirectoryContents, JournalDirectory
from raylite.policies.placement.storage_nodes import JournalScanScope
from raylite.protocol.errors import Corrupt
from raylite.protocol.limits import FOLLOWERS
from raylite.protocol.quorum import Member, Members
from raylite.protocol.regions import Regions
from raylite.protocol.system import (
    FollowerLocation,
    Node,
    RegistryStartArguments,
    Settings,
    SystemRecord,
    parse_follower_number,
)
from raylite.protocol.versions import DATA_FORMAT_VERSION


def _nodes(*regions: str) -> list[Node]:
    return [Node(f"node-{number}", region) for number, region in enumerate(regions)]


def _held(nodes: Sequence[Node], *journals: Sequence[int]) -> dict[str, DirectoryContents]:
    """The journals on the disk of each node."""
    return {
        node.id: DirectoryContents(journals=tuple(_journal(number, node.id) for number in numbers))
        for node, numbers in zip(nodes, journals, strict=True)
    }


def _journal(number: int, disk: str) -> JournalDirectory:
    return JournalDirectory(number, "system", f"{disk}/followers/{number}", disk)


def _homes(sites: Sequence[FollowerLocation]) -> dict[int, str]:
    return {parse_follower_number(site.follower): site.node for site in sites}


def test_a_new_system_takes_five_nodes_in_all_regions() -> None:
    nodes = _nodes("enam", "enam", "enam", "enam", "weur", "weur", "apac")
    sites = assign_followers_to_nodes(nodes, _held(nodes, *[()] * 7), (), ())
    assert sorted(_homes(sites)) == list(range(5))
    assert len({site.node for site in sites}) == FOLLOWERS
    assert Counter(site.region for site in sites) == {"enam": 2, "weur": 2, "apac": 1}
    assert [site.region for site in sites] == [nodes[int(site.node[-1])].region for site in sites]


def test_fewer_nodes_than_five_share_five_followers_evenly() -> None:
    nodes = _nodes("enam", "weur", "apac")
    sites = assign_followers_to_nodes(nodes, _held(nodes, (), (), ()), (), ())
    assert sorted(Counter(site.node for site in sites).values()) == [1, 2, 2]


def test_after_a_restart_each_follower_is_where_its_journal_is() -> None:
    nodes = _nodes("enam", "weur", "apac", "enam", "weur")
    held = _held(nodes, [3], [0], [4], [2], [1])
    assert _homes(assign_followers_to_nodes(nodes, held, (), ())) == {
        3: "node-0", 0: "node-1", 4: "node-2", 2: "node-3", 1: "node-4",
    }  # fmt: skip


def test_a_journal_that_is_on_no_disk_is_not_made_up_elsewhere() -> None:
    nodes = _nodes("enam", "weur", "apac", "enam")
    held = _held(nodes, [0], [1], [2], [4])
    assert set(_homes(assign_followers_to_nodes(nodes, held, (), ()))) == {0, 1, 2, 4}


def test_a_node_with_an_empty_disk_gets_a_follower_with_a_number_of_its_own() -> None:
    nodes = _nodes("enam", "weur", "apac", "enam", "weur")
    held = _held(nodes, [0], [1], [2], [3], [])
    members = Members(tuple(Member(f"follower:{number}", "x") for number in range(5)))
    held["node-0"] = DirectoryContents(first_registry_members=members, journals=held["node-0"].journals)
    assert _homes(assign_followers_to_nodes(nodes, held, (), ()))[5] == "node-4"


def test_a_number_is_never_used_again() -> None:
    members = Members(tuple(Member(f"follower:{number}", "x") for number in range(7)))
    assert next_follower_number({}, ()) == 0
    assert next_follower_number({"a": DirectoryContents(next_follower_number=9)}, ()) == 9
    assert next_follower_number({"a": DirectoryContents(first_registry_members=members)}, ()) == 7
    assert next_follower_number({"a": DirectoryContents(journals=(_journal(11, "a"),))}, ()) == 12
    assert (
        next_follower_number(
            {"a": DirectoryContents(next_follower_number=9)}, [FollowerLocation("follower:20", "b", "enam")]
        )
        == 21
    )


def test_spare_followers_make_up_for_those_that_are_gone() -> None:
    nodes = _nodes("enam", "weur", "apac", "enam")
    held = _held(nodes, [0], [1], [2], [4])
    spared = assign_followers_to_nodes(nodes, held, (), (), spare=True)
    assert len(spared) == FOLLOWERS
    assert 5 in _homes(spared)


def test_a_journal_on_two_disks_is_refused() -> None:
    nodes = _nodes("enam", "weur")
    with pytest.raises(Corrupt, match=r"node-0/followers/1 .*node-1/followers/1"):
        assign_followers_to_nodes(nodes, _held(nodes, [0, 1], [1, 2]), (), ())


def test_a_node_that_joins_with_a_copy_of_a_follower_that_runs_holds_up_nobody() -> None:
    nodes = _nodes("enam", "weur")
    held = _held(nodes, [0, 1], [1, 2])
    sites = assign_followers_to_nodes(nodes, held, [FollowerLocation("follower:1", "node-0", "enam")], ())
    assert _homes(sites) | {0: "node-0", 1: "node-0", 2: "node-1"} == _homes(sites)
    assert [one.where for one in duplicate_journal_errors(held)] == ["follower:1"]


def test_a_node_with_another_systems_files_is_left_out_and_named() -> None:
    ours, theirs = (
        SystemRecord(DATA_FORMAT_VERSION, system, "registry", "secret") for system in ("system", "other")
    )
    nodes = _nodes("enam", "weur", "apac", "enam")
    held = _held(nodes, [0], [], [1], [])
    held["node-1"] = DirectoryContents(system_record=theirs)
    held["node-2"] = DirectoryContents(journals=(JournalDirectory(7, "third", "path", "inode"),))
    held["node-3"] = DirectoryContents(system_record=ours)
    usable, problems = exclude_disks_of_other_systems(held, ours)
    assert set(usable) == {"node-0", "node-3"}
    assert [("(other)" in one, "(third)" in one) for one in problems] == [(True, False), (False, True)]


def test_nodes_of_one_machine_may_share_a_directory() -> None:
    nodes = _nodes("enam", "weur", "apac")
    same = tuple(_journal(number, "one disk") for number in range(6))
    held = {node.id: DirectoryContents(journals=same) for node in nodes}
    assert Counter(_homes(assign_followers_to_nodes(nodes, held, (), ())).values()) == {
        "node-0": 2,
        "node-1": 2,
        "node-2": 2,
    }
    running = [FollowerLocation(f"follower:{number}", "node-2", "apac") for number in range(6)]
    homes = _homes(assign_followers_to_nodes(nodes, held, running, ()))
    assert {homes[number] for number in range(6)} == {"node-2"}


def test_virtual_regions_share_the_node_in_turn() -> None:
    nodes = _nodes("enam")
    sites = assign_followers_to_nodes(nodes, _held(nodes, [0, 2]), (), ("enam", "weur", "apac"), spare=True)
    regions = {parse_follower_number(site.follower): site.region for site in sites}
    assert regions == {0: "enam", 2: "apac", 3: "enam", 4: "weur", 5: "apac"}


_DISKS: st.SearchStrategy[Mapping[int, int]] = st.dictionaries(st.integers(0, 9), st.integers(0, 5))


@pytest.mark.slow
@given(_DISKS, st.sets(st.integers(0, 5), min_size=1), st.booleans())
def test_any_nodes_that_come_back_bring_exactly_their_followers(
    disks: Mapping[int, int], alive: set[int], spare: bool
) -> None:
    nodes = [Node(f"life-2-{disk}", "enam") for disk in sorted(alive)]
    held = {
        f"life-2-{disk}": DirectoryContents(
            next_follower_number=10,
            journals=tuple(_journal(n, str(disk)) for n, d in disks.items() if d == disk),
        )
        for disk in alive
    }
    homes = _homes(assign_followers_to_nodes(nodes, held, (), (), spare=spare))
    assert {n: home for n, home in homes.items() if n < 10} == {
        n: f"life-2-{disk}" for n, disk in disks.items() if disk in alive
    }
    with_journal = len(alive.intersection(disks.values()))
    assert len(set(homes.values())) == max(with_journal, min(len(alive), FOLLOWERS))
    assert not spare or len(homes) >= FOLLOWERS


def test_a_new_node_is_told_of_the_first_members_though_others_have_taken_their_place(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It was told of those of now. Other disks have the first ones, and no follower was started anywhere any more."""
    first, later = (Members((Member("follower:0", one),)) for one in ("first", "later"))
    settings = Settings("system", "data", b"key", Regions({}), False, ())
    record = SystemRecord(DATA_FORMAT_VERSION, "system", "registry", "secret")
    there, kept = _nodes("enam", "weur"), list[object]()
    held = {
        there[0].id: DirectoryContents(record, first, 5, (_journal(0, "node-0"),)),
        there[1].id: DirectoryContents(),
    }

    stored = [2, 0]

    def keep(_there: object, _data: str, _record: object, members: Members | None, *_: object) -> int:
        kept.append(members)
        return stored.pop(0)

    def remember(plan: RegistryStartArguments) -> None:
        kept.append(plan.members)

    def holdings(*_: object) -> dict[str, DirectoryContents]:
        return held

    def nothing(*_: object) -> None:
        """There is no actor yet."""

    monkeypatch.setattr(
        nodes, "load_registry_start_args", lambda: RegistryStartArguments(record, later, (), settings)
    )
    scope = JournalScanScope(new_node_ids=("node-0", "node-1"))
    monkeypatch.setattr(nodes, "live_nodes", lambda: there)
    monkeypatch.setattr(nodes, "scan_data_directories", holdings)
    monkeypatch.setattr(nodes, "store_system_metadata", keep)
    monkeypatch.setattr(nodes, "store_registry_start_args", remember)
    monkeypatch.setattr(ray_actors, "find_actor_handle", nothing)
    sites = scan_disks_and_start_followers((), settings, nothing, spare=False, scope=scope).follower_locations
    assert kept == [first, later]
    assert len(sites) == 2
    without = scan_disks_and_start_followers(
        (), settings, nothing, spare=False, scope=scope
    ).follower_locations
    assert [one.follower for one in without] == ["follower:0"], "nobody could note the number of a new one"


def test_a_registry_that_ray_starts_anew_knows_who_has_come_since_its_first_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Ray gives it what the first process got. A member whose node was away could not be replaced any more."""
    settings = Settings("system", "data", b"key", Regions({}), False, ())
    record = SystemRecord(DATA_FORMAT_VERSION, "system", "registry", "secret")
    there = _nodes("enam")
    held = {there[0].id: DirectoryContents(record, None, 6, (_journal(0, "node-0"),))}
    first, late = (
        FollowerLocation("follower:0", "node-0", "enam"),
        FollowerLocation("follower:5", "lost", "weur"),
    )
    kept: list[RegistryStartArguments] = []

    def holdings(*_: object) -> dict[str, DirectoryContents]:
        return held

    monkeypatch.setattr(
        nodes,
        "load_registry_start_args",
        lambda: RegistryStartArguments(record, Members(()), (first, late), settings),
    )
    monkeypatch.setattr(nodes, "live_nodes", lambda: there)
    monkeypatch.setattr(nodes, "scan_data_directories", holdings)
    monkeypatch.setattr(nodes, "store_system_metadata", lambda *_: 1)  # pyright: ignore[reportUnknownLambdaType, reportUnknownArgumentType]
    monkeypatch.setattr(nodes, "store_registry_start_args", kept.append)
    monkeypatch.setattr(ray_actors, "find_actor_handle", lambda _: None)  # pyright: ignore[reportUnknownLambdaType, reportUnknownArgumentType]
    found = scan_disks_and_start_followers((first,), settings, lambda _: None, spare=False).follower_locations
    assert late in found
    found = scan_disks_and_start_followers((first,), settings, lambda _: None, spare=True).follower_locations
    assert late in found
    assert kept[-1].sites == found


def test_a_follower_that_is_still_starting_is_not_given_a_second_one_beside_it() -> None:
    """Its journal says whose it is only once it has opened, and another node may join meanwhile."""
    nodes = _nodes("enam", "enam", "weur", "weur", "apac", "enam", "weur")
    held = _held(nodes, [0], [1], [2], [3], [4], [], [])
    known = [
        FollowerLocation(f"follower:{number}", f"node-{number}", nodes[number].region) for number in range(6)
    ]
    sites = assign_followers_to_nodes(nodes, held, known, ())
    assert _homes(sites) == {number: f"node-{number}" for number in range(6)}
    left = [one for one in nodes if one.id != "node-5"]
    del held["node-5"]
    assert 5 not in _homes(assign_followers_to_nodes(left, held, known, ()))
