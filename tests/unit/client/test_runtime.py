"""The errors of a client that cannot join a system."""

from __future__ import annotations

import asyncio

import pytest

from raylite.actors.cluster import ray_calls
from raylite.client import connecting, lifecycle
from raylite.protocol.errors import InvalidName, Unreachable
from raylite.protocol.regions import Regions
from raylite.protocol.system import Settings
from raylite.runtime.ports.registry import RegistryClient, WaitUntilReady


def test_a_process_that_has_left_its_cluster_starts_no_other() -> None:
    """Ray does that when it is asked for an actor; the fixture `no_ray` fails then."""
    with pytest.raises(Unreachable, match="has disconnected from the Ray cluster"):
        asyncio.run(RegistryClient(ray_calls.call).perform(WaitUntilReady()))


def test_a_system_that_cannot_be_joined_leaves_nothing_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> None:
        raise Unreachable("Ray", "away")

    monkeypatch.setattr(lifecycle, "init", refuse)
    with pytest.raises(Unreachable):  # and no warning of a coroutine that nobody awaited
        connecting.connect("shop")


def test_a_region_that_there_is_not_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        lifecycle,
        "settings",
        lambda: Settings("system", "", b"", Regions(), simulated_region_names=("enam", "weur")),
    )
    with pytest.raises(InvalidName, match="the available regions are: enam, weur"):
        asyncio.run(connecting.connect_async("shop", region="mars"))
