"""Restarts with another release of raylite or Ray. These tests need one Ray node."""

import json
import shutil
import subprocess
import sys

from tests.operations.deployment import Deployment
from tests.support import next_release

PRETEND_EARLIER_RELEASE = """
import ray
from raylite.actors.cluster import ray_private
ray.init()
ray_private.kv_put(b"version", b"raylite 0.3.0 (protocol 1)")
"""


def test_restart_with_another_release_and_other_settings(machines):
    cluster, head = Deployment(machines), machines["head"]

    def boot(options):
        with (head.folder / "raylite.env").open("a") as file:
            file.write(f'UP_OPTIONS="--nodes 1 --placement shared {options}"\n')
        cluster.boot("head")
        cluster.wait_for_services()

    boot("")
    cluster.raylite("execute", "shop", "--create", "--command", "CREATE TABLE t AS SELECT 42 AS n")
    head.run("python", "-c", PRETEND_EARLIER_RELEASE, environment=cluster.environment("head"))
    head.kill()
    boot("--set query_seconds=120")
    _, output = cluster.raylite("execute", "shop", "--json", "--command", "SELECT n FROM t")
    assert json.loads(output)[0]["results"] == [{"n": 42}]
    status = cluster.status()
    assert (status["head"]["gcs_storage"], status["settings"]["query_seconds"]) == ("rocksdb", 120)


def test_down_and_up_with_a_new_release_while_ray_runs(machines, tmp_path):
    cluster, head = Deployment(machines), machines["head"]
    with (head.folder / "raylite.env").open("a") as file:
        file.write('UP_OPTIONS="--nodes 1 --placement shared"\n')
    cluster.boot("head")
    command = next_release.install(tmp_path / "new")
    cluster.wait_for_services()
    cluster.raylite("execute", "shop", "--create", "--command", "CREATE TABLE t AS SELECT 42 AS n")
    cluster.raylite("down")
    assert "actors" not in cluster.status()
    cluster.command = command
    cluster.raylite("up", "--set", "query_seconds=120")
    _, output = cluster.raylite("execute", "shop", "--json", "--command", "SELECT n FROM t")
    assert json.loads(output)[0]["results"] == [{"n": 42}]
    status = cluster.status()
    assert status["settings"]["query_seconds"] == 120
    assert "gateway" in {one["role"] for one in status["actors"]}


def test_restart_with_a_newer_ray(machines, tmp_path):
    """Follow "A new Ray or Python" in the manual. The test installs an older Ray from the package index."""
    cluster, head = Deployment(machines), machines["head"]
    install = ["uv", "pip", "install", "-q", "--python", sys.executable, "--no-deps", "--target", tmp_path]
    subprocess.run([*install, "ray==2.60.0"], check=True, timeout=300)

    def boot(path):
        with (head.folder / "raylite.env").open("a") as file:
            file.write(f'UP_OPTIONS="--nodes 1 --placement shared"\nPYTHONPATH={path}\n')
        cluster.boot("head")
        cluster.wait_for_services()
        return head.run("ray", "--version", environment=cluster.environment("head"))[1]

    assert "2.60.0" in boot(tmp_path)
    cluster.raylite("execute", "shop", "--create", "--command", "CREATE TABLE t AS SELECT 42 AS n")
    cluster.raylite("upgrade", "--set", "query_seconds=120")
    cluster.raylite("down")
    head.shut_down()
    shutil.rmtree(head.folder / "gcs")
    assert "2.60.0" not in boot("")
    _, output = cluster.raylite("execute", "shop", "--json", "--command", "SELECT n FROM t")
    assert json.loads(output)[0]["results"] == [{"n": 42}]
    assert cluster.status()["settings"]["query_seconds"] == 120
