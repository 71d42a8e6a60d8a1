"""Where the actors of a deployment in three regions belong."""

import time

from tests.operations.deployment import DEADLINE_SECONDS, say
from tests.operations.programs import DEDICATED

HOME, AWAY, SLEEPER = "enam", ("weur", "apac"), "sleeper"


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
