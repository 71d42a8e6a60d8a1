"""Backups, upgrades and changes of settings on five nodes under load. The head keeps its state in RocksDB."""

import json
import time

import psutil
import pytest
from tests.operations.deployment import DEADLINE_SECONDS, say
from tests.operations.machines import WORKERS
from tests.operations.units import Service
from tests.support import next_release
from tests.support.waiting import wait_until

SECONDS_INTO_STEP = {
    "waiting for open transactions": 0.03,
    "stopping the old actors": 0.15,
    "opening the databases": 0.1,
}


def kill_upgrade_at(cluster, step):
    upgrade = cluster.head.spawn("upgrade", [*cluster.command, "upgrade"], cluster.environment("head"))
    (command,) = wait_until(psutil.Process(upgrade.pid).children, what="the command")
    deadline = time.monotonic() + DEADLINE_SECONDS
    while step not in upgrade.error_output.read_text():
        assert upgrade.poll() is None, upgrade.error_output.read_text()
        assert time.monotonic() < deadline, upgrade.error_output.read_text()
        time.sleep(0.01)
    time.sleep(SECONDS_INTO_STEP.get(step, 1))
    command.kill()
    upgrade.wait(30)
    say(f"killed the upgrade at {upgrade.error_output.read_text().splitlines()[-1]}")


def test_backup_unit(cluster):
    with cluster.step("a backup runs"):
        backup = cluster.head.services["backup"] = Service(cluster.head, "raylite-backup.service")
        wait_until(lambda: backup.has_succeeded, 120, what="the backup")
    assert "Last verified backup" in cluster.raylite("status", check=False)[1]


def test_new_settings(cluster):
    with cluster.step("a setting changes"):
        cluster.raylite("upgrade", "--set", "result_rows=500000")
    cluster.wait_until_healed()
    assert cluster.status()["settings"] == {"result_rows": 500_000}
    with cluster.step("another node starts the system", may_fail=True):
        cluster.stop_direct_client()
        cluster.raylite("down")
        environment = cluster.environment(WORKERS[0])
        cluster.machines[WORKERS[0]].run(
            "raylite", "up", *environment["UP_OPTIONS"].split(), environment=environment
        )
        cluster.start_direct_client()
    cluster.wait_until_healed()
    assert cluster.status()["settings"] == {"result_rows": 500_000}


@pytest.mark.timeout(1200)
def test_interrupted_upgrade_with_a_node_down(cluster, tmp_path):
    """This test comes last, because the cluster then runs from the temporary directory."""
    absent = cluster.busiest_worker()
    absent.kill()
    cluster.stop_direct_client()
    command = next_release.install(tmp_path / "new")
    wait_until(
        lambda: len(cluster.status().get("nodes", {}).get("held", ())) == 4,
        DEADLINE_SECONDS,
        what="Ray's verdict",
    )
    cluster.command = command
    with cluster.step("an upgrade is killed before the switch"):
        for step in "checking the nodes", "starting the new processes", "waiting for open transactions":
            kill_upgrade_at(cluster, step)
    with cluster.step("an upgrade is killed three times during the switch", may_fail=True):
        for step in "stopping the old actors", "starting the new actors", "opening the databases":
            kill_upgrade_at(cluster, step)
    with cluster.step("the upgrade is repeated"):
        _, output = cluster.raylite("upgrade", "--json", "--set", "result_rows=300000")
    assert next_release.RELEASE in json.loads(output)["to"]
    assert cluster.status()["settings"] == {"result_rows": 300_000}
    with cluster.step("a node returns with the old release's units"):
        cluster.boot(absent.name)
        cluster.wait_until_healed()
