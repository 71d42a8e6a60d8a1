"""Replacing a follower by command: in which databases, and that those that are asleep are woken for it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

import raylite
from raylite.actors.cluster import nodes, ray_calls
from raylite.client.system.followers import rebalance_followers_over_nodes, replace_follower
from raylite.protocol.catalogue import DatabaseEntry, PageOfDatabaseEntries
from raylite.protocol.errors import Unreachable
from raylite.protocol.quorum import Member, Members
from raylite.protocol.status import SystemOverview
from raylite.protocol.system import FollowerLocation


def entry(name: str, *followers: int, asleep: bool = False) -> DatabaseEntry:
    members = Members(tuple(Member(f"follower:{one}", "aa") for one in followers)) if followers else None
    return DatabaseEntry(f"id-{name}", name, members, "enam", (), "disabled", 0, None, asleep)


ENTRIES = [
    entry("awake", 0, 1, 2),
    entry("awake elsewhere", 1, 2, 4),
    entry("asleep", 0, 1, 2, asleep=True),
    entry("asleep elsewhere", 1, 2, 4, asleep=True),
    entry("only begun"),
]


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> list[tuple[object, ...]]:
    """What was asked of actors; primaries replace follower:0 by follower:3 where it is a member. param: who is ill."""
    made: list[tuple[object, ...]] = []
    ill = getattr(request, "param", "")

    async def call(actor: str, method: str, *arguments: object, seconds: float = 10.0) -> object:
        made.append((actor, method, *arguments))
        if method == "list_database_page":
            return PageOfDatabaseEntries(tuple(ENTRIES), len(ENTRIES))
        if method == "overview":
            return SystemOverview(("registry", "follower:0", "follower:1"), 1)
        if actor == ill:
            raise Unreachable(actor, "it is ill")
        return "" if "elsewhere" in actor else "follower:3"

    monkeypatch.setattr(ray_calls.actor_client, "call", call)
    monkeypatch.setattr(
        nodes,
        "load_registry_start_args",
        lambda: SimpleNamespace(sites=[FollowerLocation("follower:7", "gone", "enam")]),
    )
    return made


def test_all_that_may_have_it_are_asked_and_those_asleep_are_woken_first(
    calls: list[tuple[object, ...]],
) -> None:
    assert replace_follower("follower:0") == {
        "_registry": "follower:3",
        "awake": "follower:3",
        "asleep": "follower:3",
    }
    asked = ("replace_follower", "follower:0", "")
    assert calls[2:] == [
        ("registry", *asked),
        ("registry", "wake", "awake"),
        ("primary:awake", *asked),
        ("registry", "wake", "awake elsewhere"),
        ("primary:awake elsewhere", *asked),
        ("registry", "wake", "asleep"),
        ("primary:asleep", *asked),
    ]


@pytest.mark.parametrize("calls", ["primary:awake"], indirect=True)
def test_a_database_that_is_ill_keeps_no_other_from_being_seen_to(calls: list[tuple[object, ...]]) -> None:
    with pytest.raises(Unreachable, match="it is ill"):
        replace_follower("follower:0")
    assert calls[-1] == ("primary:asleep", "replace_follower", "follower:0", "")


def test_a_follower_that_the_system_does_not_have_is_refused(calls: list[tuple[object, ...]]) -> None:
    with pytest.raises(raylite.Error, match="no such follower"):
        replace_follower("follower:99")


def test_command_can_be_repeated_for_a_follower_whose_node_is_gone(calls):
    replace_follower("follower:7")
    assert ("registry", "replace_follower", "follower:7", "") in calls


def test_rebalance_takes_nodes_and_waits_for_their_followers(monkeypatch):
    made = []

    async def call(actor, method, *arguments, seconds):
        made.append((actor, method))
        answers = {
            "expand_followers_to_more_nodes": ["follower:5"],
            "find_followers_sharing_nodes": {"_registry": ("follower:0",)},
        }
        return answers.get(method, "follower:5")

    monkeypatch.setattr(ray_calls.actor_client, "call", call)
    assert rebalance_followers_over_nodes() == {"_registry": "follower:5"}
    assert made[:3] == [
        ("registry", "expand_followers_to_more_nodes"),
        ("follower:5", "endpoint"),
        ("registry", "find_followers_sharing_nodes"),
    ]


def test_what_is_no_followers_name_is_refused_before_anything_is_asked(
    calls: list[tuple[object, ...]],
) -> None:
    for name, other in (("primary:a", ""), ("follower:x", ""), ("follower:0", "registry")):
        with pytest.raises(raylite.Error, match="follower:0, follower:1 and so on"):
            replace_follower(name, other)
    assert calls == []
