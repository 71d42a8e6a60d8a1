"""Four regions as far apart as on Earth, on real Ray nodes: how late copies are, and what becomes of lost packets."""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from itertools import combinations
from pathlib import Path
from typing import Final

import pytest
from tests.wan.network import Network
from tests.wan.nodes import Nodes
from tests.wan.outcomes import ended

from raylite.protocol.regions import Regions

REGIONS: Final = ("enam", "wnam", "weur", "eeur")
ONE_WAY_MS: Final = {pair: (Regions().round_trip_ms(*pair) or 0.0) / 2 for pair in combinations(REGIONS, 2)}


@pytest.fixture(scope="module")
def nodes() -> Iterator[Nodes]:
    """With a database whose primary is in enam."""
    if os.geteuid() != 0:
        pytest.skip("namespaces of a network of its own take root")
    folder = Path("/tmp") / f"raylite-wan-{os.getpid()}"  # Ray's sockets need a short path
    folder.mkdir()
    with Network({pair: ms / 1000 for pair, ms in ONE_WAY_MS.items()}) as network:
        made = Nodes(network, folder)
        made.raylite("create", "shop", "--location", "enam")
        made.raylite("execute", "shop", "--command", "CREATE TABLE t (region, n)")
        yield made
    subprocess.run(["rm", "-r", folder], check=True)


@pytest.fixture(autouse=True)
def empty_table(nodes: Nodes) -> None:
    """Rows that a failed test left would look like writes that were applied twice."""
    nodes.raylite("execute", "shop", "--command", "DELETE FROM t")


def use(nodes: Nodes, seconds: float) -> dict[str, subprocess.Popen[str]]:
    """Has a program in each region use the database for so long; returns once all do."""
    users = {
        one: nodes.begin(one, [sys.executable, "-m", "tests.wan.user", one, str(seconds)]) for one in REGIONS
    }
    for one in users.values():
        assert one.stdout is not None
        assert one.stdout.readline() == "begins\n"
    return users


def test_a_copy_is_hardly_later_than_light(nodes: Nodes) -> None:
    writer = nodes.begin("enam", [sys.executable, "-m", "tests.wan.user", "enam", "40"])
    late: defaultdict[str, list[float]] = defaultdict(list)
    while writer.poll() is None:
        for one in nodes.raylite("info", "shop")["actors"]:
            if one["confirm_lag_ms"] is not None:
                late[one["region"]].append(one["confirm_lag_ms"])
    writer.communicate()
    for region in REGIONS[1:]:
        lag_ms, light_ms = statistics.median(late[region]), ONE_WAY_MS["enam", region]
        print(f"enam to {region}: {lag_ms:.1f} ms, one way {light_ms:g}")
        assert len(late[region]) >= 5
        assert lag_ms < 1.2 * light_ms


@pytest.mark.parametrize("both_ways", [True, False])
def test_while_a_region_is_cut_off_the_others_go_on(nodes: Nodes, both_ways: bool) -> None:
    users = use(nodes, 60)
    time.sleep(10)
    others = [one for one in REGIONS if one != "weur"]
    nodes.network.lose(1.0, *[("weur", one) for one in others])
    if both_ways:
        nodes.network.lose(1.0, *[(one, "weur") for one in others])
    time.sleep(30)
    nodes.network.lose(0.0)
    said = ended(nodes, users)
    print({region: (len(one["acknowledged"]), round(one["pause"], 1)) for region, one in said.items()})
    for one in others:
        assert said[one]["pause"] < 10
    assert 20 < said["weur"]["pause"] < 50


def test_with_a_tenth_of_all_packets_lost_all_goes_on(nodes: Nodes) -> None:
    users = use(nodes, 40)
    nodes.network.lose(0.1)
    time.sleep(30)
    nodes.network.lose(0.0)
    said = ended(nodes, users)
    print({region: (len(one["acknowledged"]), round(one["pause"], 1)) for region, one in said.items()})
    for one in said.values():
        assert len(one["acknowledged"]) > 20
