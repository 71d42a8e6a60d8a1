"""Hosts on real Ray."""

import os
import signal

import pytest
from tests.support.waiting import wait_until

import raylite
from raylite.actors.cluster import ray_actors, ray_calls
from raylite.client.catalogue import delete_database
from raylite.router.background import background

pytestmark = pytest.mark.ci


@pytest.mark.timeout(300)
def test_hosted_databases_survive_their_host_and_move_to_dedicated_actors(system):
    databases = [raylite.connect(f"hosted-{number}", create=True, placement="shared") for number in range(10)]
    try:
        for number, database in enumerate(databases):
            database.prepare(f"CREATE TABLE t AS SELECT {number} AS n").run(timeout=90)
        first = databases[0]
        assert ray_actors.find_actor_handle("primary:hosted-0") is None
        session = first.with_session()
        wait_until(
            lambda: session.prepare("SELECT n FROM t").all().meta.served_by == "replica:hosted-0:enam", 90
        )

        os.kill(background.run(ray_calls.call(first.info().host, "status")).pid, signal.SIGKILL)
        for number, database in enumerate(databases):
            assert database.prepare("UPDATE t SET n = n + 1 RETURNING n").raw(timeout=90) == [[number + 1]]

        first.set_placement("dedicated")
        wait_until(lambda: not first.info().host, 90)
        assert first.prepare("SELECT n FROM t").raw(timeout=90) == [[1]]
        assert ray_actors.find_actor_handle("primary:hosted-0") is not None
    finally:
        for database in databases:
            delete_database(database.name)
