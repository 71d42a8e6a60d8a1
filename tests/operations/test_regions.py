"""Five nodes in three regions do what docs/guides/read-replication.md and docs/operations/regions.md say."""

import json
import subprocess
import sys
import time

import pytest
from tests.operations import proxy
from tests.operations.conftest import new_machines
from tests.operations.deployment import DEADLINE_SECONDS, Deployment, say
from tests.operations.programs import DEDICATED
from tests.operations.regions import LANS, NODES
from tests.support.doc_examples import ROOT
from tests.support.ray_processes import printed_lines
from tests.support.waiting import wait_until

READ = "SELECT count(*) AS n FROM t"
HOME, AWAY, SLEEPER = "enam", ("weur", "apac"), "sleeper"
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


def regions_of_nodes(status):
    """Return the region of the node that runs each actor."""
    return {actor: node["region"] for node in status["nodes"]["held"] for actor in node["actors"]}


def false_regions(status):
    """Return the processes that report another region than that of their node."""
    real = regions_of_nodes(status)
    return {
        (one["actor"], one["pid"])
        for one in status["actors"]
        if one["role"] in ("primary", "replica", "host")
        and one["region"] != real.get(one["actor"], one["region"])
    }


def departures_from_normal(cluster, status):
    """Describe each problem of the status, each actor outside its region, and each read that another region serves."""
    real = regions_of_nodes(status)
    found = [f"{actor} is missing" for actor in status["missing"]]
    found += [f"{one['actor']}: {problem}" for one in status["actors"] for problem in one["problems"]]
    found += [f"{one} reports a false region" for one in false_regions(status)]
    for actor, region in real.items():
        role, *parts = actor.split(":")
        if (role == "primary" and region != HOME) or (role in ("replica", "host") and region not in parts):
            found.append(f"{actor} runs in {region}")
    if real.get("standby") in (None, real.get("registry")):
        found.append(f"the registry runs in {real.get('registry')}, and its standby in {real.get('standby')}")
    survives = status["durability"]["multi-region"]
    if (status["tolerated_nodes"], survives["regions"]) != (2, 1):
        found.append(f"{status['tolerated_nodes']} nodes and {survives['regions']} regions may be lost")
    for region in () if found else AWAY:
        for name, one in cluster.run_in_region(region, "describe").items():
            places = real.get(one["process"]), one["primary_read"], one["session_read"]
            if places != (HOME, HOME, region) or (name == DEDICATED) != one["process"].startswith("primary:"):
                found.append(f"{name} runs in {one['process']}, and {region} finds it in {places}")
    return found


def wait_until_normal(cluster):
    """Return the status once everything is where it belongs. Meanwhile, no actor may report a false region."""
    deadline, suspects = time.monotonic() + DEADLINE_SECONDS, set()
    while True:
        found = ["raylite status fails"]
        if "nodes" in (status := cluster.status()):
            # One status can catch an actor as it moves, because it lists the nodes after it has asked the actors.
            earlier, suspects = suspects, false_regions(status)
            assert not earlier & suspects
            if not (found := departures_from_normal(cluster, status)) and status["exit"] == 0:
                return status
        say(f"not normal yet: {found}")
        assert time.monotonic() < deadline, found
        time.sleep(3)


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
