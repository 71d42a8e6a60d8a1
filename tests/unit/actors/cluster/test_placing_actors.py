"""On which nodes Ray may start an actor, as label selectors."""

from __future__ import annotations

import pytest

from raylite.actors.cluster import ray_actors
from raylite.actors.cluster.nodes import NO_REGION, NODE_LABEL, REGION_LABEL
from raylite.policies.regions import Regions
from raylite.policies.system import Node, Settings

SETTINGS = Settings("system", "", b"", Regions())


def selectors(region: str, avoid: str = "", *, strictly: bool = False) -> list[dict[str, str]]:
    options = ray_actors.in_region(region, SETTINGS, avoid, strictly=strictly)
    return [options["label_selector"], *(one["label_selector"] for one in options["fallback_strategy"])]


def test_nodes_without_a_label_are_a_region_as_others_are(monkeypatch: pytest.MonkeyPatch) -> None:
    """What was to be there went to any node, however far."""
    there = [Node("a", NO_REGION), Node("b", "weur"), Node("c", "apac"), Node("d", "weur")]
    monkeypatch.setattr(ray_actors, "live_nodes", lambda: there)
    assert selectors("weur") == [{REGION_LABEL: "weur"}, {}]
    near, other = {REGION_LABEL: "!in(apac,weur)"}, {NODE_LABEL: "!a"}
    assert selectors(NO_REGION) == [near, {}]
    assert selectors(NO_REGION, "a") == [near | other, near, {}]
    assert selectors(NO_REGION, "a", strictly=True) == [near | other, other, {}]
    del there[1:]
    assert selectors(NO_REGION, "a") == [other, {}, {}]
