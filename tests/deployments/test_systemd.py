"""docs/operations/production.md under a real systemd: five nodes and nginx in containers without a route out.

A client writes by URL throughout. Each step checks every acknowledged write, and no query may fail during a reboot.
The tests share one cluster.
"""

import os
import re
import shutil
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.deployments.systemd_operator import Operator
from tests.operations.deployment import DEADLINE_SECONDS, say
from tests.operations.machines import STORAGE, Machine
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(1800)
PROGRAMS = (
    "systemd-nspawn",
    "journalctl",
    "debootstrap",
    "apt-get",
    "pip",
    "git",
    "ip",
    "nsenter",
    "openssl",
    "curl",
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    if os.geteuid() != 0 or not all(map(shutil.which, PROGRAMS)):
        (pytest.fail if os.environ.get("CI") else pytest.skip)(f"needs root, {', '.join(PROGRAMS)}")
    logs = tmp_path_factory.mktemp("logs")
    say(f"the logs are in {logs}")
    with ExitStack() as cleanup:
        root = Path(tempfile.mkdtemp(prefix="sd", dir="/tmp"))
        cleanup.callback(shutil.rmtree, root)
        lan = Machine("lan", root, logs, None, cleanup)
        machines = {name: Machine(name, root, logs, lan, cleanup) for name in (*STORAGE, "app")}
        operator = Operator(machines | {"lan": lan}, logs, cleanup)
        operator.start_bucket()
        operator.install_proxy()
        operator.install_nodes()
        operator.wait_until_healed()
        operator.create_databases()
        operator.start_writer()
        operator.wait_for_writes()
        operator.set_up_backups()
        yield operator


def test_proxy_has_the_kernel_settings_and_limits_of_the_page(cluster):
    assert cluster.proxy.run("sysctl -n net.ipv4.tcp_keepalive_time") == "2\n"
    assert "worker_connections 8192;" in cluster.proxy.run("nginx -T")
    assert re.search(r"open files +16384", cluster.proxy.run("cat /proc/$(pgrep -nu www-data)/limits"))


def move_timer(node, seconds):
    """Let the backup fall due in so many seconds, and return that time."""
    due = int(time.time()) + seconds
    calendar = time.strftime("%F %T UTC", time.gmtime(due))
    node.write(
        "/etc/systemd/system/raylite-backup.timer.d/soon.conf",
        f"[Timer]\nOnCalendar=\nOnCalendar={calendar}\nAccuracySec=1s\n",
    )
    node.run("systemctl daemon-reload && systemctl restart raylite-backup.timer")
    return due


def wait_for_backup(node, due):
    """Wait until the first attempt at the backup that was due at `due` has ended. Return whether it has succeeded."""

    def outcome():
        log = node.journal("--unit=raylite-backup", f"--since=@{due}")
        return re.search("Finished raylite-backup|Failed to start raylite-backup", log)

    found = wait_until(outcome, DEADLINE_SECONDS, what="the timer's backup")
    say(found.string)
    return found[0].startswith("Finished")


def shut_down(node, unit):
    """Begin a reboot. Return whether the unit has stopped without a failure or a timeout."""
    since = f"--since=@{int(time.time())}"
    node.shut_down_for_reboot()
    node.machine.unplug()
    log = node.journal(f"--unit={unit}", since)
    say(log)
    return f"{unit}.service: Deactivated successfully" in log


def test_worker_reboots_and_makes_up_for_its_backup(cluster):
    worker = cluster.backup_node
    with cluster.step("a worker shuts down"):
        due = move_timer(worker, 10)
        has_stopped_cleanly = shut_down(worker, "raylite-worker")
        wait_until(lambda: time.time() > due, what="the backup's time")
    assert "Starting" not in worker.journal("--unit=raylite-backup", f"--since=@{due}")
    with cluster.step("the worker boots"):
        cluster.boot(worker.name)
        has_backed_up = wait_for_backup(worker, due)
        cluster.wait_until_healed()
    assert (has_stopped_cleanly, has_backed_up) == (True, True)


def test_head_reboots(cluster):
    system_id = cluster.system_id()
    with cluster.step("the head shuts down"):
        has_stopped_cleanly = shut_down(cluster.nodes["head"], "raylite-head")
    with cluster.step("the head boots"):
        cluster.boot("head")
        cluster.wait_until_healed()
    assert has_stopped_cleanly
    assert cluster.system_id() == system_id
    assert cluster.status()["head"]["gcs_fault_tolerance"]


def lose_all_disks(cluster):
    for node in cluster.nodes.values():
        node.kill()
    for node in cluster.nodes.values():
        shutil.rmtree(node.path("/var/lib/raylite"))


def test_backup_of_the_timer_restores_after_the_loss_of_all_data(cluster):
    node, lost_system = cluster.backup_node, cluster.system_id()
    with cluster.step("the timer makes a backup"):
        cluster.wait_for_writes(3)
        backed_up_until = time.monotonic() + 1
        assert wait_for_backup(node, move_timer(node, 3))
    assert "Last verified backup" in cluster.raylite("status")[1]

    cluster.stop_writer()
    cluster.forgiven = backed_up_until, time.monotonic()
    lose_all_disks(cluster)
    cluster.empty_bucket()
    cluster.boot(*STORAGE)
    cluster.wait_for_services()
    empty_system = wait_until(cluster.system_id, what="the empty system")
    assert empty_system != lost_system
    # The empty system must not replace the backup.
    cluster.add_profile(node)
    before = cluster.ask_bucket("GET", "other-bucket?max-keys=100000")
    assert not wait_for_backup(node, move_timer(node, 3))
    assert cluster.ask_bucket("GET", "other-bucket?max-keys=100000") == before

    with cluster.step("the backup is restored"):
        cluster.restore()
        cluster.wait_until_healed()
        cluster.start_writer()
    assert cluster.system_id() not in (lost_system, empty_system)
    assert cluster.status()["settings"] == {"result_rows": 500_000}
    assert "Last verified backup" in cluster.raylite("status")[1]


def test_units_refuse_a_used_bucket_until_the_system_is_recovered(cluster):
    """This test comes last, because the recovered system has no backup location."""
    cluster.stop_writer()
    cluster.backup_node.run("systemctl start raylite-backup")  # uploads every acknowledged write
    lose_all_disks(cluster)
    since = f"--since=@{int(time.time())}"
    cluster.boot(*STORAGE)
    wait_until(
        lambda: "`raylite recover`" in cluster.nodes["head"].journal("--unit=raylite-up", since),
        DEADLINE_SECONDS,
        what="the refusal",
    )
    with cluster.step("the system is recovered from cold storage"):
        cluster.recover()
        cluster.wait_until_healed()
        cluster.start_writer()
    assert cluster.status()["settings"] == {"result_rows": 500_000}
