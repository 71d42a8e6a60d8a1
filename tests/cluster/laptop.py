"""The scenarios of `test_stays_local.py`. They change the network, so they run only in an empty namespace."""

import json
import os
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest
import ray  # before raylite, as in a program that uses both
from ray._private import services
from tests.support.cold_reading import cold_rows

import raylite
from raylite.actors.cluster import nodes, ray_private, system
from raylite.runtime.platform.paths import data_directory

DATA = data_directory(None)


def ip(arguments):
    return subprocess.check_output(["ip", *arguments.split()], text=True)


def set_address(address):
    ip("address flush dev wifi")
    ip(f"address add {address}/24 dev wifi")
    ip("route add 8.8.8.8 dev wifi")  # Ray takes the source address of this route as its own


def cli(*arguments, **variables):
    command = [sys.executable, "-m", "raylite.cli.main", *arguments, "--json"]
    return json.loads(subprocess.check_output(command, env=os.environ | variables))


def check_node(dashboard):
    listening = subprocess.check_output(["ss", "-Hltn"], text=True).splitlines()
    hosts = {line.split()[3].rpartition(":")[0] for line in listening}
    assert hosts - {"[::1]", "[::ffff:127.0.0.1]"} == {"127.0.0.1"}, hosts
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    opener.addheaders = [("Authorization", f"Bearer {ray_private.cluster_auth_token()}")]
    for page, expected in (
        ("", b"Ray Dashboard"),
        ("api/v0/actors", b"primary:shop"),
        ("usage_stats_enabled", b"false"),
    ):
        with opener.open(f"{dashboard}/{page}", timeout=60) as response:
            assert expected in response.read(), page
    assert ray.get(ray.remote(lambda: os.path.expanduser("~")).remote()) == os.environ["HOME"]
    found = services.canonicalize_bootstrap_address("auto")
    assert found == nodes.address(), f'ray.init("auto") would try {found}'


def create():
    shop = raylite.connect("shop", create=True)
    shop.exec("CREATE TABLE t (n)")
    return shop


def insert(shop, n):
    shop.verify()  # uploads now, so that the next periodic upload is as far away as it can be
    shop.exec(f"INSERT INTO t VALUES ({n})")


def up():
    started = cli("up", "--regions", "enam")
    set_address("198.51.100.7")
    os.environ.update(RAY_AUTH_MODE="token", RAY_AUTH_TOKEN=started["token"])
    ray_private.reread_auth_token()
    ray.init(started["address"], log_to_driver=False)  # the printed address works without raylite's help
    shop = create()
    check_node(started["dashboard"])
    assert "Restart the program with raylite" in str(call_without_protocol("wake", "shop"))
    insert(shop, 1)
    joined = cli("down", "--data", str(DATA / "elsewhere"), RAY_ADDRESS=started["address"])
    assert (joined["upload"], joined["ended"]) == ("complete", []), joined
    assert cold_rows(DATA) == {"shop": [1]}
    assert ray.util.list_named_actors(all_namespaces=True) == []
    assert cli("up", "--set", "query_seconds=40")["started"]
    insert(shop, 2)
    raylite.shutdown()
    ray.shutdown()
    recorded = system.read_cluster_file(DATA)
    assert cli("down")["upload"] == "complete"
    assert not recorded.live_processes()


def call_without_protocol(method, *arguments):
    """Call the registry without naming a protocol, and return its error."""
    with pytest.raises(ray.exceptions.RayTaskError) as raised:
        ray.get(getattr(ray.get_actor("registry", namespace="raylite"), method).remote(*arguments))
    return raised.value.cause


def embedded():
    raylite.init(regions=["enam"])
    shop = create()
    check_node("http://127.0.0.1:8265")
    set_address("198.51.100.7")
    cli("execute", "shop", "--command", "INSERT INTO t VALUES (1)")
    insert(shop, 2)
    raylite.shutdown()


def unroutable_attempts():
    """Return the kernel's count of IPv4 connections and packets without a route. It covers Ray's C++ processes."""
    names, values = Path("/proc/net/snmp").read_text().splitlines()[:2]
    return int(values.split()[names.split().index("OutNoRoutes")])


if __name__ == "__main__":
    assert not ip("-oneline address"), "this is not an empty network namespace"
    ip("link add wifi type veth peer name unplugged")
    for device in ("lo", "wifi", "unplugged"):
        ip(f"link set {device} up")
    set_address("192.0.2.10")
    {"up": up, "embedded": embedded}[sys.argv[1]]()
    assert cold_rows(DATA) == {"shop": [1, 2]}
    assert system.read_cluster_file(DATA) is None
    assert unroutable_attempts() == 0, unroutable_attempts()
