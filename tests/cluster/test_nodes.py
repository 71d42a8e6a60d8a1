"""Several real Ray nodes: who is where, what a lost node costs, and that each follower finds its own journal again."""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from tests.cluster.node_checks import REGIONS, sessions_read_near, tolerates
from tests.support.several_nodes import NODES, SeveralNodes
from tests.support.waiting import until
from tests.support.writers import Writers

import raylite
from raylite.actors.cluster import ray_calls
from raylite.protocol.status import DatabaseFileCheck
from raylite.router.background import background

FOLLOWERS = [f"follower:{number}" for number in range(5)]
COPIES = ["primary:shop", *(f"replica:shop:{region}" for region in REGIONS)]


async def copies_agree() -> bool:
    asked = [ray_calls.call(actor, "check", seconds=10) for actor in COPIES]
    found = await asyncio.gather(*asked, return_exceptions=True)
    whole = [one for one in found if isinstance(one, DatabaseFileCheck) and not one.problems]
    return len(whole) == len(COPIES) and len({(one.bookmark, one.digest) for one in whole}) == 1


def everybody_is_where_it_should_be(cluster: SeveralNodes) -> bool:
    regions = [NODES.get(cluster.where(actor), "") for actor in COPIES]
    return sorted(map(cluster.where, FOLLOWERS)) == sorted(NODES) and regions == ["weur", *REGIONS]


async def everybody_is_back(cluster: SeveralNodes) -> bool:
    return await asyncio.to_thread(everybody_is_where_it_should_be, cluster)


async def status_says(cluster: SeveralNodes, tolerated: int, missing: list[str]) -> bool:
    status = await asyncio.to_thread(cluster.command, "status")
    assert isinstance(status, dict)
    return (status["tolerated_nodes"], status["missing"]) == (tolerated, missing)


async def begin() -> Writers:
    database = await raylite.connect_async("shop", create=True, location_hint="weur")
    await database.exec("CREATE TABLE t (client INTEGER, n INTEGER)")
    await sessions_read_near()
    writers = Writers(database)
    await writers.acknowledges_after(time.monotonic(), 20)
    return writers


async def end(writers: Writers) -> None:
    await writers.stop()
    await writers.check()
    await until(copies_agree, 45)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SeveralNodes]:
    made = SeveralNodes(tmp_path)
    yield made
    made.stop()


@pytest.mark.timeout(400)
def test_a_lost_node_costs_nothing_acknowledged_brings_its_journal_back_or_is_replaced(
    cluster: SeveralNodes,
) -> None:
    writers = background.run(begin())
    try:
        assert everybody_is_where_it_should_be(cluster)
        assert background.run(tolerates(2))
        journals = {cluster.where(one): one for one in FOLLOWERS}
        lost, moment = cluster.where("primary:shop"), time.monotonic()
        cluster.lose(lost)
        background.run(writers.acknowledges_after(time.monotonic(), 45))
        print(f"writes {time.monotonic() - moment:.1f} s after the primary's node was lost")
        background.run(until(partial(status_says, cluster, 1, [journals[lost]]), 45))
        (neighbour,) = {"c", "d"} - {lost}  # the database runs in that node's host first
        raylite.connect("more", create=True, placement="shared").exec("CREATE TABLE t (n)")
        background.run(until(partial(runs_on, cluster, "primary:shop", neighbour), 45))
        cluster.add(lost)
        background.run(until(lambda: tolerates(2), 45))
        print(f"all five followers {time.monotonic() - moment:.1f} s after that")
        background.run(until(partial(everybody_is_back, cluster), 45))
        a_follower_is_replaced_by_command(cluster)
        background.run(writers.acknowledges_after(time.monotonic(), 20))
    finally:
        background.run(writers.stop())
    background.run(end(writers))


def a_follower_is_replaced_by_command(cluster: SeveralNodes) -> None:
    """Its node is gone for good, and another one has come."""
    cluster.add("f")
    background.run(until(partial(leaves_unused, 1), 45))
    lost = next(name for name in "cde" if cluster.where("primary:shop") != name)
    gone = next(one for one in FOLLOWERS if cluster.where(one) == lost)
    cluster.lose(lost)
    moment = time.monotonic()
    background.run(until(partial(runs_on, cluster, "follower:5", "f"), 45))
    replaced = cluster.command("replace-follower", gone)
    print(f"{gone} was replaced {time.monotonic() - moment:.1f} s after its node was lost")
    databases = ("_registry", "shop", "more")
    # If the registry first saw the new node after the loss, it has begun without the command.
    assert all(row["database"] in databases and row["follower"] == "follower:5" for row in replaced)
    background.run(until(lambda: tolerates(2), 45))
    assert cluster.command("replace-follower", gone) == []


async def leaves_unused(count: int) -> bool:
    """Whether at least five nodes have joined, and raylite holds all but `count` of them."""
    report = await asyncio.to_thread(raylite.held_nodes)
    return report.unused == count and len(report.held) + count >= 5


async def runs_on(cluster: SeveralNodes, actor: str, node: str) -> bool:
    return await asyncio.to_thread(cluster.where, actor) == node


@pytest.mark.timeout(180)
def test_after_a_restart_of_all_nodes_each_follower_is_where_its_journal_is(tmp_path: Path) -> None:
    first = SeveralNodes(tmp_path, "ace")
    try:
        writers = background.run(begin())
        background.run(end(writers))
        homes = {follower: first.where(follower) for follower in FOLLOWERS}
    finally:
        first.stop()
    shutil.rmtree(first.disk("e"))
    second = SeveralNodes(tmp_path, "eca", cold=str(first.disk("a") / "cold"))
    try:
        found = {follower: second.where(follower) for follower in FOLLOWERS}
        assert found == {follower: "" if disk == "e" else disk for follower, disk in homes.items()}
        assert second.where("follower:5") == "e"
        background.run(all_is_there(writers))
        background.run(until(copies_agree, 45))
    finally:
        second.stop()


async def all_is_there(writers: Writers) -> None:
    """The same as `Writers.check`, in another life of the system."""
    rows = await (await raylite.connect_async("shop")).prepare("SELECT client, n FROM t").raw()
    assert writers.acknowledged <= {(client, n) for client, n in rows}
    await sessions_read_near()


@pytest.mark.timeout(300)
def test_what_began_on_one_node_survives_its_loss_once_followers_were_moved(tmp_path: Path) -> None:
    async def begin_alone() -> Writers:
        database = await raylite.connect_async("shop", create=True)
        await database.exec("CREATE TABLE t (client INTEGER, n INTEGER)")
        return Writers(database)

    first = SeveralNodes(tmp_path, "a")
    try:
        writers = background.run(begin_alone())
        assert background.run(tolerates(0))
        for name in "bcde":
            first.add(name)
        background.run(until(partial(leaves_unused, 2), 60))  # raylite takes the first node of each region
        assert "raylite rebalance" in first.command("status")["nodes"]["hints"][0]
        moment = time.monotonic()
        moved = first.command("rebalance")
        print(f"{moved} moved in {time.monotonic() - moment:.1f} s")
        assert background.run(tolerates(2))
        assert "is in one node's data directory" in raylite.held_nodes().hints[-1]
        background.run(writers.stop())
        background.run(writers.check())
    finally:
        first.stop()
    cold = shutil.copytree(first.disk("a") / "cold", tmp_path / "cold")
    shutil.rmtree(first.disk("a"))
    second = SeveralNodes(tmp_path, "bcde", cold=str(cold))
    try:
        assert raylite.held_nodes().hints == ()
        background.run(all_is_there(writers))
    finally:
        second.stop()


@pytest.mark.timeout(400)
def test_node_is_taken_only_once_it_can_read_cold_storage(tmp_path, monkeypatch):
    right, wrong = tmp_path / "right.key", tmp_path / "wrong.key"
    right.write_text("0a" * 32)
    wrong.write_text("0b" * 32)
    monkeypatch.setenv("RAYLITE_COLD_KEY_FILE", str(right))
    cluster = SeveralNodes(tmp_path, "a", cold=str(tmp_path / "cold"))

    async def is_refused():
        return "raylite cold copy" in str(await asyncio.to_thread(cluster.command, "status"))

    try:
        cluster.add("c", RAYLITE_COLD_KEY_FILE=str(wrong))  # the first node of its region
        background.run(until(is_refused, 90), seconds=None)
        assert not (cluster.disk("c") / "followers").exists()
        shutil.copy(right, wrong)
        cluster.command("rebalance")
        assert len(raylite.held_nodes().held) == 2
        assert not background.run(is_refused())
    finally:
        cluster.stop()
