"""Five nodes in three regions do what docs/guides/read-replication.md and docs/operations/regions.md say."""

import json
import subprocess
import sys
import time

import pytest
from tests.operations import proxy
from tests.operations.conftest import new_machines
from tests.operations.deployment import DEADLINE_SECONDS, Deployment, say
from tests.operations.normal_state import (
    AWAY,
    HOME,
    SLEEPER,
    regions_of_nodes,
    wait_until_normal,
)
from tests.operations.regions import LANS, NODES
from tests.support.doc_examples import ROOT
from tests.support.ray_processes import printed_lines
from tests.support.waiting import wait_until

READ = "SELECT count(*) AS n FROM t"
TASK = """
import json, time, ray, raylite

session = raylite.connect("shop").with_session()
session.execute("INSERT INTO t VALUES (1)")

@ray.remote
def read(session):
    reads = []
    for _ in range(20):
        result = session.prepare("SELECT count(*) AS n FROM t").all()
        reads.append((result.results[0]["n"], result.meta.served_by_region))
        time.sleep(0.2)
    return reads

print(json.dumps(ray.get(read.options(label_selector={"ray.io/availability-region": "apac"}).remote(session))))
"""


@pytest.mark.timeout(900)
def test_a_region_reads_its_own_replica_also_while_it_is_cut_off(tmp_path):
    with new_machines(tmp_path, in_regions=True) as machines:
        cluster = Deployment(machines)
        token = cluster.start_nodes()
        cluster.wait_until_healed()
        machines[LANS["apac"]].boot()
        cluster.raylite("create", "shop", "--location", "enam", "--placement", "shared")

        def query(region, sql, bookmark=""):
            """Return the rows, the serving region and the bookmark, or None if the region's gateway fails."""
            url = f"http://{NODES[region][0]}:8787/client/v4/accounts/a/d1/database/shop/query"
            options = "-H", f"Authorization: Bearer {token}", "-H", f"x-d1-bookmark: {bookmark}"
            options += "--json", json.dumps({"sql": sql}), "-w", "\n%header{x-d1-bookmark}"
            if (printed := proxy.curl(machines[LANS[region]], url, *options)) is None:
                return None
            body, bookmark = printed.rsplit("\n", 1)
            (result,) = json.loads(body)["result"]
            return result["results"], result["meta"]["served_by_region"].lower(), bookmark

        def write():
            return query("enam", "INSERT INTO t VALUES (1)", "first-primary")[2]

        query("enam", "CREATE TABLE t (n)")
        wait_until(
            lambda: query("apac", "SELECT 1", "first-unconstrained")[1] == "apac", what="a replica in apac"
        )
        environment = cluster.environment("head")
        _, printed = cluster.head.run(sys.executable, "-P", "-c", TASK, environment=environment)
        counts, regions = zip(*json.loads(printed_lines(printed)[-1]), strict=True)
        say(f"a new Ray worker in apac read from {regions}")
        assert (set(counts), regions[-1]) == ({1}, "apac")

        first = write()
        assert query("apac", READ, first) == ([{"n": 2}], "apac", first)
        assert query("apac", READ)[1] == "enam"

        with machines.cut_off("apac"):
            second = write()
            assert query("apac", READ, second) is None, "a replica must not answer with older rows"
            assert query("apac", READ, first) == ([{"n": 2}], "apac", first)

        wait_until(
            lambda: query("apac", READ, second) == ([{"n": 3}], "apac", second), 180, what="the replica"
        )


def settings_of_databases(cluster):
    return {name: one["settings"] for name, one in cluster.run_in_region(AWAY[0], "describe").items()}


def wait_until_hibernating(cluster):
    def is_asleep():
        time.sleep(3)
        return json.loads(cluster.raylite("status", SLEEPER, "--json", check=False)[1])["asleep"]

    wait_until(is_asleep, DEADLINE_SECONDS, what="hibernation")


@pytest.mark.timeout(1200)
def test_the_region_of_the_head_and_of_every_primary_loses_power_and_returns(regional_cluster):
    """The bucket outlives the region. Nobody repairs anything, and no query may fail."""
    cluster = regional_cluster
    token = cluster.start_nodes()
    cluster.wait_until_healed()
    cluster.start_regional_clients(token, HOME, AWAY)
    cluster.raylite("create", SLEEPER, "--location", HOME, "--placement", "shared")
    assert cluster.run_in_region("weur", "write_once", SLEEPER)["region"] == HOME
    cluster.wait_for_writes()
    before, settings = wait_until_normal(cluster), settings_of_databases(cluster)
    say(f"the actors run in {regions_of_nodes(before)}")
    wait_until_hibernating(cluster)

    lost = [cluster.machines[name] for name in NODES[HOME]]
    with cluster.step("a region loses power, with the head"):
        for machine in lost:
            machine.unplug()
        lost_at = time.monotonic()
        for machine in lost:
            machine.kill()
        woken = cluster.run_in_region("weur", "write_once", SLEEPER)
        cluster.pauses.append(
            f"the first write to a hibernating tenant of that region: {woken['seconds']:.1f} s"
        )
        say(cluster.pauses[-1])
        cluster.wait_for_writes(10)
    assert woken["rows"] == 2
    assert {woken["region"], *(one.region for one in cluster.events() if one.began > lost_at)} <= {*AWAY}

    with cluster.step("the region returns"):
        returned_at = time.monotonic()
        cluster.boot(*NODES[HOME])
        cluster.wait_for_services()
        after = wait_until_normal(cluster)
        cluster.pauses.append(
            f"until every actor is back in its region: {time.monotonic() - returned_at:.0f} s"
        )
        say(cluster.pauses[-1])
    cluster.wait_until_healed()
    assert (after["settings"], settings_of_databases(cluster)) == (before["settings"], settings)
    wait_until_hibernating(cluster)
    woken = cluster.run_in_region("weur", "write_once", SLEEPER)
    assert (woken["region"], woken["rows"]) == (HOME, 3)


@pytest.mark.timeout(900)
def test_benchmark_records_no_time_below_its_physical_minimum(tmp_path):
    """The test sets no upper limit. A shorter time would mean that packets skip the delay."""
    command = [sys.executable, "-m", "benchmarks", "regions", "--rounds=1", f"--json={tmp_path}/results.json"]
    subprocess.run(command, cwd=ROOT, check=True)
    figures = json.loads((tmp_path / "results.json").read_text())["regions"]["figures"]
    del figures["lag"]  # it starts at the writer's acknowledgement, which can be late
    for name, row in figures.items():
        for column in "direct", "url":
            assert row[column]["range_ms"][0] >= row["minimum_ms"], name
    assert "apac" in figures["session_read"]["url"]["served_in"]
