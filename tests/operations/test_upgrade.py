"""The state that the head keeps for another release does not block a start. This test needs one Ray node."""

import json

from tests.operations.deployment import Deployment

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
