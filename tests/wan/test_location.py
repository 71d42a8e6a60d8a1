"""Regional durability, a move and compression, between three regions with real delays."""

import os
import sys
import tempfile
import time
from itertools import combinations
from pathlib import Path

import pytest
from tests.wan.network import Network
from tests.wan.nodes import Nodes
from tests.wan.outcomes import ended

from raylite.protocol.regions import Regions

REGIONS = ("enam", "wnam", "weur")


@pytest.fixture
def nodes(request):
    if os.geteuid() != 0:
        pytest.skip("network namespaces need root")
    delays = {pair: Regions().round_trip_ms(*pair) / 2000 for pair in combinations(REGIONS, 2)}
    with tempfile.TemporaryDirectory(dir="/tmp") as folder, Network(delays) as network:
        made = Nodes(network, Path(folder), "--set", f"wan_compression={request.param}")
        made.raylite("create", "shop", "--location", "enam")
        made.raylite("execute", "shop", "--command", "CREATE TABLE t (region, n)")
        yield made


def measure(nodes, what, region, writes):
    """Return the median ms of a write, and the IP bytes between all regions per write, less the idle traffic."""

    def sent():
        return sum(way.sent_bytes for way in nodes.network.ways.values())

    time.sleep(15)
    before = sent()
    time.sleep(10)
    idle_per_second = (sent() - before) / 10
    writer = nodes.begin(region, [sys.executable, "-m", "tests.wan.writer", str(writes)])
    assert writer.stdout.readline() == "begins\n"
    began, before = time.monotonic(), sent()
    median_ms = float(writer.stdout.readline())
    size = (sent() - before - idle_per_second * (time.monotonic() - began)) / writes
    writer.communicate()
    print(f"{what}: {median_ms:.1f} ms and {size:,.0f} bytes between regions per write")
    return median_ms, size


@pytest.mark.parametrize("nodes", ["off"], indirect=True)
def test_without_compression_each_distant_peer_gets_whole_pages(nodes):
    assert measure(nodes, "multi-region, uncompressed", "enam", 300)[1] > 5 * 4096


@pytest.mark.parametrize("nodes", ["on"], indirect=True)
def test_regional_writes_need_no_distant_round_trip_and_a_move_fails_no_query(nodes):
    median_ms, size = measure(nodes, "multi-region", "enam", 300)
    assert median_ms > Regions().round_trip_ms("enam", "wnam")
    assert size < 5 * 1500
    nodes.raylite("durability", "shop", "region")
    assert measure(nodes, "region", "enam", 2000)[0] < Regions().round_trip_ms("enam", "wnam") / 4
    users = {
        one: nodes.begin(one, [sys.executable, "-m", "tests.wan.user", one, "60", "--default-timeout"])
        for one in REGIONS
    }
    assert all(one.stdout.readline() == "begins\n" for one in users.values())
    began = time.monotonic()
    assert nodes.raylite("move", "shop", "weur")["region"] == "weur"
    print(f"the move took {time.monotonic() - began:.0f} s")
    assert all(one.poll() is None for one in users.values()), "the load outlasts the move"
    said = ended(nodes, users)
    print({region: (len(one["acknowledged"]), round(one["pause"], 1)) for region, one in said.items()})
    assert [one["failed"] for one in said.values()] == [0, 0, 0]
    assert (
        measure(nodes, "region, after the move", "weur", 2000)[0]
        < Regions().round_trip_ms("weur", "enam") / 4
    )
